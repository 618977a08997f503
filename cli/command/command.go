// Package command has what all commands of the command line share.
//
// A command is a function that takes an [Invocation]; [Action] makes it an action of the urfave/cli
// library. The Invocation has the arguments, reads flags (flags.go), asks questions (prompt.go),
// prints the result as text or JSON (output.go) and shows progress (progress.go). errors.go has the
// errors and exit codes, table.go the tables, names.go finds things by their names, and activity.go
// shows that a silent command still works.
package command

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/workstation"
)

// Streams is where a command reads and writes.
type Streams struct {
	In  io.Reader
	Out io.Writer
	Err io.Writer
	Env func(name string) string // the value of an environment variable, or ""
}

// ProcessStreams returns the streams of this process.
func ProcessStreams() Streams { return Streams{os.Stdin, os.Stdout, os.Stderr, os.Getenv} }

// Invocation is one run of a command.
type Invocation struct {
	// Args has one argument for each word of the command's ArgsUsage, and "" for an optional one
	// that was not given. If the last word has "...", Args has the arguments as they were given.
	Args    []string
	JSON    bool // --output json
	Streams Streams
	Input   *bufio.Reader   // reads Streams.In
	Admin   *client.Client  // set by Connect
	Context *urfave.Context // the command line as the library parsed it
	// BeforeResult is called before the result is printed, unless it is nil. If it returns an
	// error, the command fails instead.
	BeforeResult func() error

	atEnd []func() error

	restoreEcho func() error // not nil while the terminal does not show what is typed

	activity *activity

	passwordFiles map[string][]string // the lines of each file, see passwordLines
}

// Action returns the library's action for a command. It checks --output and the number of arguments
// before it calls do.
func Action(s Streams, do func(context.Context, *Invocation) error) urfave.ActionFunc {
	return func(c *urfave.Context) (err error) {
		s, activity := watchStreams(s)
		i := &Invocation{Context: c, Streams: s, Input: bufio.NewReader(s.In), activity: activity}
		defer func() {
			for _, end := range i.atEnd {
				err = errors.Join(err, end())
			}
			if lost := activity.stop(); lost != nil && err == nil {
				err = fmt.Errorf("the command has done its work, but its output is lost: %w", lost)
			}
		}()
		if name := conflictingFlag(c); name != "" {
			return i.UsageErrorf("--%s is given twice, with different values", name)
		}
		switch format := i.String(FlagOutput, EnvOutput); format {
		case "", outputText:
		case OutputJSON:
			i.JSON = true
		default:
			return i.UsageErrorf("--output %s is not text or json", format)
		}
		if err := i.readArgs(); err != nil {
			return err
		}
		if err := i.checkPaths(); err != nil {
			return err
		}
		return do(c.Context, i)
	}
}

// AdminAction is Action for a command that uses the administration interface. It calls Connect
// before do.
func AdminAction(s Streams, do func(context.Context, *Invocation) error) urfave.ActionFunc {
	return Action(s, func(ctx context.Context, i *Invocation) error {
		if err := i.Connect(); err != nil {
			return err
		}
		return do(ctx, i)
	})
}

// readArgs sets Args. ArgsUsage has a word for each argument: "ID", "[ID]" for an optional one, or
// "ID..." for one or more.
func (i *Invocation) readArgs() error {
	usage := strings.Fields(i.Context.Command.ArgsUsage)
	i.Args = i.Context.Args().Slice()
	for n, name := range usage {
		optional := strings.HasPrefix(name, "[")
		if n >= len(i.Args) && !optional || n < len(i.Args) && strings.TrimSpace(i.Args[n]) == "" {
			return i.UsageErrorf("%s is missing", strings.TrimSuffix(name, "..."))
		}
	}
	if len(usage) > 0 && strings.Contains(usage[len(usage)-1], "...") {
		return nil
	}
	if len(i.Args) > len(usage) { // the argument is not shown: it may be a secret
		return i.UsageErrorf("the command takes %s, not %d", Plural(len(usage), "argument"), len(i.Args))
	}
	i.Args = append(i.Args, make([]string, len(usage)-len(i.Args))...)
	return nil
}

// AtEnd registers a function that is called when the command ends.
func (i *Invocation) AtEnd(end func() error) { i.atEnd = append(i.atEnd, end) }

// UsageErrorf returns the error of a command that was called wrongly.
func (i *Invocation) UsageErrorf(format string, args ...any) error {
	return &UsageError{Problem: fmt.Sprintf(format, args...), Command: CommandPath(i.Context)}
}

// ClientConfig returns the addresses and certificates that the flags or the environment name.
func (i *Invocation) ClientConfig() client.Config {
	return client.Config{
		Addresses: i.CommaSeparated(flagAddress, EnvAddress),
		CAFile:    i.String(flagCA, EnvCA),
		CertFile:  i.String(flagCert, EnvCert),
		KeyFile:   i.String(flagKey, EnvKey),
	}
}

// InheritedEnv returns the value of an environment variable for a command that this one runs in the
// same process. That command then uses the same nodes, certificates and workstation directory, also
// if they were given by flags.
func (i *Invocation) InheritedEnv(name string) string {
	flag := map[string]string{EnvCA: flagCA, EnvCert: flagCert, EnvKey: flagKey, workstation.EnvDir: flagFiles, EnvWorkFactor: flagWorkFactor}[name]
	switch {
	case name == EnvAddress:
		return strings.Join(i.CommaSeparated(flagAddress, EnvAddress), ",")
	case flag != "":
		return i.String(flag, name)
	}
	return i.Streams.Env(name)
}

// Connect sets Admin, a client of the administration interface. It reads the certificates, and
// calls no node yet.
func (i *Invocation) Connect() error {
	if i.Admin != nil {
		return nil
	}
	admin, err := client.New(i.ClientConfig())
	if err != nil {
		return err
	}
	i.Admin = admin
	i.warnAboutCertificate()
	i.AtEnd(func() error { admin.Close(); return nil })
	return nil
}

// warnAboutCertificate warns on standard error if the user's certificate expires soon. Standard
// output may be a key, or JSON.
func (i *Invocation) warnAboutCertificate() {
	if warning := i.ClientConfig().CertificateWarning(); warning != "" {
		PrintWarning(i.Streams.Err, "%s", warning)
	}
}

// KMSClient returns a client of the key interface.
func (i *Invocation) KMSClient(ctx context.Context) (*client.KMS, error) {
	config, err := i.KMSConfig()
	if err != nil {
		return nil, err
	}
	if config.SignInRule != "" || config.TokenFile != "" {
		return i.newKMS(config)
	}
	if config.APIKey == "" {
		return nil, &client.ConfigError{Field: "API key", Err: errors.New("not given. A Manager creates API keys with `tumbler kms apikey create`; if every Manager's API key is lost, administrators run `tumbler tke apikey-add`")}
	}
	return i.KMSClientWith(ctx, config.APIKey)
}

// KMSConfig returns what the flags and the environment say about the key interface. A flag for one
// way to sign in overrides the variables of the other.
func (i *Invocation) KMSConfig() (c client.KMSConfig, err error) {
	c = client.KMSConfig{Config: i.ClientConfig(), Instance: i.String(flagInstance, EnvInstance)}
	if !i.Has(flagAPIKeyFile) {
		c.SignInRule, c.TokenFile = i.String(flagSignInRule, envSignInRule), i.String(flagTokenFile, envTokenFile)
	}
	if !i.Has(flagSignInRule) {
		c.APIKey, err = i.Secret("API key", EnvAPIKey, flagAPIKeyFile)
	}
	return c, cmp.Or(i.CheckExclusive(flagAPIKeyFile, flagSignInRule, flagTokenFile), err)
}

// KMSClientWith is KMSClient with the secret of another API key.
func (i *Invocation) KMSClientWith(ctx context.Context, key string) (*client.KMS, error) {
	instance := i.String(flagInstance, EnvInstance)
	config := i.ClientConfig()
	if instance == "" && config.CertFile != "" {
		if err := i.Connect(); err != nil {
			return nil, err
		}
		cluster, err := i.Admin.OrderContext(ctx)
		if err != nil {
			return nil, fmt.Errorf("reading the instance's ID from the cluster: %w", err)
		}
		instance = cluster.Instance
	}
	return i.newKMS(client.KMSConfig{Config: config, APIKey: key, Instance: instance})
}

func (i *Invocation) newKMS(config client.KMSConfig) (*client.KMS, error) {
	kms, err := client.NewKMS(config)
	if err != nil {
		return nil, err
	}
	if i.Admin == nil && config.SignInRule == "" { // Connect has warned, and a workload's certificate is renewed by others
		i.warnAboutCertificate()
	}
	i.AtEnd(func() error { kms.Close(); return nil })
	return kms, nil
}

// WorkstationDir opens the workstation directory.
func (i *Invocation) WorkstationDir() (*workstation.Dir, error) {
	factor := workstation.DefaultWorkFactor
	if text := i.String(flagWorkFactor, EnvWorkFactor); text != "" {
		n, err := strconv.Atoi(text)
		if err != nil {
			return nil, i.UsageErrorf("the work factor %s (--%s, %s) is not a number", strconv.Quote(text), flagWorkFactor, EnvWorkFactor)
		}
		factor = n
	}
	return workstation.Open(i.String(flagFiles, workstation.EnvDir), factor)
}
