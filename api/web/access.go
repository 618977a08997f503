package web

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/api/web/theme"
	"tumbler/fsm"
	"tumbler/kms"
)

const (
	accessRowsPerPage = 25
	wholeInstance     = "*" // in the field "ring", in place of the name of a key ring
)

// accessPage lists API keys, sign-in rules or sessions. Each page sets only the fields that it
// shows.
type accessPage struct {
	*formPage
	Main   *form // may be nil
	Tabs   []filter
	Search string
	pager

	APIKeys  []apiKeyRow
	Rules    []ruleRow
	Issuers  []fsm.SignInRecord
	Sessions []sessionRow

	list fsm.AccessPage
}

type apiKeyRow struct {
	ID, Name, LastUsed string
	Roles              []roleText
	IsOwn              bool // the caller has signed in with it
	Revoke, Delete     *form
}

type roleText struct {
	Text    string
	Expired bool
}

// newAccessPage returns the page with this path, and reads the part of a list that the address asks
// for. The search looks at what text returns.
func (s *Server) newAccessPage(r *request, path, title string, kind fsm.AccessKind, text func(fsm.AccessItem) string) (p *accessPage, err error) {
	p = &accessPage{Search: strings.TrimSpace(r.URL.Query().Get("q"))}
	cursor := r.URL.Query().Get("cursor")
	offset, _ := strconv.Atoi(r.URL.Query().Get("offset")) // without a number, the list begins with the first
	q := fsm.AccessQuery{Kind: kind}
	if search := strings.ToLower(p.Search); search != "" {
		q.Keep = func(i fsm.AccessItem) bool { return strings.Contains(strings.ToLower(text(i)), search) }
	}
	exists, err := readPage(cursor, offset, accessRowsPerPage, func(cursor string, limit int) (_ int, _ string, err error) {
		q.Cursor, q.Limit = cursor, limit
		p.list, err = s.Service.ListAccess(r.Context(), r.caller, q)
		return len(p.list.Items), p.list.Next, err
	})
	if err != nil {
		return nil, err
	}
	if !exists {
		p.list.Items = nil
	}
	p.pager = pager{
		Found: when(len(p.list.Items) > 0, theme.Count(uint64(len(p.list.Items)))+" on this page"),
		First: when(cursor != "" || offset > 0, address(path, "q", p.Search)),
		Next:  when(p.list.Next != "", address(path, "q", p.Search, "cursor", p.list.Next)),
	}
	if p.formPage, err = s.newFormPage(r, "access", title); err != nil {
		return nil, err
	}
	for _, tab := range [][2]string{{"API keys", apiKeysPath}, {"Sign-in rules", rulesPath}, {"Sessions", sessionsPath}} {
		p.Tabs = append(p.Tabs, filter{tab[0], tab[1], tab[1] == path})
	}
	return p, nil
}

// managesInstance reports whether the caller is a Manager of the instance, and not only of key
// rings.
func (s *Server) managesInstance(r *request) bool {
	return s.missingRole(r, kms.ActionPutIssuer, "") == ""
}

// describe sets the headline and the text of a page that lists count things.
func (p *accessPage) describe(count int, thing, text string) {
	p.Headline = theme.Sentence(words(count, thing))
	p.Text = text + when(!p.s.managesInstance(p.r), " You see only those of your key rings.")
}

func (s *Server) roleTexts(r *request, grants []fsm.Grant) (all []roleText) {
	for _, g := range grants {
		until := when(g.Expires != 0, ", until "+theme.Moment(g.Expires.Time()))
		expired := g.Expires != 0 && !s.now().Before(g.Expires.Time())
		g.Expires = 0
		resource := when(g == fsm.Grant{Role: g.Role}, " of the instance")
		if id := kms.FormatID(g.Key); g.Key != (fsm.ID{}) {
			name := s.Service.KeyNames(r.Context(), r.caller, []string{id})[id]
			resource = when(name != "", " ("+name+")")
		}
		all = append(all, roleText{kms.FormatGrants([]fsm.Grant{g}) + resource + until, expired})
	}
	return all
}

func (s *Server) showAPIKeys(w http.ResponseWriter, r *request) error {
	p, err := s.newAccessPage(r, apiKeysPath, "API keys", fsm.AccessAPIKeys, func(i fsm.AccessItem) string {
		return i.APIKey.Name + " " + kms.FormatID(i.APIKey.ID) + " " + kms.FormatGrants(i.APIKey.Grants)
	})
	if err != nil {
		return err
	}
	p.describe(p.list.Total, "API key", "An API key has roles. Its secret gives them to a program or a person, and a sign-in rule gives them to a workload.")
	p.Main = p.add("create-api-key", "", "role", string(kms.RoleReader))
	for _, item := range p.list.Items {
		k := item.APIKey
		row := apiKeyRow{ID: kms.FormatID(k.ID), Name: k.Name, LastUsed: theme.Ago(item.LastUsed.Time(), s.now()), Roles: s.roleTexts(r, k.Grants)}
		row.IsOwn = row.ID == r.apiKeyID
		fields := []string{"name", k.Name, "api-key", row.ID, "own", when(row.IsOwn, "yes")}
		row.Revoke, row.Delete = p.add("revoke-tokens", "", fields...).about(k.Name), p.add("delete-api-key", "", fields...).about(k.Name)
		p.APIKeys = append(p.APIKeys, row)
	}
	return s.show(w, r, "api-keys", p)
}

// ManagesInstance reports whether the caller can give roles for the whole instance.
func (f *form) ManagesInstance() bool { return f.s.managesInstance(f.r) }

// Roles returns the roles that the form for a new API key offers.
func (f *form) Roles() []kms.Role {
	isForAll, mayPurge := f.ManagesInstance(), f.Needs(kms.ActionPurge) == ""
	return slices.DeleteFunc(kms.Roles(), func(role kms.Role) bool {
		return !isForAll && !role.Allows(kms.ActionList) && !(role == kms.RoleKeyPurge && mayPurge)
	})
}

// readGrant returns the role in the form for a new API key.
func readGrant(r *request) (kms.Grant, error) {
	g := kms.Grant{Role: kms.Role(r.text("role")), Key: r.text("key")}
	switch ring := r.text("ring"); {
	case g.Key != "", ring == wholeInstance:
	case ring == "": // a field that is missing must not give the most
		return g, kms.ErrInvalidField.WithDetail("choose what the role is for")
	default:
		g.KeyRing = ring
	}
	if r.text("until") == "" {
		return g, nil
	}
	var err error
	if g.Expires, err = time.Parse(time.DateOnly, r.text("until")); err != nil {
		return g, kms.ErrInvalidField.WithDetail("the role's end date is not a date such as 2030-12-31")
	}
	return g, nil
}

// secretPage is the only page with the secret of an API key.
type secretPage struct {
	*formPage
	ID, Secret string
	Roles      []roleText
}

func (s *Server) createAPIKey(w http.ResponseWriter, r *request) error {
	page, err := s.newFormPage(r, "access", "New API key") // first, since nobody could get the secret after an error
	if err != nil {
		return err
	}
	grant, err := readGrant(r)
	if err != nil {
		return err
	}
	record, secret, err := s.Service.CreateAPIKey(r.Context(), r.caller, r.text("name"), []kms.Grant{grant})
	if err != nil {
		return err
	}
	page.heading = heading{Path: "API keys", PathURL: apiKeysPath, Headline: "Copy the secret of " + record.Name + " now",
		Text: "Tumbler keeps only a hash of it, and cannot show it again. Workloads that use a sign-in rule do not need it."}
	return s.show(w, r, "api-key-secret", secretPage{page, kms.FormatID(record.ID), secret, s.roleTexts(r, record.Grants)})
}

func (s *Server) deleteAPIKey(w http.ResponseWriter, r *request) error {
	err := r.checkConfirmation("nothing was deleted")
	if err == nil {
		_, _, err = s.Service.DeleteAPIKey(r.Context(), r.caller, r.text("api-key"))
	}
	return s.finish(w, r, apiKeysPath, err)
}

func (s *Server) revokeTokens(w http.ResponseWriter, r *request) error {
	return s.finish(w, r, apiKeysPath, s.Service.RevokeTokens(r.Context(), r.caller, r.text("api-key")))
}

type sessionRow struct {
	Person, APIKey, Address string
	Began, Ends             string
	IsOwn                   bool
	End                     *form
}

func (s *Server) showSessions(w http.ResponseWriter, r *request) error {
	p, err := s.newAccessPage(r, sessionsPath, "Sessions", fsm.AccessSessions, func(i fsm.AccessItem) string {
		return i.Session.Person + " " + i.APIKey.Name + " " + i.Session.Address
	})
	if err != nil {
		return err
	}
	p.describe(len(p.list.Items), "open session", "A session lets a browser use these pages, on any node. The tokens of programs are not listed.")
	if p.First+p.Next+p.Search != "" { // nothing counts those that the page does not show
		p.Headline = "Open sessions"
	}
	for _, item := range p.list.Items {
		one := item.Session
		id := kms.FormatID(one.ID)
		row := sessionRow{Person: one.Person, APIKey: item.APIKey.Name, Address: one.Address, IsOwn: id == kms.TokenID(r.caller.Token),
			Began: theme.Ago(one.At.Time(), s.now()), Ends: theme.Moment(one.Expires.Time())}
		name := cmp.Or(row.Person, row.APIKey)
		row.End = p.add("end-session", "", "name", name, "api-key", kms.FormatID(one.APIKey), "session", id).about(name)
		p.Sessions = append(p.Sessions, row)
	}
	return s.show(w, r, "sessions", p)
}

func (s *Server) endSession(w http.ResponseWriter, r *request) error {
	return s.finish(w, r, sessionsPath, s.Service.RevokeToken(r.Context(), r.caller, r.text("api-key"), r.text("session")))
}
