package kms

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	service "tumbler/kms"
)

const profilesHelp = "The profile compatible allows everything. modern refuses PKCS #1 v1.5 decryption, 3DES, DSA, " +
	"signatures with SHA-1, small keys, and curves that leak through time. Under it, new keys wrap and unwrap " +
	"only if their templates ask. fips is the part of modern that Go's validated module does.\n\n"

func mechanismCommands(s command.Streams) *urfave.Command {
	choiceFlags := func(more ...urfave.Flag) []urfave.Flag {
		return flags(append([]urfave.Flag{
			command.StringFlag("profile", "begin with the profile `compatible|modern|fips`"),
			command.ListFlag("add", "also allow the mechanism or curve with this `NAME`"),
			command.ListFlag("remove", "refuse the mechanism or curve with this `NAME`"),
		}, more...)...)
	}
	return &urfave.Command{
		Name:  "mechanisms",
		Usage: "Choose the mechanisms that GREP11 and PKCS #11 allow",
		Subcommands: []*urfave.Command{
			{
				Name:        "show",
				Usage:       "Show the policy of mechanisms, and what it refuses",
				Description: "This needs the role Manager for the whole instance.\n\nExample:\n   tumbler kms mechanisms show --all",
				Flags:       flags(command.BoolFlag("all", "also list the mechanisms that keep all their functions")),
				Action:      kmsAction(s, showMechanisms),
			},
			{
				Name:  "check",
				Usage: "Show which keys and recent calls a policy would stop",
				Description: "This reads the keys of all tokens, asks all nodes for their calls, and changes nothing. " +
					"Without --profile it checks the present policy, and so shows who is being refused.\n\n" + profilesHelp +
					"Example:\n   tumbler kms mechanisms check --profile modern --add secp256k1",
				Flags:  choiceFlags(),
				Action: command.Action(s, checkMechanisms),
			},
			{
				Name:  "set",
				Usage: "Replace the policy of mechanisms",
				Description: "Give the whole policy: what was added or removed earlier does not stay. The command first " +
					"checks the policy, and asks if it newly affects a key or a recent call, or if a node does not answer. " +
					"No key is deleted, so you can go back.\n\n" + profilesHelp +
					"Examples:\n   tumbler kms mechanisms set --profile modern\n" +
					"   tumbler kms mechanisms set --profile modern --add CKM_DES3_CBC --remove CKM_AES_ECB",
				Flags:  choiceFlags(command.YesFlag("set the policy")),
				Action: command.Action(s, setMechanisms),
			},
		},
	}
}

func describeChoice(m client.MechanismChoice) string { return service.MechanismChoice(m).String() }

func showMechanisms(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	p, err := kms.Mechanisms(ctx)
	if err != nil {
		return err
	}
	list := func(words []string) string { return cmp.Or(strings.Join(words, ", "), "-") }
	return i.PrintResult(p, func(w io.Writer) {
		changed := "never"
		if !p.UpdatedAt.IsZero() {
			changed = command.FormatTime(p.UpdatedAt) + " by API key " + p.UpdatedBy
		}
		command.PrintFields(w, "Policy", describeChoice(p.MechanismChoice), "Changed", changed,
			"Curves", list(p.Curves), "Refused curves", list(p.RefusedCurves))
		if p.FIPSOnly {
			command.PrintLine(w, "This node runs with GODEBUG=fips140=only, and allows at most the profile fips.")
		}
		t, rows := command.NewTable("MECHANISM", "ALLOWED", "REFUSED"), 0
		for _, m := range p.Mechanisms {
			if len(m.Refused) > 0 || i.Bool("all") {
				t.AddRow(m.Name, list(m.Functions), list(m.Refused))
				rows++
			}
		}
		if rows > 0 {
			fmt.Fprintln(w)
			t.Print(w)
		}
		if rest := len(p.Mechanisms) - rows; rest > 0 {
			command.PrintLine(w, "\n%d mechanisms keep all their functions. --all lists them.", rest)
		}
	})
}

// reportOnChoice checks the policy in the flags, or else the present one, which it also returns.
func reportOnChoice(ctx context.Context, i *command.Invocation, kms *client.KMS) (r client.MechanismReport, present client.MechanismPolicy, err error) {
	policy, err := kms.Mechanisms(ctx)
	if err != nil {
		return r, present, err
	}
	choice := policy.MechanismChoice
	if i.Has("profile") {
		choice = client.MechanismChoice{
			Profile: i.String("profile", ""), Add: i.CommaSeparated("add", ""), Remove: i.CommaSeparated("remove", ""),
		}
	}
	r, err = kms.CheckMechanisms(ctx, choice)
	return r, policy, err
}

func checkMechanisms(ctx context.Context, i *command.Invocation) error {
	if err := cmp.Or(i.CheckRequires("add", "profile"), i.CheckRequires("remove", "profile")); err != nil {
		return err
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	report, present, err := reportOnChoice(ctx, i, kms)
	if err != nil {
		return err
	}
	return i.PrintResult(report, func(w io.Writer) { printMechanismReport(w, report, present, "stops") })
}

func setMechanisms(ctx context.Context, i *command.Invocation) error {
	if !i.Has("profile") {
		return i.UsageErrorf("give --profile compatible, modern or fips")
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	report, present, err := reportOnChoice(ctx, i, kms)
	if err != nil {
		return err
	}
	printMechanismReport(i.HumanOutput(), onlyNew(report), present, "newly stops")
	fmt.Fprintln(i.HumanOutput())
	isSilent := func(n client.AskedNode) bool { return n.Error != "" }
	if report.NewKeys+report.NewCalls+report.UnreadObjects > 0 || slices.ContainsFunc(report.Nodes, isSilent) {
		if err := i.Confirm("Set this policy? It holds at once for all programs."); err != nil {
			return err
		}
	}
	if err := kms.SetMechanisms(ctx, report.Policy); err != nil {
		return err
	}
	return i.PrintOK(report, "The policy of mechanisms is now "+describeChoice(report.Policy)+".")
}

// onlyNew returns a report without what the present policy already stops or changes.
func onlyNew(r client.MechanismReport) client.MechanismReport {
	r.Keys = slices.DeleteFunc(slices.Clone(r.Keys), func(k client.StoppedKey) bool { return !k.New })
	r.Calls = slices.DeleteFunc(slices.Clone(r.Calls), func(c client.AffectedCalls) bool { return !c.New })
	r.TotalKeys, r.TotalCalls = r.NewKeys, r.NewCalls
	return r
}

func printMechanismReport(w io.Writer, r client.MechanismReport, present client.MechanismPolicy, verb string) {
	printRest := func(n int) {
		if n > 0 {
			command.PrintLine(w, "  and %d more", n)
		}
	}
	command.PrintFields(w, "Present policy", describeChoice(present.MechanismChoice), "Checked policy", describeChoice(r.Policy))
	if len(r.Policy.Add) > 0 && (r.Policy.Profile == "fips" || present.FIPSOnly) {
		command.PrintWrapped(w, "NOTE: ", "a node in strict FIPS mode still refuses all that the profile fips refuses, also if you add it.")
	}
	command.PrintLine(w, "\nKeys in tokens that it %s: %d", verb, r.TotalKeys)
	for _, k := range r.Keys {
		command.PrintLine(w, "  %s %q (%s) in the token %q\n    id %s\n    The policy %s.",
			k.Class, k.Label, k.Type, k.Token, k.ID, k.Effect)
	}
	printRest(r.TotalKeys - len(r.Keys))
	command.PrintLine(w, "\nKinds of recent calls that it %s or changes: %d", verb, r.TotalCalls)
	for _, c := range r.Calls {
		command.PrintLine(w, "  %s\n    by API key %q (%s)\n    last at %s, %s in all\n    The policy %s.",
			c.Call, c.Name, c.APIKey, command.FormatTime(c.Last), command.FormatCount(c.Count), c.Effect)
	}
	printRest(r.TotalCalls - len(r.Calls))
	command.PrintLine(w, "\nThis check does not know:\n  blobs and session keys that programs hold, unless a recent call has used them")
	if r.UnreadObjects > 0 {
		command.PrintLine(w, "  %d objects of tokens, which it had no time to read", r.UnreadObjects)
	}
	for _, n := range r.Nodes {
		if n.Error != "" {
			command.PrintLine(w, "  any calls to node %d, which did not answer: %s", n.Number, n.Error)
		} else {
			command.PrintLine(w, "  calls to node %d before %s", n.Number, command.FormatTime(n.Since))
		}
	}
}
