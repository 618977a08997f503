package cli

import (
	"context"
	"io"
	"runtime"
	"runtime/debug"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/node"
)

// flagVersion is a flag of the program itself, which does the same as the command version.
const flagVersion = "version"

// buildInfo describes this program.
type buildInfo struct {
	Version    string `json:"version"`
	Revision   string `json:"revision,omitempty"`
	Go         string `json:"go"`
	Platform   string `json:"platform"`
	ErasesKeys bool   `json:"erases_keys"`           // from memory, after each use
	PKCS11     bool   `json:"pkcs11"`                // it can load the libraries of smart cards and keystores
	FIPSModule string `json:"fips_module,omitempty"` // version of Go's frozen cryptographic module, if it was built with one
	FIPSMode   string `json:"fips_mode"`             // off, on or strict
}

func readBuildInfo() buildInfo {
	b := buildInfo{Version: node.Version, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH, ErasesKeys: node.ErasesKeys()}
	fips := node.FIPS()
	b.FIPSMode, b.FIPSModule = fips.Mode, fips.Module
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return b
	}
	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			b.Revision = s.Value
		case "CGO_ENABLED":
			b.PKCS11 = s.Value == "1"
		}
	}
	return b
}

func versionCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "version",
		Usage: "Show which release this program is",
		Description: "The command warns on standard error if this program does not erase keys from memory.\n\n" +
			"Example:\n   tumbler version --output json",
		Flags:  command.OutputFlags(),
		Action: command.Action(s, printVersion),
	}
}

func printVersion(_ context.Context, i *command.Invocation) error {
	b := readBuildInfo()
	err := i.PrintResult(b, func(w io.Writer) {
		cards := ""
		if b.PKCS11 {
			cards = ", with smart cards"
		}
		command.PrintLine(w, "tumbler %s (%s, %s%s)", b.Version, b.Go, b.Platform, cards)
		if b.Revision != "" {
			command.PrintLine(w, "revision %s", b.Revision)
		}
		if node.FIPS().Validated || b.FIPSModule != "" && b.FIPSMode == "off" {
			command.PrintLine(w, "FIPS mode: %s, with the Go Cryptographic Module %s", b.FIPSMode, b.FIPSModule)
		} else if b.FIPSMode != "off" {
			command.PrintLine(w, "FIPS mode: %s, but without the validated module: build with `make fips`", b.FIPSMode)
		}
	})
	if !b.ErasesKeys {
		command.PrintWarning(i.Streams.Err, "this program does not erase keys from memory after use: %s", node.ErasureAdvice())
	}
	return err
}

// addVersionFlag makes `tumbler --version` print the version. The library's own flag has no JSON.
func addVersionFlag(app *urfave.App, s command.Streams) {
	app.Flags = append(app.Flags, command.BoolFlag(flagVersion, "show which release this program is"))
	withoutFlag := app.Action
	app.Before = func(c *urfave.Context) error {
		if c.Bool(flagVersion) && c.Args().Present() {
			return &command.UsageError{Problem: "--version before a command is not allowed: give it alone", Command: command.CommandPath(c)}
		}
		return nil
	}
	app.Action = func(c *urfave.Context) error {
		if c.Bool(flagVersion) {
			return command.Action(s, printVersion)(c)
		}
		return withoutFlag(c)
	}
}
