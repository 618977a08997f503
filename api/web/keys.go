package web

import (
	"cmp"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/internal/service/listing"
	"tumbler/internal/textfile"
	"tumbler/kms"
)

const keysPerPage = 25

// keyStates are the states by which people can filter keys, with their names in addresses.
var keyStates = []struct {
	value string
	state kms.State
}{{"active", kms.Active}, {"suspended", kms.Suspended}, {"deactivated", kms.Deactivated}, {"destroyed", kms.Destroyed}}

func stateName(state kms.State) string {
	return map[kms.State]string{0: "Pre-active", kms.Active: "Active", kms.Suspended: "Suspended", kms.Deactivated: "Deactivated", kms.Destroyed: "Deleted"}[state]
}

// keyRow is a key in the list.
type keyRow struct {
	kms.Key
	URL, Type, StateName, Updated string
	IsSetForDeletion              bool
	CannotRotate, CannotDelete    string // why the caller cannot do that now, whatever the role; "": the right role is enough
}

func isSigningKey(k kms.Key) bool {
	return slices.Contains(kms.SigningAlgorithms(), k.Metadata.Algorithm)
}

func newKeyRow(k kms.Key, o client.Overview, now time.Time) keyRow {
	out := keyRow{k, keysPath + "/" + k.ID, "Root key", stateName(k.State), theme.Ago(k.Updated.At.Time(), now), k.Authorization != nil && k.Deletion == nil,
		blockedReason("rotate", o), deletionObstacle(k)}
	if isSigningKey(k) {
		out.Type = "Signing key, " + k.Metadata.Algorithm
	} else if k.Metadata.Algorithm != "" {
		out.Type = "Transit key, " + k.Metadata.Algorithm
	}
	switch {
	case k.Metadata.Extractable:
		out.Type, out.CannotRotate = "Standard key", "Only root keys can be rotated."
	case k.State != kms.Active:
		out.CannotRotate = "Only an active key can be rotated."
	case k.VersionLimit != "":
		out.CannotRotate = theme.Sentence(k.VersionLimit) + "."
	case k.Metadata.Transit.Imported && !k.Metadata.Transit.AllowRotation:
		out.CannotRotate = "This key gets its versions through import_version, with a Vault client."
	}
	return out
}

// deletionObstacle says what must happen before the caller can delete a key, or returns "".
func deletionObstacle(k kms.Key) string {
	switch {
	case k.Metadata.Transit.DeletionForbidden:
		return "The key does not allow deletion. Set deletion_allowed with a Vault client first."
	case k.PreventingRegistrations > 0:
		return "A registration prevents the deletion. Remove it first."
	case k.Metadata.Policies.DualAuthDelete.Enabled && k.Authorization == nil:
		return "One user must first set the key for deletion. Another one can then delete it."
	case k.AuthorizedByCaller:
		return "You have set the key for deletion, so another Manager must delete it."
	}
	return ""
}

type keysPage struct {
	*formPage
	Search    string
	State     string   // one of keyStates; "": all that are not deleted
	KeyRing   string   // "": all
	KeyRings  []string // those that the caller can choose
	MoreRings bool     // they are too many for a list, so the caller types an id
	Deleted   string   // URL of the same search among deleted keys
	Filters   []filter
	Keys      []keyRow
	pager
}

type filter struct {
	Name, URL string
	Pressed   bool
}

// pager is the line below a list that has pages.
type pager struct {
	Found string // such as "25 keys on this page"
	First string // URL of the first page; "": this is it
	Next  string // URL of the next page; "": this is the last one
}

// readPage calls read for size rows that are offset rows after a cursor. Links have only cursors,
// but bookmarks may have an offset. It reports false if the list ends before those rows.
func readPage(cursor string, offset, size int, read func(cursor string, limit int) (rows int, next string, _ error)) (bool, error) {
	const step = 200
	for cursor = cmp.Or(cursor, listing.Start); offset > 0; {
		rows, next, err := read(cursor, min(offset, step))
		if err != nil || next == "" {
			return false, err
		}
		cursor, offset = next, offset-rows
	}
	_, _, err := read(cursor, size)
	return true, err
}

// address returns a path with a query. query has names and values, in turns. Empty values are left
// out.
func address(path string, query ...string) string {
	values := url.Values{}
	for pair := range slices.Chunk(query, 2) {
		if pair[1] != "" {
			values.Set(pair[0], pair[1])
		}
	}
	return path + when(len(values) > 0, "?"+values.Encode())
}

func (s *Server) showKeys(w http.ResponseWriter, r *request) (err error) {
	query := r.URL.Query()
	p := keysPage{Search: strings.TrimSpace(query.Get("q")), State: query.Get("state"), KeyRing: query.Get("ring")}
	link := func(state, after string) string {
		return address(keysPath, "q", p.Search, "ring", p.KeyRing, "state", state, "after", after)
	}
	find := kms.FindOptions{Text: p.Search, Cursor: query.Get("after"), Limit: keysPerPage}
	p.Deleted, p.Filters = link("destroyed", ""), []filter{{"Not deleted", link("", ""), p.State == ""}}
	for _, one := range keyStates {
		if one.value == p.State {
			find.State = &one.state
		}
		p.Filters = append(p.Filters, filter{stateName(one.state), link(one.value, ""), one.value == p.State})
	}
	if find.State == nil && p.State != "" {
		return kms.ErrBadQuery.WithDetail("there is no such key state")
	}
	keys, next, err := s.Service.Find(r.Context(), r.callerIn(p.KeyRing), find)
	if err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "keys", "Keys"); err != nil {
		return err
	}
	for _, k := range keys {
		p.Keys = append(p.Keys, newKeyRow(k, p.overview, s.now()))
	}
	choices := s.hints(r, kms.ActionList)
	p.Scripts, p.KeyRings, p.MoreRings = true, choices.KeyRings, choices.MoreKeyRings
	if p.Headline = "Keys"; p.overview.Keys > 0 {
		p.Headline = theme.Sentence(theme.Words(p.overview.Keys, "key"))
	}
	p.Text = "Root keys wrap and unwrap data, and never leave the crypto units. Programs can read standard keys."
	p.pager = pager{when(len(keys) > 0, theme.Sentence(theme.Words(uint64(len(keys)), "key"))+" on this page"),
		when(find.Cursor != "", link(p.State, "")), when(next != "", link(p.State, next))}
	a := s.hints(r, kms.ActionCreate).Access
	allowsKeys := a.CreateRootKey || a.CreateStandardKey || a.ImportRootKey || a.ImportStandardKey
	p.add("create", when(!allowsKeys, "A policy of the instance allows no new keys."), "ring", p.KeyRing)
	return s.show(w, r, "keys", p)
}

// callerIn returns the caller for a call in one key ring, or in any if ring is "".
func (r *request) callerIn(ring string) kms.Caller {
	caller := r.caller
	caller.KeyRing = ring
	return caller
}

func (s *Server) createKey(w http.ResponseWriter, r *request) (err error) {
	want := kms.NewKey{Name: r.PostForm.Get("name"), Extractable: r.text("type") == "standard"}
	if alias := r.text("alias"); alias != "" {
		want.Aliases = []string{alias}
	}
	if want.Payload, want.Encryption, err = material(r); err != nil {
		return err
	}
	want.Overrides, want.InheritRotation = overrides(r), true
	made, err := s.Service.Create(r.Context(), r.callerIn(r.text("ring")), want)
	clear(made.Payload) // programs get it from the API
	return s.finish(w, r, keysPath+"/"+made.ID, err)
}

// overrides returns the policies that the form gives to a new key, or nil if the key gets those of
// the instance.
func overrides(r *request) *kms.KeyPolicyChanges {
	var own kms.KeyPolicyChanges
	if dual := r.text("dual"); dual != "" {
		own.DualAuthDelete = new(dual == "on")
	}
	if r.text("months") != "" {
		own.Rotation = r.rotation()
	}
	if own == (kms.KeyPolicyChanges{}) {
		return nil
	}
	return &own
}

// hexKey matches a key of 128 bits in hex. That is valid base64 too, and would become another key
// of 192 bits.
var hexKey = regexp.MustCompile(`^[0-9a-fA-F]{32}$`)

// material returns the key material in a form, or nil if the crypto unit is to make it. e is nil
// unless the material is encrypted for the import token.
func material(r *request) (payload []byte, e *kms.Encryption, err error) {
	decode := func(field, what string) []byte {
		data, failed := textfile.Base64([]byte(r.PostForm.Get(field)))
		if failed != nil {
			err = cmp.Or(err, error(kms.ErrInvalidField.WithDetail("%s is not in base64: %v", what, failed)))
		}
		return data
	}
	if r.text("type") != "standard" && hexKey.MatchString(r.text("payload")) {
		return nil, nil, kms.ErrInvalidField.WithDetail("the key material looks like hex, and must be in base64")
	}
	if r.text("payload") != "" {
		payload = decode("payload", "the key material")
	}
	if r.text("nonce")+r.text("iv") != "" {
		e = &kms.Encryption{Algorithm: r.text("algorithm"), EncryptedNonce: decode("nonce", "the encrypted nonce"), IV: decode("iv", "the IV")}
	}
	if err != nil {
		clear(payload)
		return nil, nil, err
	}
	return payload, e, nil
}
