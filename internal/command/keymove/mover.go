package keymove

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	ck "tumbler/cryptoki"
)

// Mover copies objects between two connected sides. After Negotiate, Move is safe for concurrent
// use.
type Mover struct {
	From, To *Side
	// DryRun makes Move predict its result. No key of the source is wrapped or used then.
	DryRun bool
	// DropTemplates allows a copy without the templates that restrict its original.
	DropTemplates bool

	ways    []way    // the best first
	refused []string // why each other way has failed
	atClose []func()
}

// Moved is the result of Move.
type Moved struct {
	Copy    Object // unless WasHere
	WasHere bool
	Proof   string // what has shown that the copy is the same key; "" for a public object
}

// Move copies an object, unless an earlier run has. The error is an *Obstacle if it concerns only
// this object.
func (m *Mover) Move(ctx context.Context, o Object, earlier Earlier) (done Moved, err error) {
	if why := cmp.Or(o.Obstacle(), m.obstacle(o)); why != nil {
		return done, why
	}
	if m.DryRun && o.isHidden() {
		done, err = m.predict(ctx, o, earlier)
	} else {
		done, err = m.move(ctx, o, earlier)
	}
	switch r, ok := errors.AsType[refusal](err); {
	case !ok && errors.Is(err, ck.CKR_IBM_WKID_MISMATCH):
		return done, errors.New("a rotation of this cluster's master key has ended the transport key")
	case !ok:
		return done, err
	case errors.Is(err, ck.CKR_KEY_UNEXTRACTABLE):
		return done, Object{Attributes: o.Attributes.With(ck.Template{ck.CKA_EXTRACTABLE: no})}.Obstacle()
	case errors.Is(err, ck.CKR_WRAPPED_KEY_INVALID):
		return done, obstacle("refused-here", "The wrapped key has arrived damaged, or has a type, curve or size that Tumbler lacks. If the next run says the same, replace the key.")
	case r.byTarget: // its errors have advice
		return done, obstacle("refused-here", "Refused by %v.", err)
	default:
		return done, obstacle("refused-there", "Refused by %v. If the next run says the same, look in the source's log, or replace the key.", err)
	}
}

// waysFor returns the ways that can take a key.
func (m *Mover) waysFor(o Object) []way {
	ways := slices.DeleteFunc(slices.Clone(m.ways), func(w way) bool { return w.isRSA() && o.is(ck.CKO_PRIVATE_KEY) })
	if t := o.Attributes; o.is(ck.CKO_SECRET_KEY) && t.KeyType() != ck.CKK_AES && t.Number(ck.CKA_VALUE_LEN) == 0 {
		slices.Reverse(ways) // nothing would notice the zeros that some tokens add for AES key wrap
	}
	return ways
}

func (m *Mover) obstacle(o Object) *Obstacle {
	switch {
	case o.TemplateObstacle() != nil && !m.DropTemplates:
		return o.TemplateObstacle()
	case o.isHidden() && len(m.waysFor(o)) == 0:
		return obstacle("no-way", "The two sides share no mechanism that wraps such a key (%s). If the policy here forbids one, a Manager can add it for the "+
			"time of the move: see docs/use/moving-tokens.md.", cmp.Or(strings.Join(m.refused, "; "), "the source has neither AES key wrap, GCM nor CBC with padding"))
	}
	return nil
}

func (m *Mover) move(ctx context.Context, o Object, earlier Earlier) (done Moved, err error) {
	probe, keep, err := m.newProbe(ctx, o)
	if err != nil {
		return done, err
	}
	defer m.To.discard(probe)
	if o.isHidden() {
		if done.Proof, err = prove(ctx, party{m.From, o}, party{m.To, probe}); err != nil {
			return done, err
		}
	}
	if done.WasHere, err = earlier.has(ctx, o, party{m.To, probe}); done.WasHere || err != nil {
		return done, err
	}
	if earlier.conflict != nil {
		return done, earlier.conflict
	}
	if m.DryRun {
		return done, nil
	}
	// The same call as for the probe gives the same key.
	if keep.template = o.copyTemplate(); o.Blob == nil {
		keep.template[ck.CKA_TOKEN] = yes
	}
	kept, err := m.To.call(ctx, keep)
	done.Copy = kept.object
	return done, err
}

// newProbe returns a temporary copy at the target, and the call that has made it. The probe has the
// uses that a proof needs, which the original may lack.
func (m *Mover) newProbe(ctx context.Context, o Object) (Object, call, error) {
	t := o.copyTemplate()
	if !o.isHidden() {
		c := call{function: create, template: t.With(ck.Template{ck.CKA_DESTROYABLE: yes})}
		made, err := m.To.call(ctx, c)
		return made.object, c, err
	}
	uses := onlyUses(ck.CKA_DERIVE)
	if o.is(ck.CKO_SECRET_KEY) {
		uses = onlyUses(ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_VERIFY)
	}
	var first error
	for _, w := range m.waysFor(o) {
		probe, c, err := m.carry(ctx, w, o, t.Only(ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_VALUE_LEN).With(uses))
		if first = cmp.Or(first, err); !isRefusal(err) {
			return probe, c, err
		}
	}
	return Object{}, call{}, first
}

// predict asks the target for a temporary key of the same kind, which its policy may refuse.
func (m *Mover) predict(ctx context.Context, o Object, earlier Earlier) (Moved, error) {
	switch {
	case earlier.isComplete:
		return Moved{WasHere: true}, nil
	case earlier.conflict != nil:
		return Moved{}, earlier.conflict
	}
	t, c := o.copyTemplate(), call{function: create}
	switch {
	case o.is(ck.CKO_SECRET_KEY):
		const usualSize, maxSize = 24, 1 << 16
		size := min(cmp.Or(t.Number(ck.CKA_VALUE_LEN), usualSize), maxSize)
		c.template = temporary(t.KeyType()).With(ck.Template{ck.CKA_VALUE: random(int(size))})
	case len(o.Attributes[ck.CKA_EC_PARAMS]) > 0:
		c = call{function: ck.GenerateKeyPair, mechanism: named("CKM_EC_KEY_PAIR_GEN"), public: o.Attributes.Only(ck.CKA_EC_PARAMS)}
	case len(o.Attributes[ck.CKA_MODULUS]) > 0 && len(o.Attributes[ck.CKA_PUBLIC_EXPONENT]) > 0:
		c.template = o.publicHalf()
	default:
		return Moved{}, nil
	}
	made, err := m.To.call(ctx, c)
	if err == nil {
		m.To.discard(made.object)
	}
	return Moved{}, err
}
