package kms

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// The values of a policy's flag. Every policy can be off.
const on, off = "on", "off"

// policy is a type of policy, with the flag that sets it. A list shows a policy as the value of its
// flag.
type policy struct {
	kind, flag, usage string
	want              string                                              // the values other than off, for an error
	parse             func(value string, a *client.PolicyAttributes) bool // reports whether the value is valid
	format            func(client.PolicyAttributes) string                // nil: on
}

func isOn(value string, _ *client.PolicyAttributes) bool { return value == on }

// The policies that both a key and the instance have.
var (
	rotationPolicy = policy{
		kind: client.PolicyRotation, flag: "rotation", usage: "rotate a generated root key after this number of `MONTHS`, 1 to 12, or off", want: "a number from 1 to 12",
		parse: func(value string, a *client.PolicyAttributes) bool {
			months, err := strconv.Atoi(value)
			a.Months = months
			return err == nil && months >= 1 && months <= 12
		},
		format: func(a client.PolicyAttributes) string { return "every " + command.Plural(a.Months, "month") },
	}
	dualAuthPolicy = policy{
		kind: client.PolicyDualAuthDelete, flag: "dual-auth-delete", usage: "`on|off`: whether two users (API keys, or people signed in with OpenID) must agree to delete a key", want: on, parse: isOn,
	}
)

var instancePolicies = []policy{rotationPolicy, dualAuthPolicy, {
	kind: client.PolicyAllowedIP, flag: "allowed-ip", usage: "answer only calls from these `NETWORKS`, separated by commas, or off", want: "a list of networks such as 10.1.0.0/16",
	parse: func(value string, a *client.PolicyAttributes) bool {
		a.AllowedIP = command.SplitList(value)
		for n, text := range a.AllowedIP {
			if address, err := netip.ParseAddr(text); err == nil {
				a.AllowedIP[n] = netip.PrefixFrom(address, address.BitLen()).String()
			}
		}
		return len(a.AllowedIP) > 0
	},
	format: func(a client.PolicyAttributes) string { return strings.Join(a.AllowedIP, ", ") },
}, {
	kind: client.PolicyAllowedNetwork, flag: "allowed-network", want: "private-only, public-and-private",
	usage: "answer calls from this `KIND` of network: private-only (keys.private_networks of the nodes), public-and-private, or off",
	parse: func(value string, a *client.PolicyAttributes) bool {
		a.AllowedNetwork = value
		return value == "private-only" || value == "public-and-private"
	},
	format: func(a client.PolicyAttributes) string { return a.AllowedNetwork },
}, {
	kind: client.PolicyMetrics, flag: "metrics", usage: "`on|off`: whether /metrics counts the calls for each key ring", want: on, parse: isOn,
}}

// read returns what the policy's flag says, or nil without the flag.
func (p policy) read(i *command.Invocation) (*client.PolicyData, error) {
	if !i.Has(p.flag) {
		return nil, nil
	}
	value := i.String(p.flag, "")
	data := &client.PolicyData{Enabled: value != off}
	if data.Enabled && !p.parse(value, &data.Attributes) {
		return nil, i.UsageErrorf("--%s %s is not %s, or off", p.flag, value, p.want)
	}
	return data, nil
}

func (p policy) describe(data client.PolicyData) string {
	switch {
	case !data.Enabled:
		return off
	case p.format == nil:
		return on
	}
	return p.format(data.Attributes)
}

func policyFlags(policies ...policy) (all []urfave.Flag) {
	for _, p := range policies {
		all = append(all, command.StringFlag(p.flag, p.usage))
	}
	return append(all, command.YesFlag("switch dual authorization on"))
}

func keyPolicyCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "key-policy",
		Usage: "Manage the policies of a key: rotation and dual authorization",
		Subcommands: []*urfave.Command{
			{
				Name:        "show",
				Usage:       "Show the policies of a key",
				ArgsUsage:   "KEY",
				Description: "Example:\n   tumbler kms key-policy show orders",
				Flags:       flags(),
				Action:      command.Action(s, showKeyPolicies),
			},
			{
				Name:      "set",
				Usage:     "Set policies of a key",
				ArgsUsage: "KEY",
				Description: "A policy whose flag is missing does not change. The cluster rotates the key when its current version reaches the age set by --rotation.\n\n" +
					"Dual authorization can never be switched off for a key. To delete such a key, one user runs `tumbler kms key set-for-deletion`, " +
					"and another one deletes it. Two users are two API keys, or two people who are signed in with OpenID.\n\n" +
					"Examples:\n   tumbler kms key-policy set orders --rotation 3\n   tumbler kms key-policy set orders --dual-auth-delete on",
				Flags:  flags(policyFlags(rotationPolicy, dualAuthPolicy)...),
				Action: command.Action(s, setKeyPolicies),
			},
		},
	}
}

// readKeyPolicies reads the flags of a key's policies.
func readKeyPolicies(i *command.Invocation) (p client.KeyPolicies, err error) {
	rotation, err := rotationPolicy.read(i)
	if err != nil {
		return p, err
	}
	if rotation != nil {
		p.Rotation = &client.RotationPolicy{Enabled: rotation.Enabled, Months: rotation.Attributes.Months}
	}
	dualAuth, err := dualAuthPolicy.read(i)
	if dualAuth != nil {
		p.DualAuthDelete = &client.DualAuthPolicy{Enabled: dualAuth.Enabled}
	}
	return p, err
}

// confirmDualAuth asks before the command switches dual authorization on. keys says for which.
func confirmDualAuth(i *command.Invocation, keys string) error {
	if i.String(dualAuthPolicy.flag, "") != on {
		return nil
	}
	return i.Confirm("Switch dual authorization on for %s?\nA key keeps it forever, and two users must agree to delete the key:\ntwo API keys, or two people who are signed in with OpenID.", keys)
}

func setKeyPolicies(ctx context.Context, i *command.Invocation) error {
	policies, err := readKeyPolicies(i)
	if err != nil {
		return err
	}
	if policies == (client.KeyPolicies{}) {
		return i.UsageErrorf("give --rotation, --dual-auth-delete, or both")
	}
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	if err := confirmDualAuth(i, "key "+id); err != nil {
		return err
	}
	if err := kms.SetKeyPolicies(ctx, id, policies); err != nil {
		return err
	}
	key, err := changedKey(ctx, kms, id)
	if err != nil {
		return err
	}
	i.Infof("OK")
	return printKeyPolicies(i, key)
}

func showKeyPolicies(ctx context.Context, i *command.Invocation) error {
	// The key has more than KMS.KeyPolicies returns: the next rotation, and the first
	// authorization.
	key, err := useKey(ctx, i, func(kms *client.KMS, key string) (client.Key, error) { return kms.Metadata(ctx, key) })
	if err != nil {
		return err
	}
	return printKeyPolicies(i, key)
}

func printKeyPolicies(i *command.Invocation, k client.Key) error {
	return i.PrintResult(k.KeyPolicies, func(w io.Writer) { printFields(w, policyFields(k)...) })
}

func hasDualAuth(k client.Key) bool { return k.DualAuthDelete != nil && k.DualAuthDelete.Enabled }

// policyFields returns the policies of a key, for printFields.
func policyFields(k client.Key) []string {
	rotation, next, dualAuth, authorized := off, "", off, ""
	if r := k.Rotation; r != nil && r.Enabled {
		rotation = rotationPolicy.format(client.PolicyAttributes{Months: r.Months})
		if r.Next != nil {
			next = formatDate(r.Next)
		}
	}
	if t := k.Transit; t != nil && t.RotationSeconds != 0 {
		rotation = strings.TrimPrefix(fmt.Sprintf("%s, every %v (auto_rotate_period)", rotation, time.Duration(t.RotationSeconds)*time.Second), off+", ")
	}
	if hasDualAuth(k) {
		dualAuth, authorized = on, "no"
		if d := k.DualAuthDelete; d.SetForDeletion {
			authorized = "until " + formatDate(d.Expiration) + " by " + command.DashIfEmpty(d.AuthorizedBy)
		}
	}
	return []string{"Rotation", rotation, "Next rotation", next, "Cannot rotate", k.VersionLimit, "Dual authorization", dualAuth, "Set for deletion", authorized}
}

func instancePolicyCommands(s command.Streams) *urfave.Command {
	var accessFlags []urfave.Flag
	for _, r := range accessRules {
		accessFlags = append(accessFlags, command.StringFlag(r.flag, "`on|off`: whether "+r.usage))
	}
	return &urfave.Command{
		Name:  "instance-policy",
		Usage: "Manage the policies of the instance: new keys, networks, metrics",
		Subcommands: []*urfave.Command{
			{
				Name:        "show",
				Usage:       "Show the policies of the instance",
				Description: "This needs the role Manager for the whole instance.\n\nExample:\n   tumbler kms instance-policy show",
				Flags:       flags(),
				Action:      kmsAction(s, showInstancePolicies),
			},
			{
				Name:  "set",
				Usage: "Set policies of the instance",
				Description: "A policy whose flag is missing does not change. New keys inherit --rotation and --dual-auth-delete; existing keys keep their policies.\n\n" +
					"--allowed-ip and --allowed-network apply to every call with an API key, and to the web pages. A value that would shut out this machine is rejected.\n\n" +
					"Examples:\n   tumbler kms instance-policy set --rotation 6 --metrics on\n" +
					"   tumbler kms instance-policy set --allowed-ip 10.1.0.0/16,192.0.2.7\n" +
					"   tumbler kms instance-policy set --enforce-token on",
				Flags:  flags(append(accessFlags, policyFlags(instancePolicies...)...)...),
				Action: command.Action(s, setInstancePolicies),
			},
		},
	}
}

func setInstancePolicies(ctx context.Context, i *command.Invocation) error {
	var changes []client.InstancePolicy
	for _, p := range instancePolicies {
		data, err := p.read(i)
		if err != nil {
			return err
		}
		if data != nil {
			changes = append(changes, client.InstancePolicy{Type: p.kind, Data: *data})
		}
	}
	access, err := readAccessRules(i)
	if err != nil {
		return err
	}
	if len(changes)+len(access) == 0 {
		return i.UsageErrorf("give the flag of at least one policy")
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	if err := confirmDualAuth(i, "all new keys"); err != nil {
		return err
	}
	if len(access) > 0 {
		changed, err := changedAccessPolicy(ctx, kms, access)
		if err != nil {
			return err
		}
		changes = append(changes, changed)
	}
	if err := kms.SetInstancePolicies(ctx, changes...); err != nil {
		return err
	}
	set, err := kms.InstancePolicies(ctx)
	if err != nil {
		return fmt.Errorf("the policies were set, but reading them afterwards failed: %w", err)
	}
	i.Infof("OK")
	return printInstancePolicies(i, set)
}

func showInstancePolicies(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	set, err := kms.InstancePolicies(ctx)
	if err != nil {
		return err
	}
	return printInstancePolicies(i, set)
}

func printInstancePolicies(i *command.Invocation, set []client.InstancePolicy) error {
	return i.PrintResult(map[string]any{"policies": set}, func(w io.Writer) {
		t := command.NewTable("POLICY", "VALUE")
		for _, p := range instancePolicies {
			t.AddRow(p.flag, p.describe(policyOfType(set, p.kind)))
		}
		for _, r := range accessRules {
			value := off
			if r.valueIn(policyOfType(set, client.PolicyAccess)) {
				value = on
			}
			t.AddRow(r.flag, value)
		}
		t.Print(w)
	})
}
