package kmsapi

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

// States of a root key.
const (
	stateActive  = 1
	stateDeleted = 5
)

// rootKey is the metadata of a key in the service.
type rootKey struct {
	ID          string
	Description string
	KeyRingID   string
	Aliases     []string
	State       int
	KeyVersion  struct{ ID string }
}

// A mark says which material a root key encrypts with while it has a certain number of versions.
// The service cannot say that itself.
//
// The mark of the first version is in the description. Each later one is an alias, which Apply adds
// before it rotates the key. So after a crash, the number of versions shows whether the rotation
// has happened, and a version without a mark is from somebody else.
type mark struct {
	count   uint32 // number of versions of the root key
	version uint32 // of the managed key
	check   uint32 // keystore.Version.Check
}

const markFormat = "%d-v%d-%06x"

func newMark(count uint32, v keystore.Version) mark {
	return mark{count, v.Number, uint32(v.Check[0])<<16 | uint32(v.Check[1])<<8 | uint32(v.Check[2])}
}

func (m mark) String() string { return fmt.Sprintf(markFormat, m.count, m.version, m.check) }

// parseMark returns the mark that follows prefix in text.
func parseMark(text, prefix string) (m mark, ok bool) {
	rest, ok := strings.CutPrefix(text, prefix)
	_, err := fmt.Sscanf(rest, markFormat, &m.count, &m.version, &m.check)
	return m, ok && err == nil && m.String() == rest
}

// isOf reports whether the mark names a version that key has.
func (m mark) isOf(key keystore.Key) bool {
	return m.version >= 1 && int(m.version) <= len(key.Versions) && m == newMark(m.count, key.Versions[m.version-1])
}

func descriptionPrefix(key keystore.Key) string {
	return "Managed by Tumbler as key " + key.ID + ", mark "
}
func (k *rootKey) aliasPrefix() string { return "tumbler-" + k.ID + "-" }

func (k *rootKey) isCopyOf(key keystore.Key) bool {
	return k != nil && strings.HasPrefix(k.Description, descriptionPrefix(key))
}

// found is what the service has of a managed key.
type found struct {
	root        *rootKey // the copy, which may be deleted; nil: none
	foreign     bool     // another key has the name
	isElsewhere bool     // root is not in the key ring of the keystore, so others may be able to use it
	unproven    *rootKey // a key in another key ring that claims to be the copy, which is never changed
	count       uint32   // number of versions of root
	current     mark     // of the version with which root encrypts; zero: it has other material
	newest      uint32   // the newest version of the managed key that root has
}

func (f found) exists() bool { return f.root != nil && f.root.State != stateDeleted }

// memo has the id of the root key, with which Apply finds it without its aliases. It also has the
// id and the mark of its version, which saves a call.
func (f found) memo() []byte {
	if f.root == nil {
		return nil
	}
	return fmt.Appendf(nil, "%s %s %s", f.root.ID, f.root.KeyVersion.ID, f.current)
}

// find reads what the service has of a key.
func (s *store) find(ctx context.Context, key keystore.Key) (f found, err error) {
	id, rest, _ := strings.Cut(string(key.Memo), " ")
	if f, err = s.findCopy(ctx, key, id); err != nil || !f.exists() {
		return f, err
	}
	if m, ok := parseMark(rest, f.root.KeyVersion.ID+" "); ok && id == f.root.ID && m.isOf(key) {
		f.count, f.current, f.newest = m.count, m, m.version
		return f, nil
	}
	if f.count, err = s.countVersions(ctx, f.root.ID); err != nil {
		return f, err
	}
	marks := f.root.aliasMarks()
	if first, ok := parseMark(f.root.Description, descriptionPrefix(key)); ok {
		marks = append(marks, first)
	}
	for _, m := range marks {
		if m.isOf(key) && m.count <= f.count {
			if f.newest = max(f.newest, m.version); m.count == f.count {
				f.current = m
			}
		}
	}
	return f, nil
}

// findCopy finds the root key of a managed key. id is that in the memo, if there is one.
//
// Every Writer of the service can give a key any alias and description. So a key becomes the copy
// only if it is in the keystore's key ring, whose Writers can use the copy in any case. From then
// on its id counts.
func (s *store) findCopy(ctx context.Context, key keystore.Key, id string) (f found, err error) {
	named, err := s.metadata(ctx, key.Name)
	if named != nil && named.ID == id {
		f.root = named
	} else if err == nil && endpoint.IsWord(id) {
		f.root, err = s.metadata(ctx, id)
	}
	if !f.root.isCopyOf(key) {
		f.root = nil
	}
	if !f.exists() && named.isCopyOf(key) && s.isInKeyRing(named) {
		f.root = named
	}
	f.foreign = named != nil && named != f.root && named.State != stateDeleted
	f.isElsewhere = f.root != nil && !s.isInKeyRing(f.root)
	if f.root == nil && f.foreign && named.isCopyOf(key) {
		f.unproven = named
	}
	return f, err
}

func (s *store) isInKeyRing(k *rootKey) bool {
	return cmp.Or(k.KeyRingID, "default") == cmp.Or(s.keyRing, "default")
}

func (k *rootKey) aliasMarks() (marks []mark) {
	for _, alias := range k.Aliases {
		if m, ok := parseMark(alias, k.aliasPrefix()); ok {
			marks = append(marks, m)
		}
	}
	return marks
}

// metadata returns nil if there is no such key.
func (s *store) metadata(ctx context.Context, idOrAlias string) (*rootKey, error) {
	var answer kmsclient.Collection[rootKey]
	err := s.Call(ctx, kmsclient.Request{What: "reading the key", Method: http.MethodGet, Path: "/keys/" + idOrAlias + "/metadata"}, &answer)
	switch {
	case kmsclient.RefusalIn(err) == kmsclient.Refusal{Status: http.StatusNotFound, Code: "KEY_NOT_FOUND_ERR"}: // any server can answer 404
		return nil, nil
	case err != nil:
		return nil, err
	case len(answer.Resources) != 1:
		return nil, kmsclient.ErrOtherService
	}
	k := &answer.Resources[0]
	if !endpoint.IsWord(k.ID) || !endpoint.IsWord(cmp.Or(k.KeyVersion.ID, "none")) {
		return nil, kmsclient.ErrOtherService
	}
	return k, nil
}

func (s *store) countVersions(ctx context.Context, id string) (uint32, error) {
	var answer kmsclient.Collection[struct{}]
	err := s.Call(ctx, kmsclient.Request{What: "counting the key's versions", Method: http.MethodGet, Path: "/keys/" + id + "/versions?limit=1&totalCount=true&allKeyStates=true"}, &answer)
	if err == nil && answer.Metadata.All == 0 {
		err = kmsclient.ErrOtherService
	}
	return answer.Metadata.All, err
}

// holding compares what was found with key. The service cannot disable or delete a single version,
// so only the state of the version in use counts.
func (f found) holding(key keystore.Key) keystore.Holding {
	h, want := keystore.Holding{Status: keystore.StatusNotPresent, Memo: f.memo()}, key.Current().State
	named := f.exists() && slices.Contains(f.root.Aliases, key.Name)
	if f.exists() {
		h.ID, h.Version = f.root.ID, f.newest
	} else if f.unproven != nil && want == keystore.Active { // so that a keystore which this one replaces leaves the key alone
		h.ID = f.unproven.ID
	}
	switch {
	case f.foreign && want != keystore.Absent, f.isElsewhere && want == keystore.Active, named && f.current == mark{}:
		h.Status = keystore.StatusWrongKey
	case named && f.root.State == stateActive:
		h.Status = keystore.StatusActive
	case named:
		h.Status = keystore.StatusNotActive
	}
	switch {
	case want == keystore.Absent && f.exists():
		h.Detail = "the keystore still has the key"
	case want == keystore.Inactive && f.exists() && f.root.State == stateActive:
		h.Detail = "the key is still enabled in the keystore"
	case f.unproven != nil && (want != keystore.Inactive || f.unproven.State == stateActive):
		h.Detail = "a key in another key ring claims to be the copy: move it to the keystore's key ring if it is, and else remove its alias " + key.Name
	case want != keystore.Active:
	case f.foreign:
		h.Detail = "another key in the keystore has the alias " + key.Name + ": remove the alias there"
	case f.isElsewhere:
		h.Detail = "the key is not in the keystore's key ring: move it there. If somebody else has created it, purge it, and rotate the managed key"
	case f.root == nil:
		h.Detail = "the keystore does not have the key"
	case !f.exists():
		h.Detail = "the key was deleted in the keystore"
	case f.current == mark{}:
		h.Detail = "the key was rotated in the keystore, and has other material"
	case !named:
		h.Detail = "the key has lost its alias in the keystore"
	case f.root.State != stateActive:
		h.Detail = "the key is disabled in the keystore"
	case f.current.version < key.InUse:
		h.Detail = fmt.Sprintf("the keystore uses version %d instead of %d", f.current.version, key.InUse)
	}
	h.InSync = h.Detail == ""
	return h
}
