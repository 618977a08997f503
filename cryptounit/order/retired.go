package order

import (
	"slices"

	"tumbler/cryptounit/masterkey"
)

// MaxRetired is the most retired keys that one order can move.
const MaxRetired = 4096

// maxSealedRetired is the largest size of Envelope.Retired, in bytes.
const maxSealedRetired = MaxSealed + MaxRetired*masterkey.Size

// RetiredFor returns the patterns of the retired keys that a unit gets by this order. Only the
// recovery units among the targets get any.
func (o *Order) RetiredFor(number uint32) []masterkey.Pattern {
	gets := func(u UnitRef) bool { return u.Number == number && u.Role == Recovery }
	if !slices.ContainsFunc(o.Subject.Units, gets) {
		return nil
	}
	return o.Retired
}

// RetiredInfo returns the HPKE info of Envelope.Retired. info is that of the master key.
func RetiredInfo(info []byte) []byte {
	digest := digestOf("retired-keys-info", info)
	return digest[:]
}

func (o *Order) checkRetired() error {
	if len(o.Retired) == 0 {
		return nil
	}
	source, _ := o.Unit(o.Generator)
	isRecovery := func(u UnitRef) bool { return u.Role == Recovery }
	switch {
	case o.Kind != Recover:
		return invalid("only an order of kind recover moves retired keys")
	case !isRecovery(source) || !slices.ContainsFunc(o.Subject.Units, isRecovery):
		return invalid("retired keys move only from a recovery unit to recovery units")
	case len(o.Retired) > MaxRetired:
		return invalid("it moves %d retired keys, and at most %d are allowed", len(o.Retired), MaxRetired)
	}
	seen := make(map[masterkey.Pattern]bool, len(o.Retired))
	for _, p := range o.Retired {
		if p.IsZero() || seen[p] {
			return invalid("a retired key has no pattern, or is named twice")
		}
		seen[p] = true
	}
	return nil
}

func toWirePatterns(patterns []masterkey.Pattern) (w [][]byte) {
	for i := range patterns {
		w = append(w, patterns[i][:])
	}
	return w
}

func (r *wireReader) patterns(w [][]byte) (patterns []masterkey.Pattern) {
	for _, b := range w {
		var p masterkey.Pattern
		r.fixed(p[:], b, "retired key")
		patterns = append(patterns, p)
	}
	return patterns
}
