package web

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// vaultPage is a page about vaults, or about something in one. Each page sets only the fields that
// it shows.
type vaultPage struct {
	*formPage
	Main    *form    // the main action; may be nil
	Menu    string   // the button that opens Actions
	Actions []*form  // in the menu
	Tabs    []filter // the pages of the vault

	Vaults    []*orchestrator.Vault
	Keystores []*orchestrator.Keystore
	Templates []*orchestrator.Template
	Keys      []*orchestrator.Key
	Approvals []approval

	Vault    *orchestrator.Vault
	Keystore *orchestrator.Keystore
	Template *orchestrator.Template
	Key      *orchestrator.Key
	Versions []managedVersion

	Search    string
	OutOfSync bool // the list has only keys that are out of sync
	Filters   []filter
	pager
}

// approval is a change that waits for a second user.
type approval struct {
	*orchestrator.Approval
	What            string
	Approve, Reject *form
}

// Link returns the URL of the page of a record. section is vaults, keystores, templates or
// managed-keys.
func (*vaultPage) Link(section string, id fsm.ID) string { return recordURL(section, id) }

func recordURL(section string, id fsm.ID) string { return homePath + section + "/" + kms.FormatID(id) }

// Count returns a number with commas.
func (*vaultPage) Count(n int) string { return theme.Count(uint64(n)) }

// ID returns an id as text.
func (*vaultPage) ID(id fsm.ID) string { return kms.FormatID(id) }

// List joins names as in a sentence.
func (*vaultPage) List(names []string) string { return theme.List(names) }

var keystoreTypes = map[keystore.Type]string{keystore.TypeKMS: "KMS", keystore.TypeAWS: "AWS KMS", keystore.TypePKCS11: "PKCS #11 token"}

// Type returns the name of a type of keystores.
func (*vaultPage) Type(t keystore.Type) string { return keystoreTypes[t] }

func words(n int, thing string) string { return theme.Words(uint64(n), thing) }

// byNumber returns one if n is 1, and otherwise many.
func byNumber(n int, one, many string) string { return cmp.Or(when(n == 1, one), many) }

// newVaultPage returns a page about the record e of a vault. The page links back to the vault: tab
// is the end of that link's path, and selects the tab that lists the record.
func (s *Server) newVaultPage(r *request, e *orchestrator.Entry, tab string) (_ *vaultPage, err error) {
	p := &vaultPage{Menu: "Actions"}
	if p.formPage, err = s.newFormPage(r, "vaults", e.Name); err != nil {
		return nil, err
	}
	p.Path, p.PathURL = e.VaultName, recordURL("vaults", e.Vault)+tab
	return p, nil
}

// newVaultTab returns one of the pages of the vault that the address names.
func (s *Server) newVaultTab(r *request, tab string) (*vaultPage, error) {
	v, err := s.Orchestrator.Vault(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return nil, err
	}
	p, err := s.newVaultPage(r, &v.Entry, "")
	if err != nil {
		return nil, err
	}
	p.Vault, p.Path, p.PathURL = v, "Vaults", vaultsPath
	for _, one := range []struct {
		name, path string
		count      int
	}{{"Keys", "", v.Keys}, {"Keystores", "/keystores", v.Keystores}, {"Templates", "/templates", v.Templates}, {"Approvals", "/approvals", v.Approvals}, {"Settings", "/settings", 0}} {
		p.Tabs = append(p.Tabs, filter{one.name + when(one.count > 0, " · "+p.Count(one.count)), recordURL("vaults", v.ID) + one.path, one.path == tab})
	}
	return p, nil
}

// addFor adds a form that changes a record, or that creates something in a vault. The form has the
// edition of the record that the page shows.
func (p *vaultPage) addFor(e *orchestrator.Entry, name, obstacle string, fields ...string) *form {
	f := p.add(name, obstacle, append([]string{"name", e.Name, "description", e.Description, "etag", e.ETag(), "vault", kms.FormatID(e.Vault)}, fields...)...)
	f.Action = strings.Replace(f.Action, "{id}", kms.FormatID(e.ID), 1)
	f.hidden += " etag vault"
	f.Disabled = cmp.Or(p.missingVaultRole(p.s.formRoutes[name].Action, e.Vault), obstacle)
	return f
}

// addNew adds a form that creates something in the vault of the page. The vault has count of these
// things, and can have limit.
func (p *vaultPage) addNew(name string, count, limit int, obstacle string, fields ...string) *form {
	obstacle = cmp.Or(when(count >= limit, fmt.Sprintf("A vault can have %s. Delete one first.", p.Count(limit))), obstacle)
	return p.addFor(&p.Vault.Entry, name, obstacle, append([]string{"name", "", "description", ""}, fields...)...)
}

// missingVaultRole says which role the caller lacks for an action in a vault, or returns "".
func (p *vaultPage) missingVaultRole(action kms.Action, vault fsm.ID) string {
	return when(!p.s.Orchestrator.MayDo(p.r.Context(), p.r.caller, action, vault), roleFor(action))
}

// Wanted returns the name of the form in the menu that the address asks for, or "".
func (p *vaultPage) Wanted() string { return wanted(p.Actions) }

func (s *Server) showVaults(w http.ResponseWriter, r *request) (err error) {
	p := &vaultPage{}
	if p.Vaults, err = s.Orchestrator.Vaults(r.Context(), r.caller); err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "vaults", "Vaults"); err != nil {
		return err
	}
	p.Headline = theme.Sentence(words(len(p.Vaults), "vault"))
	p.Text = "A vault keeps its keys in sync across many keystores." + when(p.Side.OnlyKeys, " You see only those for which you have a role.")
	p.Main = p.add("create-vault", when(len(p.Vaults) >= orchestrator.MaxVaults, "The instance has reached its vault limit. Delete one first."))
	return s.show(w, r, "vaults", p)
}

// showVault shows one page of the matrix of keys and keystores. The headline is about all keys.
func (s *Server) showVault(w http.ResponseWriter, r *request) error {
	wrong, err := s.Orchestrator.KeyPage(r.Context(), r.caller, managedQuery{Filters: []managedFilter{onlyOutOfSync}, Limit: 1}, r.PathValue("id"))
	if err != nil {
		return err
	}
	templates, err := s.Orchestrator.Templates(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultTab(r, "")
	if err != nil {
		return err
	}
	v := p.Vault
	p.describeVault(wrong)
	if err := p.chooseKeys(wrong.Total); err != nil {
		return err
	}
	var names []string
	for _, t := range templates {
		if !t.Archived {
			names = append(names, t.Name)
		}
	}
	create := p.addNew("create-managed", v.Keys, orchestrator.MaxKeys,
		cmp.Or(when(v.Keystores == 0, "Add a keystore first."), when(len(names) == 0, "Add a template first.")))
	create.choices = names
	sync := p.addFor(&v.Entry, "sync-vault", cmp.Or(when(v.Keys == 0, "The vault has no keys."), when(v.SyncAsked != 0, "A sync of all keys is running.")))
	if p.Main, p.Actions = create, []*form{sync}; wrong.Total > 0 {
		p.Main, p.Actions = sync, []*form{create}
	}
	return s.show(w, r, "vault", p)
}

func (s *Server) showKeystores(w http.ResponseWriter, r *request) error {
	stores, err := s.Orchestrator.Keystores(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultTab(r, "/keystores")
	if err != nil {
		return err
	}
	p.Keystores, p.Menu = stores, "Add keystore"
	p.Headline, p.Text = p.Vault.Name+" has "+words(len(stores), "keystore"), "A keystore is a place where applications use the keys. Open one to see whether it answers."
	rings := s.hints(r, kms.ActionImport).KeyRings
	for _, name := range []string{"add-internal", "add-kms", "add-aws", "add-pkcs11"} {
		obstacle := when(name == "add-internal" && len(rings) == 0, "This also needs the role Writer for a key ring.")
		p.Actions = append(p.Actions, p.addNew(name, len(stores), orchestrator.MaxKeystores, obstacle, "groups", orchestrator.DefaultGroup))
	}
	p.Actions[0].choices = rings
	return s.show(w, r, "keystores", p)
}

// showKeystore asks the keystore whether it works.
func (s *Server) showKeystore(w http.ResponseWriter, r *request) error {
	k, err := s.Orchestrator.Keystore(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	health, message, err := s.Orchestrator.KeystoreHealth(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultPage(r, &k.Entry, "/keystores")
	if err != nil {
		return err
	}
	p.Keystore = k
	p.Headline = k.Name + map[orchestrator.Health]string{
		orchestrator.Healthy: " works", orchestrator.NotResponding: " does not answer", orchestrator.ConfigurationError: " has settings that do not work"}[health]
	p.Text = cmp.Or(when(message != "", sentence(message)+" Changes to its keys wait until it works."), "It has just answered this node.")
	if k.Closing != "" {
		p.Headline, p.Text = k.Name+" is being deleted", fmt.Sprintf("It is gone once the mode %s has been applied to each of its keys. %s", k.Closing, p.Text)
	}
	edit := p.addFor(&k.Entry, "edit-keystore", "", "groups", strings.Join(k.Groups, "\n"))
	renew := p.addFor(&k.Entry, "renew", when(k.Connection.IsInternal(), "This cluster needs no credentials."), "type", string(k.Connection.Type))
	if p.Main, p.Actions = renew, []*form{edit}; k.Connection.IsInternal() {
		p.Main, p.Actions = edit, []*form{renew}
	}
	p.Actions = append(p.Actions, p.addFor(&k.Entry, "delete-keystore", ""))
	return s.show(w, r, "keystore", p)
}

func (s *Server) showTemplates(w http.ResponseWriter, r *request) error {
	all, err := s.Orchestrator.Templates(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultTab(r, "/templates")
	if err != nil {
		return err
	}
	p.Templates = all
	p.Headline, p.Text = p.Vault.Name+" has "+words(len(all), "template"), "A template defines the properties of new keys, and which keystores they go to."
	p.Main = p.addNew("add-template", len(all), orchestrator.MaxTemplates, "", templateValues(&orchestrator.Template{
		Bits: 256, State: orchestrator.Active, Targets: []orchestrator.Target{{Type: keystore.TypeKMS, Group: orchestrator.DefaultGroup}}})...)
	return s.show(w, r, "templates", p)
}

func (s *Server) showTemplate(w http.ResponseWriter, r *request) error {
	t, err := s.Orchestrator.Template(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultPage(r, &t.Entry, "/templates")
	if err != nil {
		return err
	}
	p.Template = t
	p.Headline, p.Text = t.Name+" is the template of "+words(t.Keys, "key"), "A change reaches a key when somebody updates the key from its template."
	archive := "archive"
	if t.Archived {
		p.Headline, p.Text, archive = t.Name+" is archived", "It makes no new keys. The keys that it has made still work.", "unarchive"
	}
	p.Main = p.addFor(&t.Entry, "edit-template", "", templateValues(t)...)
	p.Actions = []*form{p.addFor(&t.Entry, archive, ""), p.addFor(&t.Entry, "delete-template", when(t.Keys > 0, "Destroy and delete its keys first."))}
	return s.show(w, r, "template", p)
}

func (s *Server) showVaultSettings(w http.ResponseWriter, r *request) error {
	p, err := s.newVaultTab(r, "/settings")
	if err != nil {
		return err
	}
	v := p.Vault
	p.Headline, p.Text = v.Name+" has no dual control", "One user with the right role can make a change."
	if v.DualControl {
		p.Headline, p.Text = v.Name+" has dual control", "Every change except a sync waits until a second user approves it."
	}
	p.Main = p.addFor(&v.Entry, "edit-vault", "", "enabled", when(v.DualControl, "on"))
	p.Actions = []*form{p.addFor(&v.Entry, "delete-vault", when(v.Keys+v.Templates+v.Keystores > 0, "Delete its keys, templates and keystores first."))}
	return s.show(w, r, "vault-settings", p)
}

func (s *Server) showApprovals(w http.ResponseWriter, r *request) error {
	all, err := s.Orchestrator.Approvals(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultTab(r, "/approvals")
	if err != nil {
		return err
	}
	p.Headline = fmt.Sprintf("%s in %s %s for approval", theme.Sentence(words(len(all), "change")), p.Vault.Name, byNumber(len(all), "waits", "wait"))
	p.Text = cmp.Or(when(len(all) > 0, "Nothing is changed until a second user approves it. That user needs the role for the change too."),
		when(p.Vault.DualControl, "Every change except a sync will wait here for a second user."), "The vault has no dual control, so changes are made at once.")
	slices.SortStableFunc(all, func(a, b *orchestrator.Approval) int { return cmp.Compare(b.Created.At, a.Created.At) })
	pages := s.pages()
	for _, a := range all {
		action := a.Request.Action
		what := string(action) // no form does it
		if i := slices.IndexFunc(pages, func(one page) bool { return one.Action == action && one.form != "" }); i >= 0 {
			what = formKinds[pages[i].form].Submit
		}
		role, summary := p.missingVaultRole(action, a.Vault), what+": "+a.Summary
		approve := p.addFor(&a.Entry, "approve", cmp.Or(role, when(a.IsByCaller, "You requested this, so another user must approve it.")), "summary", summary)
		reject := p.addFor(&a.Entry, "reject", role, "summary", summary)
		if approve.Disabled, reject.Disabled = cmp.Or(role, approve.Disabled), role; action == kms.ActionDeleteVault {
			approve.Values.Del("vault") // no page of the vault can follow
		}
		p.Approvals = append(p.Approvals, approval{a, what, approve.about(summary), reject.about(summary)})
	}
	return s.show(w, r, "approvals", p)
}
