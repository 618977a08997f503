package core

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"tumbler/fsm"
)

// Names of the policies in IBM's interface. A key can have only the first two.
const (
	PolicyRotation              = "rotation"
	PolicyDualAuthDelete        = "dualAuthDelete"
	PolicyAllowedNetwork        = "allowedNetwork"
	PolicyAllowedIP             = "allowedIP"
	PolicyKeyCreateImportAccess = "keyCreateImportAccess"
	PolicyMetrics               = "metrics"
)

// Limits of policies.
const (
	MaxRotationMonths = 12
	MaxAllowedIPs     = 1000 // networks in the policy allowedIP
)

// Policies as the state stores them.
type (
	Policy           = fsm.Policy
	KeyPolicies      = fsm.KeyPolicies
	InstancePolicies = fsm.InstancePolicies
	KeyAccess        = fsm.KeyAccess
)

// PolicyChange switches a policy on or off. If Value is nil, the policy keeps its attributes.
type PolicyChange[T any] struct {
	Enabled bool
	Value   *T
}

// String describes the change for the audit log.
func (p *PolicyChange[T]) String() string {
	if p.Value == nil {
		return fmt.Sprint(p.Enabled)
	}
	return fmt.Sprintf("%t %+v", p.Enabled, *p.Value)
}

// KeyPolicyChanges change the policies of a key. A nil field changes nothing.
type KeyPolicyChanges struct {
	Rotation       *PolicyChange[int] // months, from 1 to 12
	DualAuthDelete *bool
}

// InstancePolicyChanges change the policies of the instance. A nil field changes nothing.
type InstancePolicyChanges struct {
	KeyPolicyChanges                               // for keys that are created afterwards
	AllowedNetwork        *PolicyChange[bool]      // whether only private networks are allowed
	AllowedIP             *PolicyChange[[]string]  // networks such as 192.0.2.0/24, or single addresses
	KeyCreateImportAccess *PolicyChange[KeyAccess] // a policy that was never set has the attributes of AllowAllKeys
	Metrics               *bool                    // whether Config.OnKeyUse is called

	// The next two need fsm.TransitLevel.
	TransitExport *bool `json:",omitempty"` // whether transit keys can be exportable, and be exported
	VaultDefaults *bool `json:",omitempty"` // whether new keys in the default mount get the defaults of all other mounts
}

// AllowAllKeys returns the attributes with which the policy keyCreateImportAccess forbids nothing.
func AllowAllKeys() KeyAccess {
	return KeyAccess{CreateRootKey: true, CreateStandardKey: true, ImportRootKey: true, ImportStandardKey: true}
}

// describe returns the changes as text for the audit log.
func (ch InstancePolicyChanges) describe() string {
	var words []string
	add := func(isGiven bool, name string, value func() any) {
		if isGiven {
			words = append(words, fmt.Sprintf("%s: %v", name, value()))
		}
	}
	add(ch.Rotation != nil, PolicyRotation, func() any { return ch.Rotation })
	add(ch.DualAuthDelete != nil, PolicyDualAuthDelete, func() any { return *ch.DualAuthDelete })
	add(ch.AllowedNetwork != nil, PolicyAllowedNetwork, func() any { return ch.AllowedNetwork })
	add(ch.KeyCreateImportAccess != nil, PolicyKeyCreateImportAccess, func() any { return ch.KeyCreateImportAccess })
	add(ch.Metrics != nil, PolicyMetrics, func() any { return *ch.Metrics })
	add(ch.TransitExport != nil, "export of transit keys", func() any { return *ch.TransitExport })
	add(ch.VaultDefaults != nil, "Vault's defaults", func() any { return *ch.VaultDefaults })
	add(ch.AllowedIP != nil, PolicyAllowedIP, func() any { return ch.AllowedIP.Enabled }) // Event.Networks has the list
	return strings.Join(words, ", ")
}

func (ch KeyPolicyChanges) describe() string {
	return InstancePolicyChanges{KeyPolicyChanges: ch}.describe()
}

// setPolicy switches a policy on or off, and notes who does that.
func setPolicy(p *Policy, enabled bool, by fsm.Change) {
	*p = Policy{Enabled: enabled, Created: cmp.Or(p.Created, by), Updated: by}
}

// applyTo checks the changes, and makes them in p.
func (ch KeyPolicyChanges) applyTo(p *KeyPolicies, by fsm.Change) error {
	if r := ch.Rotation; r != nil {
		switch {
		case r.Value != nil && (*r.Value < 1 || *r.Value > MaxRotationMonths):
			return ErrInvalidField.WithDetail("interval_month: %d; want 1 to %d", *r.Value, MaxRotationMonths)
		case r.Value != nil:
			p.Rotation.Months = uint8(*r.Value)
		case r.Enabled && p.Rotation.Months == 0:
			return ErrInvalidField.WithDetail("interval_month: give a number from 1 to %d, since the policy has none yet", MaxRotationMonths)
		}
		setPolicy(&p.Rotation.Policy, r.Enabled, by)
	}
	if ch.DualAuthDelete != nil {
		setPolicy(&p.DualAuthDelete, *ch.DualAuthDelete, by)
	}
	return nil
}

// applyTo checks the changes, and makes them in p.
func (ch InstancePolicyChanges) applyTo(p *InstancePolicies, by fsm.Change) error {
	if n := ch.AllowedNetwork; n != nil {
		if n.Value == nil && n.Enabled && p.AllowedNetwork.Created.At == 0 {
			return ErrInvalidField.WithDetail("allowed_network: give private-only or public-and-private, since the policy has neither yet")
		}
		setPolicy(&p.AllowedNetwork.Policy, n.Enabled, by)
		p.AllowedNetwork.PrivateOnly = *cmp.Or(n.Value, &p.AllowedNetwork.PrivateOnly)
	}
	if ip := ch.AllowedIP; ip != nil {
		setPolicy(&p.AllowedIP.Policy, ip.Enabled, by)
		p.AllowedIP.Networks = *cmp.Or(ip.Value, &p.AllowedIP.Networks)
		if err := checkAllowedIPs(p.AllowedIP); err != nil {
			return err
		}
	}
	if a := ch.KeyCreateImportAccess; a != nil {
		if p.KeyCreateImportAccess.Created.At == 0 {
			p.KeyCreateImportAccess.KeyAccess = AllowAllKeys()
		}
		setPolicy(&p.KeyCreateImportAccess.Policy, a.Enabled, by)
		p.KeyCreateImportAccess.KeyAccess = *cmp.Or(a.Value, &p.KeyCreateImportAccess.KeyAccess)
	}
	for policy, enabled := range map[*Policy]*bool{&p.Metrics: ch.Metrics, &p.TransitExport: ch.TransitExport, &p.VaultDefaults: ch.VaultDefaults} {
		if enabled != nil {
			setPolicy(policy, *enabled, by)
		}
	}
	return ch.KeyPolicyChanges.applyTo(&p.KeyPolicies, by)
}

func checkAllowedIPs(p fsm.AddressPolicy) error {
	if n := len(p.Networks); n > MaxAllowedIPs || n == 0 && p.Enabled {
		return ErrInvalidField.WithDetail("allowed_ip: %d networks; want 1 to %d", n, MaxAllowedIPs)
	}
	for _, text := range p.Networks {
		if _, ok := parseNetwork(text); !ok {
			return ErrInvalidField.WithDetail("allowed_ip: %q is not a network such as 192.0.2.0/24 or 2001:db8::/32, in which all bits after the prefix are zero",
				Printable(text))
		}
	}
	return nil
}

var errNoPolicy = ErrBadBody.WithDetail("the request has no policy")

// KeyWithPolicies does what Metadata does, for a caller who asks for the policies. They are in the
// metadata.
func (s *Service) KeyWithPolicies(ctx context.Context, caller Caller, idOrAlias string) (Key, error) {
	return s.describeKey(ctx, caller, ActionGetKeyPolicies, idOrAlias)
}

// SetKeyPolicies changes policies of a key: all of them, or none. Dual authorization cannot be
// switched off, since one user could then delete the key.
func (s *Service) SetKeyPolicies(ctx context.Context, caller Caller, idOrAlias string, changes KeyPolicyChanges) (Key, error) {
	return s.updateKey(ctx, caller, ActionSetKeyPolicies, idOrAlias, changes.describe(), changes, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if changes == (KeyPolicyChanges{}) {
			return errNoPolicy
		}
		policies := key.Metadata.Policies
		if err := cmp.Or(c.checkNotDeleted(key), changes.applyTo(&policies, fsm.Change{At: u.At, By: u.By})); err != nil {
			return err
		}
		if key.Metadata.Policies.DualAuthDelete.Enabled && !policies.DualAuthDelete.Enabled {
			return ErrKeyState.WithDetail("key %s has the policy dualAuthDelete, which cannot be switched off", FormatID(key.ID))
		}
		u.Policies = &policies
		return checkRotationPolicy(policies, key.Metadata.Extractable, NeedsMaterial(key))
	})
}

// checkRotationPolicy returns an error if the policies would have to rotate a key for which the
// crypto unit cannot make new material.
func checkRotationPolicy(p KeyPolicies, extractable, imported bool) error {
	switch {
	case p.Rotation.Enabled && extractable:
		return ErrRootKeyRequired.WithDetail("a standard key cannot have a rotation policy: only a root key can be rotated")
	case p.Rotation.Enabled && imported:
		return ErrInvalidField.WithDetail("rotation: an imported key cannot have a rotation policy, since each rotation needs new material from you")
	}
	return nil
}

// InstancePolicies returns the policies of the instance. The caller must not change them.
func (s *Service) InstancePolicies(ctx context.Context, caller Caller) (InstancePolicies, error) {
	c, err := s.begin(ctx, caller, ActionGetInstancePolicies, "")
	if err != nil {
		return InstancePolicies{}, err
	}
	defer c.end()
	i, err := c.instance()
	if err != nil {
		return InstancePolicies{}, err
	}
	return i.Policies, nil
}

// SetInstancePolicies changes policies of the instance: all of them, or none. It returns
// ErrPolicyExcludesCaller if the caller could not call again afterwards.
func (s *Service) SetInstancePolicies(ctx context.Context, caller Caller, changes InstancePolicyChanges) error {
	c, err := s.beginWithDetail(ctx, caller, ActionSetInstancePolicies, changes.describe())
	if err != nil {
		return err
	}
	defer c.end()
	if changes == (InstancePolicyChanges{}) {
		return errNoPolicy
	}
	if (changes.TransitExport != nil || changes.VaultDefaults != nil) && !c.hasTransitLevel() {
		return UpgradeNotFinal("the transit interface has policies")
	}
	_, err = c.updateInstance(EncodeRequest(changes), func(u *fsm.UpdateInstance) error {
		if err := changes.applyTo(&u.Settings.Policies, fsm.Change{At: u.At, By: u.By}); err != nil {
			return err
		}
		if changes.AllowedIP != nil {
			c.event.Networks = u.Settings.Policies.AllowedIP.Networks
		}
		if policy := c.excludingPolicy(newInstance(&u.Settings)); policy != "" {
			return ErrPolicyExcludesCaller.WithDetail("the policy %s would not allow calls from your own address, %v", policy, c.callerAddress())
		}
		return c.recordEvent()
	})
	return err
}

// policiesOfNewKey checks that the instance allows the new key, and returns the policies that the
// key begins with.
func (c *call) policiesOfNewKey(i *instance, want NewKey, created fsm.Change) (p KeyPolicies, err error) {
	imported := want.Payload != nil
	if err := i.checkAccessPolicy(want.Extractable, imported, want.Encryption != nil); err != nil {
		return p, err
	}
	var changes KeyPolicyChanges
	if want.Overrides != nil {
		changes = *want.Overrides
	}
	inherits := changes.Rotation == nil && (want.Overrides == nil || want.InheritRotation)
	if r := i.Policies.Rotation; inherits && checkRotationPolicy(i.Policies.KeyPolicies, want.Extractable, imported) == nil && r.Enabled {
		changes.Rotation = &PolicyChange[int]{true, new(int(r.Months))}
	}
	if i.Policies.DualAuthDelete.Enabled {
		changes.DualAuthDelete = cmp.Or(changes.DualAuthDelete, new(true))
		if !*changes.DualAuthDelete && !c.isAllowed(ActionSetInstancePolicies, ScopeInstance.satisfiedBy) {
			return p, ErrForbidden.WithDetail("the instance has the policy dualAuthDelete: only a Manager of the instance may create a key without it")
		}
	}
	if err := changes.applyTo(&p, fsm.Change{At: created.At, By: created.By}); err != nil {
		return p, err
	}
	return p, checkRotationPolicy(p, want.Extractable, imported)
}

// checkAccessPolicy returns ErrCreateImportAccess if the policy keyCreateImportAccess does not
// allow this kind of new material. encrypted says whether imported material is encrypted for the
// import token.
func (i *instance) checkAccessPolicy(extractable, imported, encrypted bool) error {
	var forbidden string
	switch p := i.Policies.KeyCreateImportAccess; {
	case !p.Enabled:
	case !imported && !extractable && !p.CreateRootKey:
		forbidden = "the creation of root keys"
	case !imported && extractable && !p.CreateStandardKey:
		forbidden = "the creation of standard keys"
	case imported && !extractable && !p.ImportRootKey:
		forbidden = "the import of root keys"
	case imported && extractable && !p.ImportStandardKey:
		forbidden = "the import of standard keys"
	case imported && !encrypted && p.EnforceToken:
		forbidden = "an import without an import token"
	}
	if forbidden != "" {
		return ErrCreateImportAccess.WithDetail("the policy keyCreateImportAccess of the instance does not allow %s", forbidden)
	}
	return nil
}
