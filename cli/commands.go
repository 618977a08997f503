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

// buildInfo describes this program.
type buildInfo struct {
	Version  string `json:"version"`
	Revision string `json:"revision,omitempty"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
}

func readBuildInfo() buildInfo {
	b := buildInfo{Version: node.Version, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return b
	}
	for _, s := range info.Settings {
		if s.Key == "vcs.revision" {
			b.Revision = s.Value
		}
	}
	return b
}

func versionCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "version",
		Usage:       "Show which release this program is",
		Description: "Example:\n   tumbler version --output json",
		Flags:       command.OutputFlags(),
		Action: command.Action(s, func(_ context.Context, i *command.Invocation) error {
			b := readBuildInfo()
			return i.PrintResult(b, func(w io.Writer) {
				command.PrintLine(w, "tumbler %s (%s, %s)", b.Version, b.Go, b.Platform)
				if b.Revision != "" {
					command.PrintLine(w, "revision %s", b.Revision)
				}
			})
		}),
	}
}
