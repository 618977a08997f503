package kms

import (
	"context"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// accessRule is an attribute of the policy keyCreateImportAccess, with the flag that sets it.
type accessRule struct {
	flag, usage string
	standard    bool // its value without the policy
	field       func(*client.PolicyAttributes) **bool
}

var accessRules = []accessRule{
	{"create-root-key", "root keys may be generated", true, func(a *client.PolicyAttributes) **bool { return &a.CreateRootKey }},
	{"create-standard-key", "standard keys may be generated", true, func(a *client.PolicyAttributes) **bool { return &a.CreateStandardKey }},
	{"import-root-key", "root keys may be imported", true, func(a *client.PolicyAttributes) **bool { return &a.ImportRootKey }},
	{"import-standard-key", "standard keys may be imported", true, func(a *client.PolicyAttributes) **bool { return &a.ImportStandardKey }},
	{"enforce-token", "imports need an import token, which only root keys can use", false, func(a *client.PolicyAttributes) **bool { return &a.EnforceToken }},
}

// valueIn returns the value that is in force with this policy.
func (r accessRule) valueIn(policy client.PolicyData) bool {
	if value := *r.field(&policy.Attributes); policy.Enabled && value != nil {
		return *value
	}
	return r.standard
}

// readAccessRules returns the values of the rules whose flags are given, by flag.
func readAccessRules(i *command.Invocation) (map[string]bool, error) {
	given := map[string]bool{}
	for _, r := range accessRules {
		switch value := i.String(r.flag, ""); value {
		case "":
		case on, off:
			given[r.flag] = value == on
		default:
			return nil, i.UsageErrorf("--%s %s is not on, or off", r.flag, value)
		}
	}
	return given, nil
}

// changedAccessPolicy returns the instance's policy with the given rules changed. A request sets
// all attributes, so it must repeat the others. The policy is enabled if it forbids anything.
func changedAccessPolicy(ctx context.Context, kms *client.KMS, given map[string]bool) (client.InstancePolicy, error) {
	changed := client.InstancePolicy{Type: client.PolicyAccess}
	all, err := kms.InstancePolicies(ctx)
	if err != nil {
		return changed, err
	}
	for _, r := range accessRules {
		value, isGiven := given[r.flag]
		if !isGiven {
			value = r.valueIn(policyOfType(all, client.PolicyAccess))
		}
		*r.field(&changed.Data.Attributes) = &value
		changed.Data.Enabled = changed.Data.Enabled || value != r.standard
	}
	return changed, nil
}

// policyOfType returns one of the policies. One that was never set is not enabled.
func policyOfType(all []client.InstancePolicy, kind string) client.PolicyData {
	if n := slices.IndexFunc(all, func(p client.InstancePolicy) bool { return p.Type == kind }); n >= 0 {
		return all[n].Data
	}
	return client.PolicyData{}
}
