package cluster

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"tumbler/cluster/logproof"
	"tumbler/cluster/storage"
	"tumbler/failpoint"
)

// membership is a committed configuration of Raft, signed by its voters. See "Who is a member" in
// the package documentation.
type membership struct {
	Index      uint64                      `json:"index"`  // index of the log entry with this configuration
	Voters     map[raft.ServerID]string    `json:"voters"` // address by id
	Signatures map[raft.ServerID]signature `json:"signatures"`
}

// maxMembershipBytes limits the memberships that a node keeps, in bytes of JSON. They fit into a
// request that any node may send, see maxNonMemberBody. A member that missed so many changes that
// the others no longer keep them must be removed and join again. Tests change the limit.
var maxMembershipBytes = 192 << 10

var errMemberships = errors.New("invalid memberships")

// signingInput returns the bytes that the voters sign.
func (m membership) signingInput(cluster string) []byte {
	voters, _ := json.Marshal(m.Voters) // strings, sorted by id
	return fmt.Appendf(nil, "tumbler membership %s %d %s", cluster, m.Index, voters)
}

// isProven reports whether more than half of the voters have signed the membership.
func (m membership) isProven() bool { return len(m.Signatures) > len(m.Voters)/2 }

// maxAddress is the length of the longest host:port with a name from DNS, in bytes.
const maxAddress = 253 + len(":65535")

// checkAddress returns ErrInvalidAddress if an address is not host:port, or too long. Call it
// before an address enters Raft's configuration, because the members reject a membership with a
// longer one.
func checkAddress(address string) error {
	if _, _, err := net.SplitHostPort(address); err != nil || len(address) > maxAddress {
		return fmt.Errorf("%w: %.300q", ErrInvalidAddress, address)
	}
	return nil
}

// isWellFormed reports whether a membership has voters, with valid ids and addresses of at most
// maxAddress. Without the limit, a voter could make other nodes store large data.
func (m membership) isWellFormed() bool {
	if len(m.Voters) == 0 {
		return false
	}
	for id, address := range m.Voters {
		if _, err := parseMemberID(id); err != nil || len(address) > maxAddress {
			return false
		}
	}
	return true
}

// differsByOneVoter reports whether two memberships differ in at most one voter, as after one
// change by Raft.
func (m membership) differsByOneVoter(other membership) bool {
	different := 0
	for _, pair := range [][2]membership{{m, other}, {other, m}} {
		for id := range pair[0].Voters {
			if _, both := pair[1].Voters[id]; !both {
				different++
			}
		}
	}
	return different <= 1
}

// membershipStore keeps the memberships that this node knows. Its methods are safe for concurrent
// use.
type membershipStore struct {
	signer  signer
	log     *storage.Log
	changed chan struct{} // gets an element after a change

	mu   sync.Mutex                   // held to replace the list
	list atomic.Pointer[[]membership] // by index. A stored list never changes, so readers need no lock
}

// membershipsKey is the key in Bolt of the memberships, as JSON.
var membershipsKey = []byte("tumbler/memberships")

func openMemberships(log *storage.Log, signer signer) (*membershipStore, error) {
	l := &membershipStore{signer: signer, log: log, changed: make(chan struct{}, 1)}
	var list []membership
	stored, err := log.Bolt.Get(membershipsKey)
	if err == nil {
		err = json.Unmarshal(stored, &list)
	}
	if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return nil, fmt.Errorf("reading the memberships in %s: %w", log.Dir, err)
	}
	l.list.Store(&list)
	return l, nil
}

func (l *membershipStore) all() []membership { return *l.list.Load() }

// newest returns the newest membership, or the zero value if there is none.
func (l *membershipStore) newest() (m membership) {
	if all := l.all(); len(all) > 0 {
		m = all[len(all)-1]
	}
	return m
}

// hadVoter reports whether a member is a voter in any known membership.
func (l *membershipStore) hadVoter(id raft.ServerID) bool {
	return slices.ContainsFunc(l.all(), func(m membership) bool { _, votes := m.Voters[id]; return votes })
}

// newestProven returns the index of the newest proven membership, or 0.
func (l *membershipStore) newestProven() uint64 {
	for _, m := range slices.Backward(l.all()) {
		if m.isProven() {
			return m.Index
		}
	}
	return 0
}

// findMembership returns the position in the list of the membership with an index, or the position
// at which it would have to be inserted.
func findMembership(list []membership, index uint64) (at int, known bool) {
	return slices.BinarySearchFunc(list, index, func(m membership, index uint64) int { return cmp.Compare(m.Index, index) })
}

// store replaces the stored list. If the new list is larger than maxMembershipBytes, store drops
// its oldest memberships. The caller holds mu.
func (l *membershipStore) store(list []membership) error {
	b, err := json.Marshal(list)
	for err == nil && len(list) > 1 && len(b) > maxMembershipBytes {
		list = list[1:]
		b, err = json.Marshal(list)
	}
	if err == nil {
		err = failpoint.Step("memberships", func() error { return l.log.Bolt.Set(membershipsKey, b) })
	}
	if err != nil {
		return fmt.Errorf("storing the memberships in %s: %w", l.log.Dir, err)
	}
	l.list.Store(&list)
	select {
	case l.changed <- struct{}{}:
	default:
	}
	return nil
}

// addCommitted adds a configuration that Raft has committed. This node signs it if it is one of the
// voters.
func (l *membershipStore) addCommitted(index uint64, configuration raft.Configuration) error {
	m := membership{Index: index, Voters: map[raft.ServerID]string{}, Signatures: map[raft.ServerID]signature{}}
	for _, s := range configuration.Servers {
		if s.Suffrage == raft.Voter {
			m.Voters[s.ID] = string(s.Address)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	list := slices.Clone(l.all())
	at, known := findMembership(list, index)
	same := known && maps.Equal(list[at].Voters, m.Voters)
	if same {
		maps.Copy(m.Signatures, list[at].Signatures)
	}
	_, votes := m.Voters[l.signer.id]
	if _, signed := m.Signatures[l.signer.id]; votes && !signed {
		m.Signatures[l.signer.id] = l.signer.sign(m.signingInput(l.log.ClusterID()))
	} else if same {
		return nil // Raft repeats entries after a restart
	}
	if known {
		list[at] = m
	} else {
		list = slices.Insert(list, at, m)
	}
	return l.store(list)
}

// replaceAll replaces the list by the one that a leader sends when this node joins. So this node
// knows the current voters before it receives the log, which begins with old memberships. Otherwise
// removed voters could deceive it with a forged successor of an old membership.
func (l *membershipStore) replaceAll(list []membership) error {
	for i, m := range list {
		if !m.isWellFormed() || i > 0 && m.Index <= list[i-1].Index {
			return fmt.Errorf("%w: the one of log entry %d is out of order, or has an invalid id or address", errMemberships, m.Index)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(list) == 0 || list[len(list)-1].Index <= l.newest().Index {
		return nil
	}
	return l.store(list)
}

// clear removes all memberships. They belong to a cluster that this node did not finish joining.
func (l *membershipStore) clear() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.store(nil)
}

// merge adds memberships and signatures from another node, which need not be trusted. It adds a
// membership only if that is newer than the newest known one, if the two differ in at most one
// voter, and if more than half of the new voters have signed. It never adds older memberships,
// because removed voters could sign any number of them. If a signature is wrong, merge rejects the
// whole list.
func (l *membershipStore) merge(received []membership) error {
	for {
		known := l.list.Load()
		list, err := mergeMemberships(*known, received, l.log.ClusterID()) // without the mutex: verifying is slow, and Raft would wait in addCommitted
		if err != nil || list == nil {
			return err
		}
		l.mu.Lock()
		if l.list.Load() == known {
			defer l.mu.Unlock()
			return l.store(list)
		}
		l.mu.Unlock()
	}
}

// mergeMemberships returns a copy of the list with the new memberships and signatures, or nil if
// there are none.
func mergeMemberships(list, received []membership, cluster string) (extended []membership, err error) {
	if len(list) == 0 {
		return nil, nil // this node is not a member yet, and cannot verify to which cluster they belong
	}
	for _, m := range received {
		if !m.isWellFormed() {
			return nil, fmt.Errorf("%w: the one of log entry %d has an invalid id or address", errMemberships, m.Index)
		}
		at, known := findMembership(list, m.Index)
		if known && !maps.Equal(m.Voters, list[at].Voters) {
			continue
		}
		if !known && (at < len(list) || !m.differsByOneVoter(list[at-1]) || !m.isProven()) {
			continue
		}
		signatures := map[raft.ServerID]signature{}
		if known {
			maps.Copy(signatures, list[at].Signatures)
		}
		before, input := len(signatures), m.signingInput(cluster)
		for id, s := range m.Signatures {
			if _, has := signatures[id]; has {
				continue
			}
			if _, votes := m.Voters[id]; !votes || !s.verify(id, input) {
				return nil, fmt.Errorf("%w: the one of log entry %d has an invalid signature of %s", errMemberships, m.Index, nodeName(id))
			}
			signatures[id] = s
		}
		if len(signatures) == before {
			continue
		}
		if extended == nil {
			list = slices.Clone(list)
		}
		m.Signatures = signatures
		if known {
			list[at] = m
		} else {
			list = append(list, m)
		}
		extended = list
	}
	return extended, nil
}

// unproven returns the memberships that at most half of their voters have signed. Usually there is
// none, or only the newest one.
func (l *membershipStore) unproven() []membership {
	return slices.DeleteFunc(slices.Clone(l.all()), membership.isProven)
}

// missingAt returns what another node lacks: memberships with an index above newest, and this
// node's copies of the memberships in unproven, which may have more signatures.
func (l *membershipStore) missingAt(newest uint64, unproven []membership) (missing []membership) {
	asked := map[uint64]bool{}
	for _, m := range unproven {
		asked[m.Index] = true
	}
	for _, m := range l.all() {
		if m.Index > newest || asked[m.Index] {
			missing = append(missing, m)
		}
	}
	return missing
}

// after returns the memberships with a higher index.
func (l *membershipStore) after(index uint64) []membership {
	all := l.all()
	at, _ := findMembership(all, index+1)
	return all[at:]
}

// memberHostSuffix follows the id of a member in the host name that stands for it. The top-level
// domain .invalid never exists (RFC 6761).
const memberHostSuffix = ".node.invalid"

// logPrivateKeyKey is the key in Bolt of the log's private key, a seed of 32 bytes.
var logPrivateKeyKey = []byte("tumbler/log-key")

var errMemberID = errors.New("invalid member id")

// memberID returns the id of a member in Raft: the number of its crypto unit and the name of its
// log, for instance 3-9f86d081884c7d659a2feaa0c55ad015.
//
// A node may vote only with the log with which it joined. After its disk was replaced, it creates a
// log with another name, and so has an id that is in no membership. It can neither vote nor lead
// until it was removed and has joined again. The name is a hash of the log's public key, so only a
// node with that log can sign as this member.
func memberID(number uint32, log string) raft.ServerID {
	return raft.ServerID(strconv.FormatUint(uint64(number), 10) + "-" + log)
}

// parseMemberID returns the number in the id of a member, and an error unless memberID can return
// that id.
func parseMemberID(id raft.ServerID) (number uint32, err error) {
	digits, log, _ := strings.Cut(string(id), "-")
	number, err = parseNumber(digits)
	name, notHex := hex.DecodeString(log)
	if err != nil || notHex != nil || len(name) != logproof.NameBytes || hex.EncodeToString(name) != log {
		return 0, fmt.Errorf("%w: %q", errMemberID, id)
	}
	return number, nil
}

// nodeName returns the name of a node in errors, for instance "node 3 (log
// 9f86d081884c7d659a2feaa0c55ad015)".
func nodeName(id raft.ServerID) string {
	number, log, _ := strings.Cut(string(id), "-")
	return fmt.Sprintf("node %.10s (log %.32s)", number, log)
}

// memberHost returns the host name that stands for a member, in the URL of a call and as the server
// name in TLS.
func memberHost(id raft.ServerID) string { return string(id) + memberHostSuffix }

// parseMemberHost is the inverse of memberHost. It returns false for any other host.
func parseMemberHost(host string) (raft.ServerID, bool) {
	id, ok := strings.CutSuffix(host, memberHostSuffix)
	if _, err := parseMemberID(raft.ServerID(id)); !ok || err != nil {
		return "", false
	}
	return raft.ServerID(id), true
}

// signer signs as a member, with the private key of its log (Ed25519, RFC 8032).
type signer struct {
	id  raft.ServerID
	key ed25519.PrivateKey
}

// signature is the signature of a member.
type signature struct {
	Key   []byte `json:"key"`   // the public key of its log, 32 bytes
	Value []byte `json:"value"` // 64 bytes
}

// openSigner returns the signer of a log. The first time, it creates the key pair of the log.
func openSigner(log *storage.Log, number uint32) (signer, error) {
	seed, err := log.Bolt.Get(logPrivateKeyKey)
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		seed = make([]byte, ed25519.SeedSize)
		rand.Read(seed) // never fails
		err = failpoint.Step("log-name", func() error { return log.Bolt.Set(logPrivateKeyKey, seed) })
	}
	if err == nil && len(seed) != ed25519.SeedSize {
		err = fmt.Errorf("%w: %d bytes", storage.ErrDamaged, len(seed))
	}
	if err != nil {
		return signer{}, fmt.Errorf("reading the private key of the log in %s: %w", log.Dir, err)
	}
	key := ed25519.NewKeyFromSeed(seed)
	return signer{memberID(number, logproof.Name(key.Public().(ed25519.PublicKey))), key}, nil
}

func (s signer) sign(text []byte) signature {
	return signature{s.key.Public().(ed25519.PublicKey), ed25519.Sign(s.key, text)}
}

// verify reports whether a member has signed the text.
func (s signature) verify(id raft.ServerID, text []byte) bool {
	number, err := parseMemberID(id)
	return err == nil && len(s.Key) == ed25519.PublicKeySize && memberID(number, logproof.Name(s.Key)) == id && ed25519.Verify(s.Key, text, s.Value)
}
