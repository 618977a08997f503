package keymove

import (
	"context"
	"errors"
	"maps"
	"slices"

	ck "tumbler/cryptoki"
)

// Earlier has the objects of the target that may be the copy of one object. The zero value has
// none. No journal says what was copied, so a restore of the target needs no special care.
type Earlier struct {
	byFingerprint map[string][]Object
	hasNamesakes  bool      // other objects of the source have the same class, label and id
	isComplete    bool      // the target has as many objects with this name as the source
	conflict      *Obstacle // why the target must not get a further one
}

// fingerprint returns a public value that identifies an object of the target. For a secret key it
// is the check value, which may be missing, and which other keys may share.
func (o Object) fingerprint() string {
	switch {
	case o.is(ck.CKO_SECRET_KEY):
		return string(o.Attributes[ck.CKA_CHECK_VALUE])
	case o.is(ck.CKO_CERTIFICATE):
		return string(o.Attributes[ck.CKA_VALUE])
	}
	return string(o.publicHalf().Only(ck.CKA_VALUE).With(o.Attributes.Only(ck.CKA_PUBLIC_KEY_INFO)).Encode())
}

// has reports whether one of the objects is the same as the probe of this original.
func (e Earlier) has(ctx context.Context, original Object, probe party) (_ bool, doubt error) {
	for _, o := range slices.Concat(e.byFingerprint[probe.key.fingerprint()], e.byFingerprint[""]) {
		if o.Attributes.Class() != probe.key.Attributes.Class() || !o.is(ck.CKO_SECRET_KEY) && o.fingerprint() != probe.key.fingerprint() {
			continue
		}
		if o.is(ck.CKO_SECRET_KEY) {
			if _, err := prove(ctx, party{probe.Side, o}, probe); errors.Is(err, errProofFailed) {
				continue
			} else if _, ok := errors.AsType[*Obstacle](err); ok {
				doubt = obstacle("no-proof", "A key with this label and id is here, but allows no use by which to compare it. If it is another key, rename it.")
				continue
			} else if err != nil {
				return false, err
			}
		}
		switch isWider := o.isWiderThan(original); {
		case e.hasNamesakes && (isWider || original.isWiderThan(o)):
			doubt = errTwin
		case isWider:
			doubt = errWider
		default:
			return true, nil
		}
	}
	return false, doubt
}

func (o Object) isWiderThan(original Object) bool {
	limits := original.limits()
	allowed := slices.Collect(slices.Chunk(limits[ck.CKA_ALLOWED_MECHANISMS], ck.NumberSize))
	for m := range slices.Chunk(o.Attributes[ck.CKA_ALLOWED_MECHANISMS], ck.NumberSize) {
		if len(allowed) > 0 && !slices.ContainsFunc(allowed, func(a []byte) bool { return slices.Equal(a, m) }) {
			return true
		}
		delete(limits, ck.CKA_ALLOWED_MECHANISMS)
	}
	return !o.limits().Matches(limits)
}

// limits returns the attributes that restrict a key, and only those.
func (o Object) limits() ck.Template {
	t := o.copyTemplate()
	limits := t.Only(ck.Uses...)
	maps.DeleteFunc(limits, func(use ck.Attribute, _ []byte) bool { return t.Is(use) })
	for a, isSet := range map[ck.Attribute]bool{
		ck.CKA_SENSITIVE: !t.IsFalse(ck.CKA_SENSITIVE), ck.CKA_PRIVATE: o.Blob == nil && !t.IsFalse(ck.CKA_PRIVATE), ck.CKA_ALWAYS_AUTHENTICATE: t.Is(ck.CKA_ALWAYS_AUTHENTICATE),
	} {
		if isSet && o.isHidden() {
			limits[a] = yes
		}
	}
	for a, value := range t.Only(ck.CKA_ALLOWED_MECHANISMS, ck.CKA_WRAP_TEMPLATE, ck.CKA_UNWRAP_TEMPLATE) {
		if len(value) > 0 {
			limits[a] = value
		}
	}
	return limits
}

// A name is what programs find an object by.
type name struct {
	class     ck.Class
	label, id string
}

func (o Object) name() name {
	return name{class: o.Attributes.Class(), label: string(o.Attributes[ck.CKA_LABEL]), id: string(o.Attributes[ck.CKA_ID])}
}

// Match returns an Earlier for each object of a source token. A program that searches by label or
// id must not find another key than at the source, so objects of the target can be in the way.
func Match(source, target []Object) []Earlier {
	namesakes := map[name]int{}
	for _, o := range source {
		namesakes[o.name()]++
	}
	copies, count, strangers := map[name]map[string][]Object{}, map[name]int{}, map[name]bool{}
	for _, o := range target {
		n := o.name()
		if copies[n] == nil {
			copies[n] = map[string][]Object{}
		}
		copies[n][o.fingerprint()] = append(copies[n][o.fingerprint()], o)
		if count[n]++; namesakes[n] == 0 {
			strangers[name{class: n.class, label: n.label}], strangers[name{class: n.class, id: n.id}] = n.label != "", n.id != ""
		}
	}
	all := make([]Earlier, len(source))
	for at, o := range source {
		n := o.name()
		all[at] = Earlier{byFingerprint: copies[n], hasNamesakes: namesakes[n] > 1, isComplete: count[n] >= namesakes[n]}
		if all[at].isComplete && n.label+n.id != "" || strangers[name{class: n.class, label: n.label}] || strangers[name{class: n.class, id: n.id}] {
			all[at].conflict = errNameTaken
		}
	}
	return all
}

var (
	errTwin = obstacle("other-uses", "The key is here under this label and id, with other uses. If you have restricted it, nothing is missing. "+
		"If the source has it twice, destroy the copy, and run the command again.")
	errWider     = obstacle("wider", "The key is here already, but allows more than its original. Restrict or destroy the copy, and run the command again.")
	errNameTaken = obstacle("different", "Another object of this class has the label or the id here. Rename that one, or move into an empty token.")
)
