package core

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
)

// maxMechanismText is the most bytes of MechanismChoice.String. The audit log would leave out the
// middle of a longer policy.
const maxMechanismText = 500

// MechanismChoice is a policy of mechanisms, as a Manager gives it. It applies to GREP11 and PKCS
// #11.
type MechanismChoice struct {
	Profile     string   // compatible, modern or fips
	Add, Remove []string // names of mechanisms and curves
}

// MechanismsOf returns the policy of mechanisms among the policies of an instance.
func MechanismsOf(all InstancePolicies) MechanismChoice {
	p := all.Mechanisms
	return MechanismChoice{cmp.Or(p.Profile, "compatible"), p.Add, p.Remove}
}

// Policy returns the choice as the crypto unit needs it, or ErrInvalidField.
func (m MechanismChoice) Policy() (mechanism.Policy, error) {
	if n := len(m.String()); n > maxMechanismText {
		return mechanism.Policy{}, ErrInvalidField.WithDetail("the policy has %d characters, and at most %d are allowed: "+
			"begin with a profile that needs fewer changes", n, maxMechanismText)
	}
	p, err := mechanism.NewPolicy(m.Profile, m.Add, m.Remove)
	if err != nil {
		return p, ErrInvalidField.WithDetail("%v", err)
	}
	return p, nil
}

// String returns for instance "modern, with secp256k1, without CKM_AES_ECB P-224".
func (m MechanismChoice) String() string {
	text := m.Profile
	if len(m.Add) > 0 {
		text += ", with " + strings.Join(m.Add, " ")
	}
	if len(m.Remove) > 0 {
		text += ", without " + strings.Join(m.Remove, " ")
	}
	return text
}

// SetMechanisms replaces the policy of mechanisms. It returns ErrTooEarly below fsm.MechanismLevel.
func (s *Service) SetMechanisms(ctx context.Context, caller Caller, m MechanismChoice) error {
	c, err := s.beginWithDetail(ctx, caller, ActionSetInstancePolicies, "mechanisms")
	if err != nil {
		return err
	}
	defer c.end()
	if _, err := m.Policy(); err != nil {
		return err
	}
	sorted := func(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }
	m.Add, m.Remove = sorted(m.Add), sorted(m.Remove)
	detail := "mechanisms " + m.String()
	if err := c.recordDetail(detail); err != nil {
		return err
	}
	if c.view.Cluster().FeatureLevel < fsm.MechanismLevel {
		return UpgradeNotFinal("mechanisms can be chosen")
	}
	_, err = c.updateInstance([]byte(detail), func(u *fsm.UpdateInstance) error {
		u.Settings.Policies.Mechanisms = fsm.MechanismPolicy{
			Profile: m.Profile, Add: m.Add, Remove: m.Remove, Updated: fsm.Change{At: u.At, By: u.By},
		}
		return nil
	})
	return err
}

// Mechanisms returns the policy of mechanisms that the instance had when Begin authorized the call.
func (c *Call) Mechanisms() mechanism.Policy { return c.call.mechanisms }

// LocalMechanisms returns the policy of mechanisms in this node's state, for a report. It may be
// old, and no crypto unit has authenticated it, so it must not decide what a call may do.
func (s *Service) LocalMechanisms() (mechanism.Policy, error) {
	view, err := s.cfg.Reader.LocalView()
	if err != nil {
		return mechanism.Policy{}, err
	}
	defer view.Close()
	return newInstance(view.InstanceSettings()).mechanisms, nil
}
