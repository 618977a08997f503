package web

import (
	"cmp"
	"errors"
	"fmt"
	"html/template"
	"maps"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// formKind has the words of a form. The template with the name of the form and the prefix "fields-"
// has its text and its fields. Server.pages says where it is sent, and which role it needs.
type formKind struct {
	Button  string // the button on the page. If it ends with "…", it opens a dialog; otherwise it sends the form
	title   string // $x is the value of the field x
	Submit  string // the button that sends the form
	Harmful bool   // the button that sends the form is red
	hidden  string // names of the fields that say what the form is about, with spaces between them
	blocker string // the operation without which the cluster rejects the form: see client.ServiceStatus
}

var formKinds = map[string]formKind{
	"create":                 {"Create key…", "Create a key", "Create key", false, "", "create"},
	"rotate":                 {"Rotate key…", "Rotate $name?", "Rotate key", false, "name imported", "rotate"},
	"disable":                {"Disable…", "Disable $name?", "Disable key", true, "name", ""},
	"enable":                 {"Enable key", "Enable $name?", "Enable key", false, "name", ""},
	"min-version":            {"Set minimum version…", "Minimum version of $name", "Set minimum version", true, "name current", ""},
	"move":                   {"Move to key ring…", "Move $name to another key ring", "Move key", false, "name from", ""},
	"set-for-deletion":       {"Set for deletion…", "Set $name for deletion?", "Set for deletion", true, "name", ""},
	"unset-for-deletion":     {"Unset for deletion", "Unset $name for deletion?", "Unset for deletion", false, "name", ""},
	"delete":                 {"Delete…", "Delete $name?", "Delete key", true, "name resources", "delete"},
	"restore":                {"Restore key", "Restore $name?", "Restore key", false, "name", "restore"},
	"add-alias":              {"Add alias…", "Add an alias to $name", "Add alias", false, "name", ""},
	"remove-alias":           {"Remove…", "Remove the alias $alias?", "Remove alias", true, "alias", ""},
	"key-rotation":           {"Change…", "Rotation policy of $name", "Save policy", false, "name", ""},
	"key-dual-authorization": {"Switch on…", "Switch on dual authorization for $name?", "Switch on permanently", true, "name", ""},
	"register":               {"Register resource…", "Register a resource with $name", "Register resource", false, "name", ""},
	"unregister":             {"Remove…", "Remove this registration?", "Remove registration", true, "resource", ""},
	"sync":                   {"Sync resources…", "Sync the resources of $name?", "Sync resources", false, "name", ""},

	"create-ring": {"Create key ring…", "Create a key ring", "Create key ring", false, "", ""},
	"ring-limits": {"Set limits…", "Limits of the key ring $ring", "Save limits", false, "ring", ""},
	"delete-ring": {"Delete…", "Delete the key ring $ring?", "Delete key ring", true, "ring", ""},

	"rotation":           {"Change…", "Rotation of new keys", "Save policy", false, "", ""},
	"dual-authorization": {"Change…", "Dual authorization of new keys", "Save policy", false, "", ""},
	"key-access":         {"Change…", "Key create and import access", "Save policy", false, "", ""},
	"allowed-network":    {"Change…", "Allowed network", "Save policy", false, "", ""},
	"allowed-ip":         {"Change…", "Allowed IP addresses", "Save policy", false, "", ""},
	"metrics":            {"Change…", "Metrics", "Save policy", false, "", ""},
	"create-token":       {"Create import token…", "Create an import token", "Create import token", false, "", "create"},
	"retrieve-token":     {"Retrieve…", "Retrieve the import token?", "Retrieve import token", false, "", ""},

	"create-api-key": {"Create API key…", "Create an API key", "Create API key", false, "", ""},
	"delete-api-key": {"Delete…", "Delete the API key $name?", "Delete API key", true, "name api-key own", ""},
	"revoke-tokens":  {"Revoke tokens…", "Revoke the tokens of $name?", "Revoke tokens", true, "name api-key own", ""},
	"create-rule":    {"Create rule…", "Create a sign-in rule", "Create rule", false, "", ""},
	"delete-rule":    {"Delete…", "Delete the rule $name?", "Delete rule", true, "name", ""},
	"end-session":    {"End…", "End this session of $name?", "End session", true, "name api-key session", ""},

	"create-adapter": {"Create adapter…", "Create a KMIP adapter", "Create adapter", false, "", ""},
	"delete-adapter": {"Delete adapter…", "Delete the adapter $name?", "Delete adapter", true, "name objects", ""},
	"add-client":     {"Add certificate…", "Add the certificate of a client", "Add certificate", false, "", ""},
	"delete-client":  {"Delete…", "Delete the certificate $name?", "Delete certificate", true, "name", ""},
	"delete-object":  {"Delete…", "Delete this object?", "Delete object", true, "name object label state active", ""},
	"restore-object": {"Restore…", "Restore this object?", "Restore object", false, "object label state compromised", ""},

	// The next forms, except the first, also have the hidden fields etag and vault: see
	// vaultPage.addFor.
	"create-vault": {"Create vault…", "Create a vault", "Create vault", false, "", "create"},
	"edit-vault":   {"Change settings…", "Settings of the vault", "Change vault", false, "", ""},
	"delete-vault": {"Delete vault…", "Delete the vault $name?", "Delete vault", true, "name", ""},
	"sync-vault":   {"Sync all…", "Sync all keys in $name?", "Sync all", false, "name", ""},
	"approve":      {"Approve…", "Approve this change?", "Approve", false, "summary", ""},
	"reject":       {"Reject…", "Reject this change?", "Reject", true, "summary", ""},

	"add-internal":    {"This cluster…", "Add this cluster as a keystore", "Add keystore", false, "", ""},
	"add-kms":         {"Another KMS…", "Add another KMS", "Add keystore", false, "", ""},
	"add-aws":         {"AWS KMS…", "Add AWS KMS", "Add keystore", false, "", ""},
	"add-pkcs11":      {"PKCS #11 token…", "Add a PKCS #11 token", "Add keystore", false, "", ""},
	"edit-keystore":   {"Edit keystore…", "Edit the keystore", "Change keystore", false, "", ""},
	"renew":           {"Renew credentials…", "Renew the credentials of $name", "Renew credentials", false, "name type", ""},
	"delete-keystore": {"Delete…", "Delete the keystore $name?", "Delete keystore", true, "name", ""},

	"add-template":    {"Add template…", "Add a template", "Add template", false, "", ""},
	"edit-template":   {"Edit template…", "Edit the template", "Change template", false, "", ""},
	"archive":         {"Archive", "Archive $name?", "Archive template", false, "name", ""},
	"unarchive":       {"Unarchive", "Unarchive $name?", "Unarchive template", false, "name", ""},
	"delete-template": {"Delete…", "Delete the template $name?", "Delete template", true, "name", ""},

	"create-managed": {"Create key…", "Create a managed key", "Create key", false, "", ""},
	"sync-managed":   {"Sync key", "Sync $name?", "Sync key", false, "name", ""},
	"rotate-managed": {"Rotate key…", "Rotate $name?", "Rotate key", false, "name", ""},
	"activate":       {"Activate key…", "Activate $name?", "Activate key", false, "name", ""},
	"deactivate":     {"Deactivate…", "Deactivate $name?", "Deactivate key", true, "name", ""},
	"align":          {"Update from template…", "Update $name from its template?", "Update from template", false, "name", ""},
	"destroy":        {"Destroy…", "Destroy $name?", "Destroy key", true, "name", ""},
	"delete-managed": {"Delete…", "Delete $name?", "Delete key", true, "name", ""},
}

// form is a form that changes something. It is in a dialog, or on a page of its own if it was
// rejected.
type form struct {
	formKind
	Values   url.Values // what the fields have
	Name     string     // key of formKinds
	Dialog   string     // id of the dialog
	ID       string     // random; see request.readForm
	Action   string     // URL
	Open     bool       // the dialog is open when the page appears
	Disabled string     // why the caller cannot send the form now; "": the caller can
	Subject  string     // tells the button apart from others with the same text; may be ""
	Class    string     // of the button on the page

	Code            kms.Code // why the form was rejected; "": it was not
	Problem, Advice string

	s       *Server
	r       *request
	choices []string            // see Choices
	options map[string][]string // see Options
}

// Get returns the value of a field.
func (f *form) Get(name string) string { return f.Values.Get(name) }

// Lines returns the value of a text area. Browsers send its line ends as \r\n, and theme.Execute
// would escape the \r.
func (f *form) Lines(name string) string { return strings.ReplaceAll(f.Get(name), "\r", "") }

// Title returns the headline of the form.
func (f *form) Title() string { return os.Expand(f.title, f.Get) }

// HasDialog reports whether the button on the page opens a dialog.
func (f *form) HasDialog() bool { return strings.HasSuffix(f.Button, "…") }

// Hidden returns the names of the hidden fields.
func (f *form) Hidden() []string { return strings.Fields(f.hidden) }

// Noun returns what the form is about, for the field that confirms it.
func (f *form) Noun() string { return nounOf(f.Action) }

// nounOf returns what the form with this URL is about.
func nounOf(path string) string {
	return cmp.Or(when(strings.HasPrefix(path, homePath+"keystores/"), "keystore"), when(strings.HasPrefix(path, apiKeysPath), "API key"),
		when(strings.HasSuffix(path, "/certificates/delete"), "certificate"), when(strings.HasPrefix(path, kmipPath), "adapter"), "key")
}

// Pattern returns a regular expression for the name of the key.
func (f *form) Pattern() string { return regexp.QuoteMeta(f.Get("name")) }

// Hints returns the choices that the caller has in this form.
func (f *form) Hints() kms.Hints { return f.s.hints(f.r, f.s.formRoutes[f.Name].Action) }

// Needs returns the role that the caller lacks for an action that is not for one key, as a
// sentence, or "".
func (f *form) Needs(action kms.Action) string { return f.s.missingRole(f.r, action, "") }

// Intervals returns the words for each interval of a rotation policy, by the number of months.
func (*form) Intervals() (all []string) {
	for months := range kms.MaxRotationMonths + 1 {
		all = append(all, interval(months))
	}
	return all
}

func interval(months int) string {
	switch months {
	case 0:
		return "Never"
	case 1:
		return "Every month"
	}
	return fmt.Sprintf("Every %d months", months)
}

// Fields returns the text and the fields of the form.
func (f *form) Fields() (template.HTML, error) {
	var html strings.Builder
	err := f.s.templates.ExecuteTemplate(&html, "fields-"+f.Name, f)
	return template.HTML(html.String()), err
}

// As returns the form with another class for its button.
func (f form) As(class string) *form {
	f.Class = class
	return &f
}

// about sets the text that tells the button of a form apart from others.
func (f *form) about(subject string) *form {
	f.Subject = subject
	return f
}

// formPage is a page with a side bar, and with forms.
type formPage struct {
	theme.Page
	Side side
	heading
	Forms []*form

	s        *Server
	r        *request
	overview client.Overview
	key      kms.Key // the key that all forms are for; zero: none
}

// newFormPage returns a page in a section of the side bar. Callers whose roles are only for some
// keys do not learn how many others there are.
func (s *Server) newFormPage(r *request, section, title string) (*formPage, error) {
	o, err := s.Cluster.Overview(r.Context())
	seesCluster := s.missingRole(r, kms.ActionClusterRead, "") == ""
	if !seesCluster {
		o.Keys, o.Cluster.Blobs.EP11 = 0, 0
	}
	p := &formPage{Page: theme.Page{Title: title}, Side: newSide(section, o), s: s, r: r, overview: o}
	p.Side.OnlyKeys, p.Side.Viewer = !seesCluster, s.viewerOf(r)
	p.Side.NoKeys, p.Side.NoVaults = s.missingRole(r, kms.ActionList, "") != "", s.missingRole(r, kms.ActionListVaults, "") != ""
	p.Side.NoTokens, p.Side.NoKMIP = s.missingRole(r, kms.ActionListTokens, "") != "", s.missingRole(r, kms.ActionReadKMIP, "") != ""
	return p, err
}

// add adds a form to the page. obstacle says why nobody can send it now, or is "". fields are names
// and values, in turns.
func (p *formPage) add(name, obstacle string, fields ...string) *form {
	route := p.s.formRoutes[name]
	f := &form{formKind: formKinds[name], Values: url.Values{}, Name: name, Dialog: name, ID: audit.CorrelationID(""),
		Action: strings.Replace(route.Path, "{key}", p.key.ID, 1), s: p.s, r: p.r}
	if p.Form(name) != nil {
		f.Dialog = fmt.Sprint(name, "-", len(p.Forms))
	}
	f.Values.Set("name", p.key.Metadata.Name)
	for pair := range slices.Chunk(fields, 2) {
		f.Values.Set(pair[0], pair[1])
	}
	f.Open = p.r.URL.Query().Get("open") == f.Dialog
	f.Disabled = cmp.Or(p.s.missingRole(p.r, route.Action, p.key.ID), obstacle, blockedReason(f.blocker, p.overview))
	p.Forms = append(p.Forms, f)
	return f
}

// Form returns the first form with this name, or nil.
func (p *formPage) Form(name string) *form {
	if i := slices.IndexFunc(p.Forms, func(f *form) bool { return f.Name == name }); i >= 0 {
		return p.Forms[i]
	}
	return nil
}

// Why returns the reasons why forms with these names are disabled, each once, after the buttons for
// which it holds.
func (p *formPage) Why(names ...string) (lines []string) {
	buttons := map[string][]string{}
	for _, name := range names {
		if f := p.Form(name); f != nil && f.Disabled != "" {
			buttons[f.Disabled] = append(buttons[f.Disabled], strings.TrimSuffix(f.Button, "…"))
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(buttons)) {
		lines = append(lines, strings.Join(buttons[reason], ", ")+": "+reason)
	}
	return lines
}

// missingRole says which role the caller lacks for an action, or returns "". key is the id of the
// key that the action is for, or "".
func (s *Server) missingRole(r *request, action kms.Action, key string) string {
	return when(!s.Service.MayDo(r.Context(), r.caller, action, key), roleFor(action))
}

// roleFor says which role an action needs.
func roleFor(action kms.Action) string {
	var lowest kms.Role
	for _, role := range kms.Roles() { // the highest comes first
		if role.Allows(action) {
			lowest = role
		}
	}
	resource := map[kms.Scope]string{kms.ScopeInstance: "the instance", kms.ScopeKeyRing: "a key ring", kms.ScopeVault: "this vault"}[action.Scope()]
	return fmt.Sprintf("This needs the role %s for %s.", lowest, cmp.Or(resource, "this key"))
}

func (s *Server) hints(r *request, action kms.Action) kms.Hints {
	return s.Service.Hints(r.Context(), r.caller, action)
}

// blockedReason says why the cluster rejects an operation now, or returns "".
func blockedReason(operation string, o client.Overview) string {
	isBlocked := slices.Contains(o.Service.BlockedOperations, operation)
	switch {
	case isBlocked && o.Rotation != nil && !client.Finished(o.Rotation.State) && !o.Sites.RefusesChanges():
		return "This has to wait for the end of the master key rotation."
	case isBlocked:
		return theme.Sentence(o.Service.Reason) + "."
	}
	return ""
}

// when returns text if the condition is true, and otherwise "".
func when(condition bool, text string) string {
	if condition {
		return text
	}
	return ""
}

// text returns the value of a field without spaces around it.
func (r *request) text(name string) string { return strings.TrimSpace(r.PostForm.Get(name)) }

// isChecked reports whether a checkbox is checked.
func (r *request) isChecked(name string) bool { return r.PostForm.Get(name) != "" }

// number returns the number in a field, or -1, which package kms accepts nowhere.
func (r *request) number(name string) int {
	n, err := strconv.ParseInt(r.text(name), 10, 16)
	if err != nil {
		return -1
	}
	return int(n)
}

// finish answers a form with the next page, unless err is not nil.
func (s *Server) finish(w http.ResponseWriter, r *request, next string, err error) error {
	if err != nil {
		return err
	}
	return s.redirect(w, r, next)
}

// rejectedFormPage has a form that was rejected.
type rejectedFormPage struct {
	theme.Page
	Form *form
	Back string // URL of the page that has the form
}

// failForm answers a form that failed with the same form and the reason. Sent again, the form
// changes nothing twice. If the form cannot help, failForm calls fail.
func (s *Server) failForm(w http.ResponseWriter, r *request, name string, err error) {
	hopeless := []error{kms.ErrUnauthorized, kms.ErrTokenExpired, kms.ErrNetworkNotAllowed, orchestrator.ErrNotFound, kmip.ErrNotFound}
	route, key := s.formRoutes[name], r.PathValue("key")
	if name != "create-api-key" && name != "create-adapter" { // there the caller has typed the key
		hopeless = append(hopeless, kms.ErrKeyNotFound)
	}
	if slices.ContainsFunc(hopeless, func(e error) bool { return errors.Is(err, e) }) || errors.Is(err, kms.ErrForbidden) && s.missingRole(r, route.Action, key) != "" {
		s.fail(w, r, err)
		return
	}
	e := s.reject(w, r, err)
	f := &form{formKind: formKinds[name], Values: maps.Clone(r.PostForm), Name: name, ID: r.caller.CorrelationID, Action: r.URL.EscapedPath(),
		Code: e.Code, Problem: theme.Sentence(e.Problem), Advice: theme.Sentence(e.Advice), s: s, r: r}
	f.Values.Set("payload", when(r.text("payload") != "", "given")) // no page may have key material
	f.Values.Del("secret")                                          // nor credentials
	f.Values.Del("access-key")
	if e.Code == kms.ErrOutcomeUnknown.Code {
		f.Advice = "Send the form again within five minutes: nothing is done twice"
	}
	id := r.PathValue("id")
	back := homePath + r.section() + when(key+id != "", "/"+url.PathEscape(key+id))
	if id != "" {
		f.hidden += " etag vault"
	}
	if r.section() == "approvals" {
		back = r.listURL()
	}
	if e.Code == orchestrator.ErrETagMismatch.Code { // the usual words are for programs
		f.Problem, f.Advice = "Someone else changed this in the meantime, so nothing was done", cmp.Or(when(name == "approve", "Reject the change, and ask for it again"), "Go back to see its current state")
	}
	s.write(w, e.Status, "rejected-form", rejectedFormPage{theme.Page{Plain: true, Title: f.Title()}, f, back})
}
