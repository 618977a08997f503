package command

import (
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/workstation"
	"tumbler/internal/spelling"
)

// Names of the flags that many commands have, and of the environment variables that are read if the
// flag is missing.
const (
	FlagOutput = "output"
	EnvOutput  = "TUMBLER_OUTPUT"
	OutputJSON = "json"
	outputText = "text"

	flagAddress = "address"
	EnvAddress  = "TUMBLER_ADDRESS"
	flagCA      = "ca"
	EnvCA       = "TUMBLER_CA"
	flagCert    = "cert"
	EnvCert     = "TUMBLER_CERT"
	flagKey     = "key"
	EnvKey      = "TUMBLER_KEY"

	flagFiles      = "files"
	flagWorkFactor = "work-factor"
	EnvWorkFactor  = "TUMBLER_AGE_WORK_FACTOR"

	flagAPIKeyFile = "api-key-file"
	EnvAPIKey      = "TUMBLER_API_KEY"
	flagInstance   = "instance"
	EnvInstance    = "TUMBLER_INSTANCE"

	flagSignInRule = "sign-in-rule"
	envSignInRule  = "TUMBLER_SIGN_IN_RULE"
	flagTokenFile  = "token-file"
	envTokenFile   = "TUMBLER_TOKEN_FILE"

	FlagYes = "yes"
)

// OutputFlags returns the flags of every command.
func OutputFlags() []urfave.Flag {
	return []urfave.Flag{StringFlag(FlagOutput, "output `FORMAT`: text (the default) or json [$"+EnvOutput+"]")}
}

// ConnectionFlags returns the flags of commands that talk to a node.
func ConnectionFlags() []urfave.Flag {
	return []urfave.Flag{
		&urfave.StringSliceFlag{Name: flagAddress, Usage: "API `ADDRESS` (host:port) of a node; repeat the flag to name more nodes to try [$" + EnvAddress + ", separated by commas]"},
		StringFlag(flagCA, "PEM `FILE` of the CA that signed the nodes' certificates [$"+EnvCA+"]"),
		StringFlag(flagCert, "PEM `FILE` with your client certificate [$"+EnvCert+"]"),
		StringFlag(flagKey, "PEM `FILE` with the private key of the certificate [$"+EnvKey+"]"),
	}
}

// WorkstationFlags returns the flags of commands that use the workstation directory.
func WorkstationFlags() []urfave.Flag {
	return []urfave.Flag{
		StringFlag(flagFiles, "workstation `DIRECTORY` with signature keys and key parts [$"+workstation.EnvDir+"]"),
		StringFlag(flagWorkFactor, "how slow each guess of a new file's password is: `N` from 10 to 22, 18 by default; each step doubles the time [$"+EnvWorkFactor+"]"),
	}
}

// KMSFlags returns the flags of commands that use the key interface with an API key.
func KMSFlags() []urfave.Flag {
	return slices.Concat(OutputFlags(), ConnectionFlags(), []urfave.Flag{
		StringFlag(flagAPIKeyFile, "`FILE` with the secret of your API key [$"+EnvAPIKey+" holds the secret itself]"),
		StringFlag(flagInstance, "`UUID` of the instance. You can omit it if you give a client certificate [$"+EnvInstance+"]"),
	}, SignInFlags())
}

// SignInFlags returns the flags with which a workload signs in without an API key.
func SignInFlags() []urfave.Flag {
	return []urfave.Flag{
		StringFlag(flagSignInRule, "sign in with the rule that has this `NAME`, instead of with an API key [$"+envSignInRule+"]"),
		StringFlag(flagTokenFile, "`FILE` with the JWT for that rule. Without it, --cert signs in [$"+envTokenFile+"]"),
	}
}

// AdminFlags returns a command's own flags, followed by the flags of all commands that use the
// administration interface.
func AdminFlags(own ...urfave.Flag) []urfave.Flag {
	return slices.Concat(own, OutputFlags(), ConnectionFlags())
}

// StringFlag returns a flag with a value. Backquotes in the usage mark the name of the value.
func StringFlag(name, usage string) urfave.Flag {
	return &urfave.GenericFlag{Name: name, Usage: usage, Value: new(onceValue)}
}

// BoolFlag returns a flag without a value.
func BoolFlag(name, usage string) urfave.Flag {
	return &urfave.BoolFlag{Name: name, Usage: usage, DisableDefaultText: true}
}

// ListFlag returns a flag that may be repeated.
func ListFlag(name, usage string) urfave.Flag {
	return &urfave.StringSliceFlag{KeepSpace: true, Name: name, Usage: usage}
}

// YesFlag returns the flag that answers yes to a command's question. action is what the command
// then does, such as "delete the key".
func YesFlag(action string) urfave.Flag { return BoolFlag(FlagYes, action+" without asking") }

// onceValue is a flag's value that can be set once. It rejects a blank value, which is usually an
// unset variable of the shell and would count as no value, and control characters, such as the line
// end of a file.
type onceValue struct{ text string }

func (v *onceValue) String() string { return v.text }

func (v *onceValue) Set(text string) error {
	switch {
	case v.text != "":
		return errors.New("the flag is given twice")
	case strings.TrimSpace(text) == "":
		return errors.New("the value is blank")
	case strings.ContainsFunc(text, unicode.IsControl):
		return errors.New("the value has a control character, such as a line end")
	}
	v.text = text
	return nil
}

// conflictingFlag returns the name of a flag that was given twice with different values: before the
// name of the command and after it. The library would ignore the first value. It returns "" if
// there is no such flag. Flags with the same name and different help texts are different flags.
func conflictingFlag(c *urfave.Context) string {
	values := map[string]string{} // by the flag's help
	for _, level := range c.Lineage() {
		if level.Command == nil {
			continue
		}
		for _, flag := range level.Command.Flags {
			name := flag.Names()[0]
			if !slices.Contains(level.LocalFlagNames(), name) {
				continue
			}
			value := level.String(name)
			if inner, given := values[flag.String()]; given && inner != value {
				return name
			}
			values[flag.String()] = value
		}
	}
	return ""
}

// lookup returns the context in which a flag was given: that of this command, or that of a command
// above it, such as tumbler itself. It returns nil if the flag was not given.
func (i *Invocation) lookup(name string) *urfave.Context {
	for _, c := range i.Context.Lineage() {
		if c.IsSet(name) {
			return c
		}
	}
	return nil
}

// Has reports whether a flag was given.
func (i *Invocation) Has(name string) bool { return i.lookup(name) != nil }

// String returns a flag's value. If the flag was not given, it returns the value of the environment
// variable env, unless env is "".
func (i *Invocation) String(name, env string) string {
	if c := i.lookup(name); c != nil {
		return c.String(name)
	}
	if env != "" {
		return i.Streams.Env(env)
	}
	return ""
}

// StringSlice returns the values of a flag that may be repeated, as they were given.
func (i *Invocation) StringSlice(name string) []string {
	if c := i.lookup(name); c != nil {
		return c.StringSlice(name)
	}
	return nil
}

// CommaSeparated returns the values of a flag that may be repeated. If the flag was not given, it
// returns the values in the environment variable env, unless env is "". Commas and spaces separate
// values. An empty value of a flag stays in the list, so that the caller can reject it.
func (i *Invocation) CommaSeparated(name, env string) (list []string) {
	given := i.Has(name)
	texts := i.StringSlice(name)
	if !given && env != "" {
		texts = []string{i.Streams.Env(env)}
	}
	for _, text := range texts {
		for part := range strings.SplitSeq(text, ",") {
			if part = strings.TrimSpace(part); part != "" || given {
				list = append(list, part)
			}
		}
	}
	return list
}

// Bool reports whether a flag without a value was given.
func (i *Invocation) Bool(name string) bool {
	c := i.lookup(name)
	return c != nil && c.Bool(name)
}

// Uint returns a flag's value as a number from least to most, or 0 and false without the flag.
func (i *Invocation) Uint(name string, least, most uint64) (uint64, bool, error) {
	c := i.lookup(name)
	if c == nil {
		return 0, false, nil
	}
	n, err := strconv.ParseUint(c.String(name), 10, 64)
	if err != nil || n < least || n > most {
		return 0, true, i.UsageErrorf("--%s %s is not a number from %d to %d", name, c.String(name), least, most)
	}
	return n, true, nil
}

// UnitNumber returns the crypto unit or node that a flag names, or 0 without the flag.
func (i *Invocation) UnitNumber(name string) (uint32, error) {
	n, _, err := i.Uint(name, 1, 1<<32-1)
	return uint32(n), err
}

// UnitNumbers returns the crypto units that a flag names, in rising order and each once, or none
// without the flag.
func (i *Invocation) UnitNumbers(name string) ([]uint32, error) {
	if !i.Has(name) {
		return nil, nil
	}
	return i.ParseUnitNumbers(i.String(name, ""))
}

// ParseUnitNumbers returns the crypto units in a list, in rising order and each once. An empty list
// is an error, because callers treat an empty result as all crypto units.
func (i *Invocation) ParseUnitNumbers(text string) ([]uint32, error) {
	var all []uint32
	for _, word := range SplitList(text) {
		n, err := strconv.ParseUint(word, 10, 32)
		if err != nil || n == 0 {
			return nil, i.UsageErrorf("%s is not a CRYPTO UNIT NUM", strconv.Quote(word))
		}
		all = append(all, uint32(n))
	}
	if len(all) == 0 {
		return nil, i.UsageErrorf("no CRYPTO UNIT NUM was given: use --units")
	}
	slices.Sort(all)
	return slices.Compact(all), nil
}

// SplitList splits a list whose items are separated by spaces or commas.
func SplitList(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || r == ',' })
}

// Duration returns a flag's value as a duration above 0, or the fallback without the flag.
func (i *Invocation) Duration(name string, fallback time.Duration) (time.Duration, error) {
	c := i.lookup(name)
	if c == nil {
		return fallback, nil
	}
	d, ok := spelling.Duration(c.String(name))
	if !ok || d <= 0 {
		return 0, i.UsageErrorf("--%s %s is not a duration such as 90s, 10m, 1h or 30d", name, c.String(name))
	}
	return d, nil
}

// NewName returns the name for what a command creates: its argument [NAME], or else --name.
func (i *Invocation) NewName() (string, error) {
	switch flag := i.String("name", ""); {
	case flag != "" && i.Args[0] != "": // the argument is not shown: it may be a secret
		return "", i.UsageErrorf("the command takes no argument together with --name. Put a name with spaces in quotes")
	case flag == "" && i.Args[0] == "":
		return "", i.UsageErrorf("--name is missing")
	default:
		return flag + i.Args[0], nil
	}
}

// CheckExclusive returns an error if flag was given together with one of the others, because the
// command would ignore one of them.
func (i *Invocation) CheckExclusive(flag string, others ...string) error {
	for _, other := range others {
		if i.Has(flag) && i.Has(other) {
			return i.UsageErrorf("--%s cannot be used with --%s", other, flag)
		}
	}
	return nil
}

// CheckRequires returns an error if flag was given without the flag other, which it needs.
func (i *Invocation) CheckRequires(flag, other string) error {
	if i.Has(flag) && !i.Has(other) {
		return i.UsageErrorf("--%s can only be used with --%s", flag, other)
	}
	return nil
}
