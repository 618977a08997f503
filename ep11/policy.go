package ep11

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/kms"
)

const (
	maxReportRows = 200             // keys in a PolicyReport, and kinds of calls
	maxSearchTime = 5 * time.Second // for reading the objects of all tokens
)

// AllowedMechanism says what a policy lets a mechanism do.
type AllowedMechanism struct {
	Name                   string
	Functions, Refused     []string
	MinKeySize, MaxKeySize uint64 // as in mechanism.Keys
}

// Mechanisms describes all mechanisms under a policy, also those that it refuses.
func Mechanisms(policy mechanism.Policy) (all []AllowedMechanism) {
	verbs := func(functions ck.Function) []string {
		words := []string{}
		for f := ck.Encrypt; f <= functions; f <<= 1 {
			if functions&f != 0 {
				words = append(words, f.String())
			}
		}
		return words
	}
	for _, row := range mechanism.All() {
		m, _ := policy.Find(row.Number) // a refused mechanism has no functions
		all = append(all, AllowedMechanism{row.Name, verbs(m.Functions), verbs(row.Functions &^ m.Functions), m.Min, m.Max})
	}
	return all
}

// StoppedKey is a key of a token that can do nothing under a policy.
type StoppedKey struct {
	Object
	Token  string // label
	Effect string
	New    bool // the present policy does not stop it
}

// PolicyReport says what a policy of mechanisms would stop. Its lists have a limited length.
type PolicyReport struct {
	Keys          []StoppedKey // the new ones first
	TotalKeys     int
	UnreadObjects int             // for which there was no time
	Calls         []AffectedCalls // of all nodes: the new ones first, then by Stopped, then the latest
	TotalCalls    int
	Nodes         []NodeCalls

	NewKeys, NewCalls int // how many of the totals are new
}

// AskNodesWith gives the service a function that calls OwnCalls on every node. Call it before the
// service is used. Without it, CheckPolicy knows only the calls of this service.
func (s *Service) AskNodesWith(ask func(context.Context, kms.MechanismChoice) []NodeCalls) {
	s.recent.askNodes = ask
}

// CheckPolicy finds the stored keys and the recent calls that a policy would stop. It changes
// nothing.
func (s *Service) CheckPolicy(ctx context.Context, caller kms.Caller, choice kms.MechanismChoice) (r PolicyReport, err error) {
	var now time.Time
	err = s.do(ctx, caller, kms.ActionCheckMechanisms, func(c *call) error {
		policy, err := choice.Policy()
		if err == nil {
			r, err = c.stoppedKeys(ctx, policy)
		}
		now = c.Now()
		return err
	})
	if err != nil {
		return PolicyReport{}, err
	}
	if s.recent.askNodes != nil {
		r.Nodes = s.recent.askNodes(ctx, choice)
	} else {
		r.Nodes = make([]NodeCalls, 1)
		r.Nodes[0], err = s.OwnCalls(choice, now)
	}
	calls := mergeCalls(r.Nodes)
	r.Calls, r.TotalCalls = calls[:min(len(calls), maxReportRows)], len(calls)
	for _, kind := range calls {
		if kind.New {
			r.NewCalls++
		}
	}
	return r, err
}

// stoppedKeys returns the part of a report that is about keys.
func (c *call) stoppedKeys(ctx context.Context, policy mechanism.Policy) (r PolicyReport, err error) {
	tokens, err := c.View().VaultRecords(fsm.KindToken, fsm.ID{})
	if err != nil {
		return r, err
	}
	deadline := time.Now().Add(maxSearchTime)
	for _, id := range tokens {
		t, err := tokenKind.Load(c.Call, id)
		if err == nil {
			err = c.addStoppedKeys(ctx, &r, t, policy, deadline)
		}
		if err != nil && !errors.Is(err, fsm.ErrNotFound) { // the view may have changed meanwhile
			return r, err
		}
	}
	return r, nil
}

func (c *call) addStoppedKeys(ctx context.Context, r *PolicyReport, t *token, policy mechanism.Policy, deadline time.Time) error {
	isStopped := func(key ck.Template) bool { return policy.EffectOnKey(key) != "" }
	ids, err := c.View().VaultRecords(fsm.KindObject, t.ID)
	for i, id := range ids {
		if time.Now().After(deadline) {
			r.UnreadObjects += len(ids) - i
			break
		}
		if err := fair.Yield(ctx); err != nil {
			return err
		}
		if !c.mayMatch(id, isStopped) {
			continue
		}
		o, err := c.object(t.ID, id)
		if errors.Is(err, errNoObject) {
			continue
		} else if err != nil {
			return err
		}
		key, at := o.Content.Attributes, len(r.Keys)
		isNew := policy.NewlyStops(key, c.Mechanisms())
		if isNew {
			at = r.NewKeys
			r.NewKeys++
		}
		if r.TotalKeys++; at < maxReportRows {
			r.Keys = slices.Insert(r.Keys, at, StoppedKey{objectOf(o), t.Name, policy.EffectOnKey(key), isNew})
			r.Keys = r.Keys[:min(len(r.Keys), maxReportRows)]
		}
	}
	return err
}

// mergeCalls adds up the calls of all nodes, in the order of PolicyReport.Calls.
func mergeCalls(nodes []NodeCalls) []AffectedCalls {
	merged := map[[3]string]AffectedCalls{}
	for _, node := range nodes {
		for _, calls := range node.Calls {
			kind := [3]string{calls.APIKey, calls.Call, calls.Effect}
			others := merged[kind]
			if calls.Count += others.Count; others.Last.After(calls.Last) {
				calls.Last = others.Last
			}
			calls.New = calls.New || others.New
			merged[kind] = calls
		}
	}
	rank := map[bool]int{true: 0, false: 1}
	return slices.SortedFunc(maps.Values(merged), func(a, b AffectedCalls) int {
		return cmp.Or(rank[a.New]-rank[b.New], rank[a.Stopped]-rank[b.Stopped], b.Last.Compare(a.Last), cmp.Compare(a.Call, b.Call))
	})
}
