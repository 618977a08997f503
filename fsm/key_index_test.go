package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode"
)

// checkIndex checks that the index of a store has exactly the entries of its keys, and that the
// number of keys in each state is right.
func checkIndex(t testing.TB, store *Store) {
	t.Helper()
	v := must(store.View())
	defer v.Close()
	checkLists(t, v)
	want, got, states := map[string]string{}, map[string]string{}, KeyStates{}
	for _, k := range must(getRecords[Key](v.snap.get(), dbKey(prefixKey))) {
		for _, e := range indexEntries(&k) {
			want[string(e.key)] = string(e.value)
		}
		if k.Class == ClassKMS && !k.Purged {
			states[k.State]++
		}
	}
	if err := scanPrefix(v.snap.get(), dbKey(prefixIndex), func(key, value []byte) (bool, error) {
		got[string(key)] = string(value)
		return true, nil
	}); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("the index has the entries\n%q\nwant\n%q", got, want)
	}
	if v.Cluster().KeyStates != states {
		t.Errorf("the record of the cluster has %v keys in the states, want %v", v.Cluster().KeyStates, states)
	}
}

// randomKeys makes random changes of keys. Many keys have similar names, aliases and ids.
type randomKeys struct {
	*testCluster
	random *rand.Rand
	ids    []ID
}

func (r *randomKeys) pick(from ...string) string { return from[r.random.IntN(len(from))] }

func (r *randomKeys) text() string {
	return r.pick("", "a", "A", "ab", "Ab", "b", "É", "é", "Ж", "ж", "Ứ", "ứ", "Ա", "ա") + r.pick("", "", "0", "b", "-", "Ω", "ß")
}

// create returns a command that creates keys.
func (r *randomKeys) create(count int) *CreateKeys {
	v := r.view()
	service := v.ServiceState()
	v.Close()
	c := &CreateKeys{Order: service.Order, Patterns: service.Patterns, Class: ClassKMS}
	for range count {
		id := ID{byte(r.random.IntN(3)) * 0xab, byte(r.random.IntN(3)) * 0xab, byte(r.random.IntN(256)), 1}
		m := KeyMetadata{Name: r.text(), KeyRing: r.pick("default", "default", "other"), Expires: Time(r.random.IntN(3) * 10)}
		for range r.random.IntN(4) {
			m.Aliases = append(m.Aliases, r.text()+r.pick("", fmt.Sprint(r.random.IntN(100))))
		}
		c.Keys = append(c.Keys, BulkKey{Key: id, Metadata: m, Blobs: [][]byte{{1}}})
		r.ids = append(r.ids, id)
	}
	return c
}

func (r *randomKeys) change() Command {
	id := r.ids[r.random.IntN(len(r.ids))]
	switch r.random.IntN(10) {
	case 0:
		return r.create(r.random.IntN(4) + 1)
	case 1, 2:
		create := r.create(1)
		c := create.CommandAt(0)
		c.State, c.Material.Blobs = KeyState(r.random.IntN(4)), []PatternBlob{{create.Patterns[0], []byte{1}}}
		return c
	case 3:
		return &AddKeyVersion{Key: id, Material: r.create(1).CommandAt(0).Material}
	case 4, 5:
		return &DeleteKey{Key: id}
	case 6:
		return &RestoreKey{Key: id}
	case 7:
		return &PurgeKey{Key: id}
	case 8:
		return &SweepPurged{Limit: 2}
	}
	group := &Group{}
	for range 5 {
		if c := r.change(); CanGroup(c) {
			group.Commands = append(group.Commands, GroupedCommand{c})
		}
	}
	return group
}

// query returns a random query, and the keys that it must find, in order.
func (r *randomKeys) query(v *View) (q KeyQuery, want []ID) {
	q = KeyQuery{Text: r.pick(r.text(), r.text(), "aBaB", "0000-0", "0000", "000000", "ababab01-00"), Now: Time(r.random.IntN(25)), MaxReads: r.random.IntN(20)}
	for state := range KeyDestroyed + 1 {
		if r.random.IntN(2) == 0 {
			q.States = append(q.States, state)
		}
	}
	if r.random.IntN(2) == 0 {
		q.KeyRings = []string{r.pick("default", "other", "none")}
		for range r.random.IntN(4) {
			q.Keys = append(q.Keys, r.ids[r.random.IntN(len(r.ids))])
		}
	}
	type found struct {
		rank int
		by   string
		id   ID
	}
	var all []found
	if err := v.Keys(KeyFilter{States: []KeyState{0, 1, 2, 3, 4, 5}}, func(k Key) (bool, error) {
		state := k.State
		if state == KeyActive && k.Metadata.Expires > 0 && k.Metadata.Expires <= q.Now {
			state = KeyDeactivated
		}
		if !slices.Contains(q.States, state) || q.KeyRings != nil && !slices.Contains(q.KeyRings, k.Metadata.KeyRing) && !slices.Contains(q.Keys, k.ID) {
			return true, nil
		}
		texts := []string{strings.ToLower(k.Metadata.Name)}
		for _, alias := range k.Metadata.Aliases {
			texts = append(texts, strings.ToLower(alias))
		}
		slices.Sort(texts[1:])
		if len(q.Text) < 4 {
			texts = append(texts, "\x00") // finds nothing
		} else {
			texts = append(texts, k.ID.String())
		}
		at := slices.IndexFunc(texts, func(text string) bool { return strings.HasPrefix(text, strings.ToLower(q.Text)) })
		switch at {
		case -1:
		case 0:
			all = append(all, found{1, texts[at], k.ID})
		case len(texts) - 1:
			all = append(all, found{3, texts[at], k.ID})
		default:
			all = append(all, found{2, texts[at], k.ID})
		}
		return true, nil
	}); err != nil {
		r.t.Fatal(err)
	}
	slices.SortFunc(all, func(a, b found) int {
		return cmp.Or(cmp.Compare(a.rank, b.rank), strings.Compare(a.by, b.by), bytes.Compare(a.id[:], b.id[:]))
	})
	for _, k := range all {
		want = append(want, k.id)
	}
	return q, want
}

// checkQueries compares the answers to random queries with a scan of all keys.
func (r *randomKeys) checkQueries(t *testing.T) {
	v := r.view()
	defer v.Close()
	for range 50 {
		q, want := r.query(v)
		var got []ID
		for after, more := []byte(nil), true; more; {
			limit := r.random.IntN(5) + 1
			ids, next, err := v.FindKeys(q, after, limit)
			if err != nil || len(ids) > limit || next != nil && bytes.Compare(next, after) <= 0 {
				t.Fatalf("%+v: FindKeys returns %d keys, not %d, and continues at %q after %q: %v", q, len(ids), limit, next, after, err)
			}
			got = append(got, ids...)
			after, more = next, next != nil
		}
		if !slices.Equal(got, want) {
			t.Fatalf("%+v finds\n%v, want\n%v", q, got, want)
		}
	}
}

func TestFindKeys(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	r := &randomKeys{testCluster: newInitializedCluster(t, 0), random: rand.New(rand.NewPCG(seed, 0))}
	r.mustPropose(r.create(1))
	for range 20 {
		for range 20 {
			_, _ = r.propose(r.change(), nil) // some are rejected
		}
		checkIndex(t, r.store)
		r.checkQueries(t)
	}
}

// FuzzSearchText: a text finds exactly the ids that begin with it.
func FuzzSearchText(f *testing.F) {
	id := ID{0xab, 0xcd, 0xef, 1, 2}
	for _, text := range []string{"abc", "abcd", "abcdef01-02", id.String(), id.String() + "0", "abcd-", "----"} {
		f.Add(text, id[:])
	}
	f.Fuzz(func(t *testing.T, text string, bytesOfID []byte) {
		var id ID
		copy(id[:], bytesOfID)
		q, position := KeyQuery{Text: lowerCase(text)}, dbKey(positionID, id[:])
		got := slices.ContainsFunc(q.ranges(), func(r positionRange) bool {
			return bytes.Compare(position, r.from) >= 0 && bytes.Compare(position, r.to) < 0
		})
		if want := len(q.Text) >= minIDText && strings.HasPrefix(id.String(), q.Text); got != want {
			t.Errorf("the text %q finds %v: %v, want %v", text, id, got, want)
		}
	})
}

// TestLowerCaseNeverChanges fails if a new release of Go gives other results. The nodes of a
// cluster would then have different states during an upgrade.
func TestLowerCaseNeverChanges(t *testing.T) {
	h := sha256.New()
	for r := rune(0); r <= unicode.MaxRune; r++ {
		fmt.Fprint(h, lowerCase(string(r)))
	}
	if got, want := fmt.Sprintf("%x", h.Sum(nil)), "961898bf7fe94782217895bbef8692895ebae1f826e929cf445a27fb6c6dc707"; got != want {
		t.Errorf("lowerCase has changed: the results have the digest %s, not %s", got, want)
	}
}

// TestSearchIgnoresCase has a letter of each range in casedLetters.
func TestSearchIgnoresCase(t *testing.T) {
	for name, text := range map[string]string{"Éclair": "éC", "Ứng dụng": "ứNG DỤ", "Ὀδυσσεύς": "ὀΔ", "Հայաստան": "հԱ", "Ｔｏｋｙｏ": "ｔＯ"} {
		key := &Key{Class: ClassKMS, State: KeyActive, Metadata: KeyMetadata{Name: name}}
		if !(KeyQuery{Text: text, States: []KeyState{KeyActive}}).Matches(key) {
			t.Errorf("the text %s does not find the key %s", text, name)
		}
	}
}
