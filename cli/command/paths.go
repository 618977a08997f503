package command

import (
	"regexp"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/internal/spelling"
)

// The help of a flag says whether its value is a path, and whether the command writes there.
var (
	pathValue    = regexp.MustCompile("`(FILE|DIRECTORY|DIR|PATH)`")
	outputValue  = regexp.MustCompile("new `FILE`|`(DIRECTORY|DIR|PATH)`")
	pathVariable = regexp.MustCompile(`\[\$(\w+)\]`)
	pathArgument = regexp.MustCompile(`FILE|DIRECTORY|SOURCE|INVITATION`)
)

var standardOutput = regexp.MustCompile(`^/(dev/stdout|(dev|proc/self)/fd/1)$`)

// checkPaths returns an error if a flag, a variable or an argument has a path that would be taken
// for something else than the user means.
func (i *Invocation) checkPaths() error {
	for _, flag := range i.Context.Command.Flags {
		documented, ok := flag.(urfave.DocGenerationFlag)
		if !ok || !pathValue.MatchString(documented.GetUsage()) {
			continue
		}
		name, usage := flag.Names()[0], documented.GetUsage()
		source, paths := "--"+name, i.StringSlice(name)
		if paths == nil {
			paths = []string{i.String(name, "")}
		}
		// The variable of a flag such as --password-file holds the secret itself.
		if env := pathVariable.FindStringSubmatch(usage); env != nil && !i.Has(name) && !strings.HasSuffix(name, "-file") {
			source, paths = env[1], []string{i.Streams.Env(env[1])}
		}
		if slices.Contains(paths, "-") && outputValue.MatchString(usage) && !strings.Contains(usage, "standard output") {
			return i.NoStandardOutputError(source)
		}
		if strings.Contains(usage, "standard output") && slices.ContainsFunc(paths, standardOutput.MatchString) {
			return i.UsageErrorf("%s needs a new file: for standard output, give %[1]s -", source)
		}
		if err := i.checkLocalPaths(source, paths); err != nil {
			return err
		}
	}
	switch usage := i.Context.Command.ArgsUsage; {
	case usage == "DIRECTORY" && i.Args[0] == "-":
		return i.NoStandardOutputError(usage)
	case pathArgument.MatchString(usage):
		return i.checkLocalPaths("the path", i.Args)
	}
	return nil
}

// checkLocalPaths applies spelling.CheckLocalPath, except to - and the URLs that the command reads.
func (i *Invocation) checkLocalPaths(source string, paths []string) error {
	readsBuckets := i.Context.Command.Name != "setup" &&
		slices.ContainsFunc(i.Context.Command.Flags, func(f urfave.Flag) bool { return f.Names()[0] == "bucket-endpoint" })
	for _, path := range paths {
		if source == "--socket" {
			path = strings.TrimPrefix(path, "unix://")
		}
		if path == "-" || readsBuckets && strings.HasPrefix(path, "s3://") && source != "--order" {
			continue
		}
		if exists, err := spelling.CheckLocalPath("", path); err != nil && !exists {
			return i.UsageErrorf("%s %s %v", source, path, err)
		}
	}
	return nil
}

// NoStandardOutputError returns the error for an output that is "-", but must be a path. source is
// the flag or the argument.
func (i *Invocation) NoStandardOutputError(source string) error {
	return i.UsageErrorf("%s cannot be - (standard output): give a path", source)
}

// OutputFile returns the path in a flag whose default is standard output. For "-" and without the
// flag it returns "".
func (i *Invocation) OutputFile(name string) string {
	if path := i.String(name, ""); path != "-" {
		return path
	}
	return ""
}
