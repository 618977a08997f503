package fsm

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"
)

// TestAPrefixFindsWhatAScanFinds also checks that no other record is read.
func TestAPrefixFindsWhatAScanFinds(t *testing.T) {
	r := &randomKeys{testCluster: newInitializedCluster(t, 0), random: rand.New(rand.NewPCG(1, 0))}
	first := r.create(3)
	for i, name := range []string{"kkkkkk1", "kkkkkk2", "kk\u212akkk1"} { // with the Kelvin sign
		first.Keys[i].Metadata = KeyMetadata{Name: name}
	}
	r.mustPropose(first)
	r.ids = nil // no change touches these keys
	r.mustPropose(r.create(1))
	for range 400 {
		_, _ = r.propose(r.change(), nil) // some are rejected
	}
	v := r.view()
	defer v.Close()
	states := []KeyState{0, 1, 2, 3, 5}
	list := func(prefix string) (keys []Key) {
		require.NoError(t, v.Keys(KeyFilter{States: states, Prefix: prefix}, func(k Key) (bool, error) {
			keys = append(keys, k)
			return true, nil
		}))
		return keys
	}
	reads := func(prefix string, limit int) (n int) {
		require.NoError(t, v.scanCandidates(KeyFilter{States: states, Prefix: prefix}, dbKey(prefixKey), limit, func(_, _ []byte) (bool, error) { n++; return true, nil }))
		return n
	}
	all := list("")
	for _, prefix := range []string{"a", "AB", "b", "É", "ж", "Ứ", "ա", "-", "0", "Ω", "\u2126", "kkkkkk1"} {
		lower := strings.ToLower(prefix)
		want := slices.DeleteFunc(slices.Clone(all), func(k Key) bool {
			return !strings.Contains(strings.ToLower(" "+k.Metadata.Name+" "+strings.Join(k.Metadata.Aliases, " ")), " "+lower)
		})
		require.NotEmpty(t, want, prefix)
		require.Equal(t, want, list(prefix), prefix)
		require.Len(t, want, reads(lower, maxCandidates), prefix)
		require.Equal(t, reads("", 0), reads(lower, len(want)-1), "with too many candidates, all records are read")
	}
	require.Empty(t, list("none"))
}

func TestIndexSpellingsCoverEveryLetter(t *testing.T) {
	for r := rune(0); r <= unicode.MaxRune; r++ {
		if unicode.ToLower(r) == r {
			continue
		}
		for _, name := range []string{string(r), strings.Repeat(string(r)+"k", 4)} {
			if !slices.ContainsFunc(indexSpellings(strings.ToLower(name), func(string) bool { return true }), func(s string) bool { return s != "" && strings.HasPrefix(lowerCase(name), s) }) {
				t.Errorf("no spelling finds %+q", name)
			}
		}
	}
}
