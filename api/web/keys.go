package web

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/kms"
)

const (
	keysPerPage = 25
	callsShown  = 10
)

// keyStates are the states by which people can filter keys, with their names in addresses.
var keyStates = []struct {
	Value, Name string
	state       kms.State
}{{"active", "Active", kms.Active}, {"deactivated", "Deactivated", kms.Deactivated}, {"destroyed", "Deleted", kms.Destroyed}}

func stateName(state kms.State) string {
	return map[kms.State]string{0: "Pre-active", kms.Active: "Active", 2: "Suspended", kms.Deactivated: "Deactivated", kms.Destroyed: "Deleted"}[state]
}

// keyRow is a key in the list.
type keyRow struct {
	kms.Key
	URL, Type, StateName, Updated string
	CannotRotate                  string // why nobody can rotate the key now; "": people with the role can
}

func newKeyRow(k kms.Key, o client.Overview, now time.Time) keyRow {
	out := keyRow{k, keysPath + "/" + k.ID, "Root key", stateName(k.State), theme.Ago(k.Updated.At.Time(), now), blockedReason("rotate", o)}
	switch {
	case k.Metadata.Extractable:
		out.Type, out.CannotRotate = "Standard key", "Only root keys can be rotated."
	case k.State != kms.Active:
		out.CannotRotate = "Only an active key can be rotated."
	}
	return out
}

type keysPage struct {
	theme.Page
	Side side
	heading
	Search  string
	State   string // one of keyStates; "": all that are not deleted
	Deleted string // URL of the same search among deleted keys
	Filters []filter
	Keys    []keyRow
	Found   string // such as "25 keys on this page"
	First   string // URL of the first page; "": this is it
	Next    string // URL of the next page; "": this is the last one
	Create  keyForm
}

type filter struct {
	Name, URL string
	Pressed   bool
}

// keyForm is a form that changes a key. It is in a dialog, or on a page of its own if it had a mistake.
type keyForm struct {
	theme.Page
	ID       string // random; see request.readForm
	Action   string // URL
	Open     bool   // the dialog is open when the page appears
	Disabled string // why nobody can send the form now; "": people can
	Problem  string
	Advice   string

	Name     string // name of the key
	Pattern  string // regular expression for Name
	Alias    string
	Standard bool
	Imported bool // the form needs key material
}

func newKeyForm(action string) keyForm { return keyForm{ID: audit.CorrelationID(""), Action: action} }

// disabledReason says why the caller cannot do an action now, or returns "". key is the id of the key that the page shows, or "".
func (s *Server) disabledReason(r *request, action kms.Action, key, operation string, o client.Overview) string {
	reason := blockedReason(operation, o)
	if reason == "" && !s.Service.MayDo(r.Context(), r.caller, action, key) {
		return "Your role (" + r.entry.Role + ") does not allow this."
	}
	return reason
}

// blockedReason says why the cluster rejects an operation now, or returns "".
func blockedReason(operation string, o client.Overview) string {
	isBlocked := slices.Contains(o.Service.BlockedOperations, operation)
	switch {
	case isBlocked && o.Rotation != nil && !client.Finished(o.Rotation.State):
		return "This has to wait for the end of the master key rotation."
	case isBlocked:
		return theme.Sentence(o.Service.Reason) + "."
	}
	return ""
}

// clusterFor returns the overview for pages about keys. Callers whose roles are only for some keys do not learn how many others there are.
func (s *Server) clusterFor(r *request) (client.Overview, error) {
	o, err := s.Cluster.Overview(r.Context())
	if !s.Service.MayDo(r.Context(), r.caller, kms.ActionClusterRead, "") {
		o.Keys = 0
	}
	return o, err
}

func (s *Server) showKeys(w http.ResponseWriter, r *request) error {
	query := r.URL.Query()
	search, chosen, cursor := strings.TrimSpace(query.Get("q")), query.Get("state"), query.Get("after")
	address := func(state, after string) string {
		values := url.Values{}
		for name, value := range map[string]string{"q": search, "state": state, "after": after} {
			if value != "" {
				values.Set(name, value)
			}
		}
		if len(values) == 0 {
			return keysPath
		}
		return keysPath + "?" + values.Encode()
	}
	p := keysPage{Page: theme.Page{Title: "Keys", Scripts: true}, Search: search, State: chosen, Filters: []filter{{"All", address("", ""), chosen == ""}}, Create: newKeyForm(keysPath)}
	p.Deleted = address("destroyed", "")
	var state *kms.State
	for _, one := range keyStates {
		if one.Value == chosen {
			state = &one.state
		}
		p.Filters = append(p.Filters, filter{one.Name, address(one.Value, ""), one.Value == chosen})
	}
	if state == nil && chosen != "" {
		return kms.ErrBadQuery.WithDetail("there is no such state of a key")
	}
	keys, next, err := s.Service.Find(r.Context(), r.caller, kms.FindOptions{Text: search, State: state, Cursor: cursor, Limit: keysPerPage})
	if err != nil {
		return err
	}
	overview, err := s.clusterFor(r)
	if err != nil {
		return err
	}
	for _, k := range keys {
		p.Keys = append(p.Keys, newKeyRow(k, overview, s.now()))
	}
	p.Side = newSide("keys", overview)
	if p.Headline = "Keys"; overview.Keys > 0 {
		p.Headline = theme.Sentence(theme.Words(overview.Keys, "key"))
	}
	p.Text = "Root keys wrap and unwrap data, and never leave the crypto units. Programs can read standard keys."
	p.Found = theme.Sentence(theme.Words(uint64(len(keys)), "key")) + " on this page"
	if next != "" {
		p.Next = address(chosen, next)
	}
	if cursor != "" {
		p.First = address(chosen, "")
	}
	p.Create.Disabled = s.disabledReason(r, kms.ActionCreate, "", "create", overview)
	return s.show(w, r, "keys", p)
}

func (s *Server) createKey(w http.ResponseWriter, r *request) error {
	form := newKeyForm(keysPath)
	form.Name, form.Alias, form.Standard = r.PostForm.Get("name"), r.PostForm.Get("alias"), r.PostForm.Get("type") == "standard"
	want := kms.NewKey{Name: form.Name, Extractable: form.Standard}
	if form.Alias != "" {
		want.Aliases = []string{form.Alias}
	}
	form.Imported = strings.TrimSpace(r.PostForm.Get("payload")) != ""
	payload, err := material(r)
	var made kms.Key
	if err == nil {
		want.Payload = payload
		made, err = s.Service.Create(r.Context(), r.caller, want)
		clear(made.Payload) // programs get it from the API
	}
	if err != nil {
		return s.showForm(w, r, "create", "Create a key", form, err)
	}
	return s.redirect(w, r, keysPath+"/"+made.ID)
}

// material returns the key material in a form, or nil if the crypto unit is to make it.
func material(r *request) ([]byte, error) {
	text := strings.Join(strings.Fields(r.PostForm.Get("payload")), "")
	if text == "" {
		return nil, nil
	}
	payload, err := base64.StdEncoding.Strict().DecodeString(text)
	if err != nil {
		return nil, kms.ErrInvalidField.WithDetail("the key material is not in base64")
	}
	return payload, nil
}

// showForm answers a form that failed with the same form and the reason. Sent again, the form changes nothing twice. If the form cannot help, showForm returns
// err.
func (s *Server) showForm(w http.ResponseWriter, r *request, name, title string, form keyForm, err error) error {
	e := s.reject(w, r, err)
	if e.Status == http.StatusUnauthorized || e.Status == http.StatusForbidden || e.Status == http.StatusNotFound {
		return err
	}
	form.Page, form.Problem, form.Advice = theme.Page{Plain: true, Title: title}, theme.Sentence(e.Problem), theme.Sentence(e.Advice)
	if form.ID = r.caller.CorrelationID; e.Code == kms.ErrOutcomeUnknown.Code {
		form.Advice = "Send the form again within five minutes: nothing is done twice"
	}
	s.write(w, e.Status, "form-"+name, form)
	return nil
}

type keyPage struct {
	theme.Page
	Side side
	heading
	Key       keyRow
	Versions  []keyVersion
	Older     int // number of older versions that the page does not show
	ShowCalls bool
	Calls     []keyCall
	Rotate    keyForm
	Delete    keyForm
	Restore   keyForm
	IsDeleted bool
}

// keyCall is a call that used a key.
type keyCall struct{ Action, Name, Outcome, Ago string }

// keyVersion is a version of a key with its number.
type keyVersion struct {
	Number  int
	Current bool
	Created time.Time
}

func (s *Server) showKey(w http.ResponseWriter, r *request) error {
	versions, total, err := s.Service.Versions(r.Context(), r.caller, r.PathValue("key"), 0, 0)
	if err != nil {
		return err
	}
	k, err := s.Service.Metadata(r.Context(), r.caller, r.PathValue("key"))
	if err != nil {
		return err
	}
	overview, err := s.clusterFor(r)
	if err != nil {
		return err
	}
	row := newKeyRow(k, overview, s.now())
	p := keyPage{Page: theme.Page{Title: k.Metadata.Name}, Side: newSide("keys", overview), Key: row, IsDeleted: k.Deletion != nil, Older: total - len(versions),
		Rotate: newKeyForm(row.URL + "/rotate"), Delete: newKeyForm(row.URL + "/delete"), Restore: newKeyForm(row.URL + "/restore")}
	for i, v := range versions { // the newest comes first
		p.Versions = append(p.Versions, keyVersion{total - i, i == 0, v.Created})
	}
	var calls []audit.RecentCall
	if p.ShowCalls = s.Service.MayDo(r.Context(), r.caller, kms.ActionDelete, k.ID); p.ShowCalls { // others need not know who uses the key
		if calls, err = s.Audit.RecentCalls(k.ID, callsShown, string(kms.ActionMetadata), string(kms.ActionVersions)); err != nil {
			s.Logger.Warn("cannot read the last calls from the audit log", "error", err) // the page is useful without them
		}
	}
	for _, c := range calls {
		p.Calls = append(p.Calls, keyCall{theme.Sentence(strings.TrimPrefix(c.Action, "keys.")), c.Name, string(c.Outcome), theme.Ago(c.Time, s.now())})
	}
	open := r.URL.Query().Get("open")
	p.Rotate.Open, p.Rotate.Imported, p.Rotate.Name = open == "rotate", k.Imported, k.Metadata.Name
	p.Delete.Open, p.Delete.Name, p.Delete.Pattern = open == "delete", k.Metadata.Name, regexp.QuoteMeta(k.Metadata.Name)
	p.Delete.Disabled = s.disabledReason(r, kms.ActionDelete, k.ID, "delete", overview)
	p.Restore.Disabled = s.disabledReason(r, kms.ActionRestore, k.ID, "restore", overview)
	p.Rotate.Disabled = cmp.Or(row.CannotRotate, s.disabledReason(r, kms.ActionRotate, k.ID, "rotate", overview))
	p.Path, p.PathURL = "Keys", keysPath
	p.Headline = k.Metadata.Name
	switch {
	case p.IsDeleted && s.now().After(k.Deletion.RestoreUntil):
		p.Headline += " was deleted"
		p.Text = "Applications cannot use it, and it can no longer be restored."
		p.Restore.Disabled = "The time for that is over."
	case p.IsDeleted:
		p.Headline += " was deleted"
		p.Text = fmt.Sprintf("Applications cannot use it. You can restore it until %s.", theme.Moment(k.Deletion.RestoreUntil))
		if wait := k.Deletion.RestoreFrom.Sub(s.now()); wait > 0 && !s.now().Before(k.Deletion.At) { // a wrong clock can date a deletion in the future
			p.Restore.Disabled = cmp.Or(p.Restore.Disabled, "You can restore the key in "+theme.Estimate(wait)+".")
			w.Header().Set("Refresh", fmt.Sprint(int(wait.Seconds())+1))
		}
	case k.State == kms.Active:
		p.Headline += " is active"
		p.Text = "Applications name it by its ID or an alias."
	default:
		p.Headline += " is " + strings.ToLower(row.StateName)
		if !k.Metadata.Extractable {
			p.Text = "Applications can still unwrap what it has wrapped."
		}
	}
	return s.show(w, r, "key", p)
}

func (s *Server) rotateKey(w http.ResponseWriter, r *request) error {
	payload, err := material(r)
	if err == nil {
		err = s.Service.Rotate(r.Context(), r.caller, r.PathValue("key"), payload, nil)
	}
	if err != nil {
		form := newKeyForm(r.URL.Path)
		form.Imported, form.Name = r.PostForm.Has("payload"), r.PostForm.Get("name")
		return s.showForm(w, r, "rotate", "Rotate a key", form, err)
	}
	return s.redirect(w, r, keysPath+"/"+r.PathValue("key"))
}

func (s *Server) deleteKey(w http.ResponseWriter, r *request) error {
	form := newKeyForm(r.URL.Path)
	form.Name = r.PostForm.Get("name")
	form.Pattern = regexp.QuoteMeta(form.Name)
	var err error
	if form.Name == "" || r.PostForm.Get("confirm") != form.Name {
		err = kms.ErrInvalidField.WithDetail("this is not the name of the key: nothing was deleted")
	} else {
		_, err = s.Service.Delete(r.Context(), r.caller, r.PathValue("key"), false)
	}
	if err != nil {
		return s.showForm(w, r, "delete", "Delete a key", form, err)
	}
	return s.redirect(w, r, keysPath+"/"+r.PathValue("key"))
}

func (s *Server) restoreKey(w http.ResponseWriter, r *request) error {
	if _, err := s.Service.Restore(r.Context(), r.caller, r.PathValue("key")); err != nil {
		return err
	}
	return s.redirect(w, r, keysPath+"/"+r.PathValue("key"))
}
