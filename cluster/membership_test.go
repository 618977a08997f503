package cluster

import (
	"crypto/ed25519"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"tumbler/cluster/logproof"
)

// testSigners returns signers of members by number.
func testSigners(numbers ...uint32) map[uint32]signer {
	signers := map[uint32]signer{}
	for _, number := range numbers {
		key := ed25519.NewKeyFromSeed(fmt.Appendf(make([]byte, 0, ed25519.SeedSize), "%032d", number))
		signers[number] = signer{memberID(number, logproof.Name(key.Public().(ed25519.PublicKey))), key}
	}
	return signers
}

const testClusterID = "00112233445566778899aabbccddeeff"

func signedMembership(index uint64, signers map[uint32]signer, voters []uint32, by ...uint32) membership {
	m := membership{Index: index, Voters: map[raft.ServerID]string{}, Signatures: map[raft.ServerID]signature{}}
	for _, number := range voters {
		m.Voters[signers[number].id] = "127.0.0.1:8444"
	}
	for _, number := range by {
		m.Signatures[signers[number].id] = signers[number].sign(m.signingInput(testClusterID))
	}
	return m
}

// newTestMembershipStore returns a store that knows one committed membership.
func newTestMembershipStore(t testing.TB, s signer, committed membership) *membershipStore {
	log := openTestLog(t, t.TempDir())
	check(log.SetClusterID([16]byte(must(hex.DecodeString(testClusterID)))))
	l := must(openMemberships(log, s))
	var servers []raft.Server
	for id, address := range committed.Voters {
		servers = append(servers, raft.Server{ID: id, Address: raft.ServerAddress(address)})
	}
	check(l.addCommitted(committed.Index, raft.Configuration{Servers: servers}))
	return l
}

// FuzzMemberships merges memberships from another node, and checks that all stored memberships are
// in order and correctly signed.
func FuzzMemberships(f *testing.F) {
	s := testSigners(1, 2, 3, 4, 66)
	l := newTestMembershipStore(f, s[3], signedMembership(5, s, []uint32{1, 2, 3}))
	first := l.all()
	f.Add(must(json.Marshal([]membership{signedMembership(9, s, []uint32{1, 2, 3, 4}, 1, 2, 4)})))
	f.Add(must(json.Marshal([]membership{signedMembership(4, s, []uint32{1, 2}, 1, 2), signedMembership(5, s, []uint32{1, 2, 3}, 1),
		signedMembership(6, s, []uint32{66}, 66)})))
	f.Add([]byte(`[{"index":6,"voters":{},"signatures":{}},{"index":5}]`))
	f.Fuzz(func(t *testing.T, b []byte) {
		var received []membership
		if json.Unmarshal(b, &received) != nil {
			return
		}
		l.list.Store(&first)
		if err := l.merge(received); err != nil && len(l.all()) != len(first) {
			t.Errorf("a list was rejected, but a part of it is stored: %v", err)
		}
		var last uint64
		for _, m := range l.all() {
			if m.Index <= last || m.Index != first[0].Index && !m.isProven() {
				t.Errorf("the store has membership %d after %d, with %d signatures of %d voters", m.Index, last, len(m.Signatures), len(m.Voters))
			}
			last = m.Index
			for id, signature := range m.Signatures {
				if _, votes := m.Voters[id]; !votes || !signature.verify(id, m.signingInput(testClusterID)) {
					t.Errorf("the signature of %s for membership %d is wrong", id, m.Index)
				}
			}
		}
	})
}

// TestRemovedVotersCannotForgeHistory: node 1 was once the only voter, and was removed later. It
// can still sign successors of that first membership.
func TestRemovedVotersCannotForgeHistory(t *testing.T) {
	s := testSigners(1, 2, 3, 4, 66)
	history := []membership{signedMembership(10, s, []uint32{1}, 1), signedMembership(20, s, []uint32{1, 2}, 1, 2),
		signedMembership(30, s, []uint32{1, 2, 3}, 1, 2, 3), signedMembership(40, s, []uint32{2, 3}, 2, 3)}
	var forged []membership
	for _, index := range []uint64{1, 5, 11, 15, 25, 35, 41, 1 << 60} {
		forged = append(forged, signedMembership(index, s, []uint32{1}, 1), signedMembership(index+1, s, []uint32{1, 66}, 1, 66))
	}
	log := openTestLog(t, t.TempDir())
	check(log.SetClusterID([16]byte(must(hex.DecodeString(testClusterID)))))
	joining := must(openMemberships(log, s[4]))
	check(joining.merge(forged))
	if len(joining.all()) != 0 {
		t.Error("a node that has not joined yet accepted a membership")
	}
	check(joining.replaceAll(history))
	check(joining.addCommitted(10, raft.Configuration{Servers: []raft.Server{{ID: s[1].id, Address: "127.0.0.1:8444"}}})) // the first entry of the log
	for _, m := range forged {
		check(joining.merge([]membership{m}))
	}
	check(joining.merge(forged))
	if got := joining.all(); len(got) != len(history) || got[len(got)-1].Index != 40 {
		t.Errorf("the node accepted a forged membership: %+v", got)
	}
	if missing := joining.missingAt(30, []membership{history[0], history[0], history[3]}); len(missing) != 2 {
		t.Errorf("missingAt returned %d memberships, want 2", len(missing))
	}
}

// TestOnlyProvenMembershipsAreAccepted: node 3 knows a membership with the voters 1, 2 and 3. Nodes
// 66 and 67 never joined.
func TestOnlyProvenMembershipsAreAccepted(t *testing.T) {
	s := testSigners(1, 2, 3, 4, 5, 66, 67)
	all := []uint32{1, 2, 3}
	forged := signedMembership(9, s, []uint32{1, 2, 3, 4}, 1, 2, 4)
	forged.Signatures[s[4].id] = s[66].sign(forged.signingInput(testClusterID))
	forged.Signatures[s[66].id] = s[66].sign(forged.signingInput(testClusterID))
	long := signedMembership(9, s, []uint32{1, 2, 3, 4}, 1, 2, 4)
	long.Voters[s[4].id] = strings.Repeat("x", maxAddress+1)
	for id := range long.Signatures {
		long.Signatures[id] = s[must(parseMemberID(id))].sign(long.signingInput(testClusterID))
	}
	for name, c := range map[string]struct {
		received []membership
		newest   uint64 // index of the newest membership afterwards
		rejected bool
	}{
		"a voter is added":   {[]membership{signedMembership(9, s, []uint32{1, 2, 3, 4}, 1, 2, 4)}, 9, false},
		"a voter is removed": {[]membership{signedMembership(9, s, []uint32{2, 3}, 2, 3)}, 9, false},
		"all other voters are replaced": {[]membership{signedMembership(6, s, []uint32{1, 2, 3, 4}, 1, 2, 4),
			signedMembership(7, s, []uint32{1, 2, 3, 4, 5}, 1, 4, 5), signedMembership(8, s, []uint32{2, 3, 4, 5}, 2, 4, 5),
			signedMembership(9, s, []uint32{3, 4, 5}, 4, 5)}, 9, false},
		"signed only by a removed node":                      {[]membership{signedMembership(9, s, []uint32{1, 3}, 1)}, 5, false},
		"signed by a removed node and one that never joined": {[]membership{signedMembership(9, s, []uint32{1, 2, 3, 66}, 1, 66)}, 5, false},
		"signed by nodes that never joined":                  {[]membership{signedMembership(9, s, []uint32{3, 66, 67}, 66, 67)}, 5, false},
		"two changes at once":                                {[]membership{signedMembership(9, s, []uint32{1, 3, 4}, 1, 4)}, 5, false}, // voter 2 is replaced with 4
		"forged signatures":                                  {[]membership{forged}, 5, true},
		"a membership between them is missing":               {[]membership{signedMembership(7, s, []uint32{1, 2, 3, 4, 5}, 1, 4, 5)}, 5, false},
		"other voters for a known index":                     {[]membership{signedMembership(5, s, []uint32{1, 2}, 1, 2)}, 5, false},
		"an address that is too long":                        {[]membership{long}, 5, true},
		"a valid membership and an old one": {[]membership{signedMembership(9, s, []uint32{1, 2, 3, 4}, 1, 2, 4),
			signedMembership(4, s, all, 1, 2)}, 9, false},
	} {
		t.Run(name, func(t *testing.T) {
			l := newTestMembershipStore(t, s[3], signedMembership(5, s, all))
			err := l.merge(c.received)
			if errors.Is(err, errMemberships) != c.rejected || l.newest().Index != c.newest {
				t.Errorf("the newest membership is %d, want %d: %v", l.newest().Index, c.newest, err)
			}
			again := must(openMemberships(l.log, s[3]))
			if !slices.EqualFunc(again.all(), l.all(), func(a, b membership) bool {
				return a.Index == b.Index && maps.Equal(a.Voters, b.Voters) && len(a.Signatures) == len(b.Signatures)
			}) {
				t.Errorf("after a restart the node knows %+v", again.all())
			}
		})
	}
}

func FuzzMemberID(f *testing.F) {
	f.Add("3-0123456789abcdef0123456789abcdef")
	f.Add("03-0123456789ABCDEF0123456789abcdef")
	f.Fuzz(func(t *testing.T, text string) {
		n, err := parseMemberID(raft.ServerID(text))
		if _, log, _ := strings.Cut(text, "-"); err == nil && string(memberID(n, log)) != text {
			t.Errorf("%q is decoded as node %d", text, n)
		}
		if id, ok := parseMemberHost(text); ok && memberHost(id) != text {
			t.Errorf("the host %q is decoded as %s", text, id)
		}
	})
}
