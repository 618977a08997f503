package web

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/kms"
)

const callsShown = 10

// keyPage is the page of one key.
type keyPage struct {
	*formPage
	Key           keyRow
	Main          *form   // the main action
	Actions       []*form // in the menu
	ReloadAfter   int     // seconds after which the main action becomes possible; 0: it does not wait
	Aliases       []alias
	Registrations []registration
	Registered    foundRegistrations // the search and the links for Registrations
	Rotation      string             // what the rotation policy does
	Versions      []keyVersion
	Older         int    // number of older versions that the page does not show
	Managed       string // URL of the managed key of which this key is a copy; "": none
	ShowCalls     bool
	Calls         []keyCall
}

type alias struct {
	Name   string
	Remove *form // nil if the key is deleted
}

type registration struct {
	kms.Registration
	IsBehind bool // the resource does not use the current version of the key
	Remove   *form
}

// keyCall is a call that used a key.
type keyCall struct {
	Action, Name string
	Outcome      audit.Outcome
	Ago          string
}

// keyVersion is a row in the table of versions.
type keyVersion struct {
	kms.Version
	Current bool
}

// Wear says how much the version has encrypted through the transit interface, or returns "".
func (v keyVersion) Wear() string {
	return when(v.Encryptions > 0, fmt.Sprintf("%s: %d%% of the limit",
		theme.Words(v.Encryptions, "transit encryption"), v.Encryptions/(fsm.EncryptionLimit/100)))
}

func (s *Server) showKey(w http.ResponseWriter, r *request) error {
	versions, total, err := s.Service.Versions(r.Context(), r.caller, r.PathValue("key"), 0, 0)
	if err != nil {
		return err
	}
	registered, err := s.findRegistrations(r, r.PathValue("key"))
	if err != nil {
		return err
	}
	k, err := s.Service.Metadata(r.Context(), r.caller, r.PathValue("key"))
	if err != nil {
		return err
	}
	p := keyPage{Older: total - len(versions), Managed: managedKeyURL(k), Registered: registered}
	if p.formPage, err = s.newFormPage(r, "keys", k.Metadata.Name); err != nil {
		return err
	}
	p.key, p.Key, p.heading = k, newKeyRow(k, p.overview, s.now()), describeKey(k, s.now())
	for i, v := range versions { // the newest comes first
		p.Versions = append(p.Versions, keyVersion{v, i == 0})
	}
	if p.ShowCalls = s.missingRole(r, kms.ActionDelete, k.ID) == ""; p.ShowCalls { // others need not know who uses the key
		p.Calls = s.lastCalls(k.ID)
	}
	p.addActions()
	if k.Versions > 1 {
		p.add("min-version", p.ifDeleted(), "version", fmt.Sprint(k.MinVersion), "current", fmt.Sprint(k.Version.Number))
	}
	p.addAliases()
	p.addPolicies()
	p.addRegistrations()
	return s.show(w, r, "key", p)
}

// Wanted returns the name of the form in the menu that the address asks for, or "". If that form is
// disabled, the page says why.
func (p keyPage) Wanted() string { return wanted(p.Actions) }

func wanted(menu []*form) string {
	if i := slices.IndexFunc(menu, func(f *form) bool { return f.Open }); i >= 0 {
		return menu[i].Name
	}
	return ""
}

// describeKey says in which state a key is, and who must act next.
func describeKey(k kms.Key, now time.Time) heading {
	state, text := "is "+strings.ToLower(stateName(k.State)), "Applications refer to it by its ID or an alias."
	switch {
	case k.Deletion != nil && now.After(k.Deletion.RestoreUntil):
		state, text = "was deleted", "Applications cannot use it, and it can no longer be restored."
	case k.Deletion != nil:
		state, text = "was deleted", fmt.Sprintf("Applications cannot use it. You can restore it until %s.", theme.Moment(k.Deletion.RestoreUntil))
	case k.Authorization != nil:
		state = when(k.State != kms.Active, state+", and ") + "is set for deletion"
		text = when(k.State == kms.Active, "Applications can still use it. ") + fmt.Sprintf("%s must delete it by %s, or the authorization ends.",
			cmp.Or(when(k.AuthorizedByCaller, "You have authorized the deletion: another Manager"), "Another user has authorized the deletion: a Manager"),
			theme.Moment(k.Authorization.Expires.Time()))
	case k.State == kms.Suspended:
		text = "It was disabled. Applications cannot use it until a Manager enables it."
	case k.State != kms.Active && isSigningKey(k):
		text = "Applications can still verify what it has signed."
	case k.State != kms.Active && k.Metadata.Algorithm != "":
		text = "Applications can still decrypt and verify what it has made."
	case k.State != kms.Active:
		text = when(!k.Metadata.Extractable, "Applications can still unwrap what it has wrapped.")
	}
	return heading{Path: "Keys", PathURL: keysPath, Headline: k.Metadata.Name + " " + state, Text: text}
}

func (s *Server) lastCalls(key string) (out []keyCall) {
	calls, err := s.Audit.RecentCalls(key, callsShown, string(kms.ActionMetadata), string(kms.ActionVersions), string(kms.ActionListRegistrations))
	if err != nil {
		s.Logger.Warn("cannot read the last calls from the audit log", "error", err) // the page is useful without them
	}
	for _, c := range calls {
		out = append(out, keyCall{theme.Sentence(strings.ReplaceAll(strings.TrimPrefix(c.Action, "keys."), ".", " ")), c.Name, c.Outcome, theme.Ago(c.Time, s.now())})
	}
	return out
}

// addActions adds the main action and the menu.
func (p *keyPage) addActions() {
	k, now := p.key, p.s.now()
	hasOtherRing := slices.ContainsFunc(p.s.hints(p.r, kms.ActionSetKeyRing).KeyRings, func(ring string) bool { return ring != k.Metadata.KeyRing })
	move := p.add("move", when(!hasOtherRing, "This needs another key ring for which you are a Manager."), "from", k.Metadata.KeyRing)
	if d := k.Deletion; d != nil {
		obstacle := when(now.After(d.RestoreUntil), "The deadline for that has passed.")
		if !now.Before(d.At) { // a wrong clock can date a deletion in the future
			obstacle = cmp.Or(obstacle, p.waitUntil(d.RestoreFrom, "restore"))
		}
		p.Main, p.Actions = p.add("restore", obstacle), []*form{move}
		return
	}
	rotate := p.add("rotate", p.Key.CannotRotate, "imported", when(k.Imported && !k.Metadata.Transit.IsTransitKey, "yes"))
	if k.State == kms.Suspended {
		p.Main, p.Actions = p.add("enable", p.waitUntil(k.EnableFrom, "enable")), []*form{rotate, move}
	} else {
		p.Main, p.Actions = rotate, []*form{p.add("disable", ""), move}
	}
	if k.Authorization != nil {
		p.Actions = append(p.Actions, p.add("unset-for-deletion", ""))
	} else if k.Metadata.Policies.DualAuthDelete.Enabled {
		p.Actions = append(p.Actions, p.add("set-for-deletion", ""))
	}
	resources := when(k.RegistrationCount > 0, theme.Words(uint64(k.RegistrationCount), "registered resource"))
	p.Actions = append(p.Actions, p.add("delete", p.Key.CannotDelete, "resources", resources))
}

// waitUntil says when the main action becomes possible, or returns "" if that time has come.
func (p *keyPage) waitUntil(at time.Time, verb string) string {
	wait := at.Sub(p.s.now())
	if wait <= 0 {
		return ""
	}
	p.ReloadAfter = int(min(wait, time.Hour).Seconds()) + 1
	return fmt.Sprintf("You can %s the key in %s.", verb, theme.Estimate(wait))
}

// ifDeleted returns the obstacle for the forms that a deleted key does not allow.
func (p *keyPage) ifDeleted() string { return when(p.key.Deletion != nil, "Restore the key first.") }

func (p *keyPage) addAliases() {
	for _, name := range p.key.Metadata.Aliases {
		a := alias{Name: name}
		if p.key.Deletion == nil {
			a.Remove = p.add("remove-alias", "", "alias", name).about(name)
		}
		p.Aliases = append(p.Aliases, a)
	}
	p.add("add-alias", cmp.Or(p.ifDeleted(), when(len(p.Aliases) >= kms.MaxAliases, fmt.Sprintf("A key can have %d aliases. Remove one first.", kms.MaxAliases))))
}

func (p *keyPage) addPolicies() {
	k := p.key
	months := monthsOf(k.Metadata.Policies)
	switch p.Rotation = interval(months); {
	case months == 0:
	case k.NextRotation.IsZero():
		p.Rotation += ", but not while the key cannot be rotated"
	case k.NextRotation.After(p.s.now()):
		p.Rotation += ", next on " + theme.Date(k.NextRotation)
	default:
		p.Rotation += ", and due now"
	}
	obstacle := cmp.Or(when(k.Metadata.Extractable, "Only root keys can be rotated."), when(k.NeedsMaterial, "Each rotation of an imported key needs new material from you."))
	p.add("key-rotation", cmp.Or(obstacle, p.ifDeleted()), "months", fmt.Sprint(months)).about("Rotation policy")
	if !k.Metadata.Policies.DualAuthDelete.Enabled {
		p.add("key-dual-authorization", p.ifDeleted()).about("Dual authorization")
	}
}

// monthsOf returns the interval of the rotation policy, or 0 if the policy is off.
func monthsOf(p kms.KeyPolicies) int {
	if !p.Rotation.Enabled {
		return 0
	}
	return int(p.Rotation.Months)
}

func (p *keyPage) addRegistrations() {
	for _, r := range p.Registered.Registrations {
		p.Registrations = append(p.Registrations, registration{r, r.KeyVersion.ID != p.key.Version.ID, p.add("unregister", "", "resource", r.Resource).about(r.Resource)})
	}
	n := p.key.RegistrationCount
	p.add("register", cmp.Or(p.ifDeleted(), when(n >= kms.RegistrationLimit, fmt.Sprintf("A key can have %d registrations. Remove one first.", n))))
	if n > 0 {
		p.add("sync", "")
	}
}

// changeKey returns the handler of a form that changes a key, and leads back to its page.
func (s *Server) changeKey(change func(r *request, key string) error) func(http.ResponseWriter, *request) error {
	return func(w http.ResponseWriter, r *request) error {
		key := r.PathValue("key")
		return s.finish(w, r, keysPath+"/"+key, change(r, key))
	}
}

// actOnKey is changeKey for a form that has no fields.
func (s *Server) actOnKey(act func(*kms.Service, context.Context, kms.Caller, string) error) func(http.ResponseWriter, *request) error {
	return s.changeKey(func(r *request, key string) error { return act(s.Service, r.Context(), r.caller, key) })
}

func (s *Server) rotateKey(r *request, key string) error {
	payload, encryption, err := material(r)
	if err != nil {
		return err
	}
	return s.Service.Rotate(r.Context(), r.caller, key, payload, encryption)
}

func (s *Server) setMinVersion(r *request, key string) error {
	_, err := s.Service.SetMinVersion(r.Context(), r.caller, key, uint32(max(r.number("version"), 0)))
	return err
}

func (s *Server) moveKey(r *request, key string) error {
	_, err := s.Service.SetKeyRing(r.Context(), r.caller, key, r.text("ring"))
	return err
}

func (s *Server) addAlias(r *request, key string) error {
	_, err := s.Service.CreateAlias(r.Context(), r.caller, key, r.text("alias"))
	return err
}

func (s *Server) removeAlias(r *request, key string) error {
	return s.Service.DeleteAlias(r.Context(), r.caller, key, r.text("alias"))
}

func (s *Server) setRotationPolicy(r *request, key string) error {
	_, err := s.Service.SetKeyPolicies(r.Context(), r.caller, key, kms.KeyPolicyChanges{Rotation: r.rotation()})
	return err
}

// rotation returns the rotation policy in a form.
func (r *request) rotation() *kms.PolicyChange[int] {
	if months := r.number("months"); months != 0 {
		return &kms.PolicyChange[int]{Enabled: true, Value: &months}
	}
	return &kms.PolicyChange[int]{}
}

func (s *Server) requireDualAuthorization(r *request, key string) error {
	err := r.checkConfirmation("nothing was changed")
	if err == nil {
		_, err = s.Service.SetKeyPolicies(r.Context(), r.caller, key, kms.KeyPolicyChanges{DualAuthDelete: new(true)})
	}
	return err
}

// checkConfirmation returns an error unless the caller has typed the name that the form shows.
func (r *request) checkConfirmation(otherwise string) error {
	if name := r.PostForm.Get("name"); name == "" || r.PostForm.Get("confirm") != name {
		return kms.ErrInvalidField.WithDetail("this is not the name of the %s: %s", nounOf(r.URL.Path), otherwise)
	}
	return nil
}

func (s *Server) register(r *request, key string) error {
	want := kms.NewRegistration{Resource: r.text("resource"), Description: r.text("description"), PreventKeyDeletion: r.isChecked("prevent")}
	_, err := s.Service.CreateRegistration(r.Context(), r.caller, key, want)
	return err
}

func (s *Server) unregister(r *request, key string) error {
	return s.Service.DeleteRegistration(r.Context(), r.caller, key, r.text("resource"))
}

// deleteKey and restoreKey lead to the page with the id of the key, since a deletion frees its
// aliases.
func (s *Server) deleteKey(w http.ResponseWriter, r *request) error {
	if err := r.checkConfirmation("nothing was deleted"); err != nil {
		return err
	}
	k, err := s.Service.Delete(r.Context(), r.caller, r.PathValue("key"), r.isChecked("force"))
	return s.finish(w, r, keysPath+"/"+k.ID, err)
}

func (s *Server) restoreKey(w http.ResponseWriter, r *request) error {
	k, err := s.Service.Restore(r.Context(), r.caller, r.PathValue("key"))
	return s.finish(w, r, keysPath+"/"+k.ID, err)
}
