package web

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/internal/service/listing"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

var managedStates = map[orchestrator.State]string{
	orchestrator.PreActivation: "Pre-active", orchestrator.Active: "Active", orchestrator.Deactivated: "Deactivated", orchestrator.Destroyed: "Destroyed",
}

// State returns the name of a state of managed keys.
func (*vaultPage) State(state orchestrator.State) string { return managedStates[state] }

// managedVersion is a version of a managed key with its number.
type managedVersion struct {
	orchestrator.Version
	Number uint32
	State  orchestrator.State
}

// isOutOfSync is also true while a change is on its way to the keystore, as in /api/v4.
func isOutOfSync(held orchestrator.Copy) bool { return !held.InSync || held.Failures > 0 }

// Sentence is sentence for templates.
func (*vaultPage) Sentence(text string) string { return sentence(text) }

// sentence returns text with a capital letter and a full stop.
func sentence(text string) string { return theme.Sentence(strings.TrimSuffix(text, ".")) + "." }

// describeCopy names the keystore of a copy that is out of sync, and says what is wrong.
func describeCopy(held orchestrator.Copy) string {
	return held.Store.Name + ": " + strings.TrimSuffix(cmp.Or(held.Detail, "the keystore has not been checked yet"), ".") + "."
}

// managedKeyURL returns the URL of the managed key of which a root key is a copy, or "".
func managedKeyURL(k kms.Key) string {
	id, isID := kms.ParseID(strings.TrimPrefix(k.Metadata.Description, orchestrator.RootKeyDescription))
	return when(isID && k.Created.By == kms.ByOrchestrator, recordURL("managed-keys", id))
}

// showOutOfSync lists the first keys of all vaults that are out of sync.
func (s *Server) showOutOfSync(w http.ResponseWriter, r *request) (err error) {
	p := &vaultPage{}
	if p.Keys, err = s.managedKeys(r, managedQuery{Filters: []managedFilter{onlyOutOfSync}, Cursor: listing.Start}); err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "vaults", "Out of sync"); err != nil {
		return err
	}
	p.Path, p.PathURL = "Vaults", vaultsPath
	p.Headline = theme.Sentence(theme.Words(uint64(len(p.Keys)), "managed key is", "managed keys are")) + " out of sync"
	p.Text = "Such a key differs between its keystores." + when(len(p.Keys) > 0, " Open it to see how to fix it.")
	if len(p.Keys) > keysPerPage {
		p.Keys, p.Headline = p.Keys[:keysPerPage], fmt.Sprintf("More than %d managed keys are out of sync", keysPerPage)
		p.Text += " Each vault’s page has its full list."
	}
	return s.show(w, r, "out-of-sync", p)
}

// Problems says for each keystore in which a key is out of sync what is wrong.
func (*vaultPage) Problems(k *orchestrator.Key) (all []string) {
	for _, held := range k.Copies {
		if isOutOfSync(held) {
			all = append(all, describeCopy(held))
		}
	}
	return all
}

func (s *Server) showManagedKey(w http.ResponseWriter, r *request) error {
	k, err := s.Orchestrator.Key(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p, err := s.newVaultPage(r, &k.Entry, "")
	if err != nil {
		return err
	}
	p.Key = k
	for i, v := range slices.Backward(k.Versions) {
		p.Versions = append(p.Versions, managedVersion{v, uint32(i + 1), k.StateOf(uint32(i + 1))})
	}
	p.describeManagedKey()
	p.addManagedKeyActions()
	return s.show(w, r, "managed-key", p)
}

func (p *vaultPage) describeManagedKey() {
	k := p.Key
	p.Headline = k.Name + " is " + strings.ToLower(managedStates[k.State])
	p.Text = map[orchestrator.State]string{
		orchestrator.PreActivation: "No keystore gets it until it is activated.",
		orchestrator.Active:        cmp.Or(when(len(k.Copies) == 0, "No keystore has it."), "It was in sync in all its keystores at its last check."),
		orchestrator.Deactivated:   "Applications cannot use it. It keeps its material, and can be activated again.",
		orchestrator.Destroyed:     "Its material is gone for good.",
	}[k.State]
	wrong := slices.DeleteFunc(slices.Clone(k.Copies), func(held orchestrator.Copy) bool { return !isOutOfSync(held) })
	if len(wrong) > 0 {
		p.Headline = k.Name + " is out of sync in " + byNumber(len(wrong), wrong[0].Store.Name, words(len(wrong), "keystore"))
		p.Text = describeCopy(wrong[0]) + cmp.Or(
			when(wrong[0].Pending || wrong[0].Failures > 0, " Tumbler keeps retrying. Reload the page to see its progress."),
			when(wrong[0].Status == keystore.StatusWrongKey, " If another key has its name there, free that name first. Then sync the key."),
			" It stays that way until somebody syncs the key.")
	}
	if k.IsRotating() {
		p.Text += fmt.Sprintf(" Version %d is in use until every keystore has version %d.", k.InUse, len(k.Versions))
	}
	p.Text += when(k.Unaligned, " Its template, or the keystores that the template selects, have changed since it was last updated.")
}

// addManagedKeyActions adds all forms of a key. The one that helps most in the key's state is the
// main action.
func (p *vaultPage) addManagedKeyActions() {
	k := p.Key
	isActive, destroyed := k.State == orchestrator.Active, when(k.State == orchestrator.Destroyed, "The key is destroyed.")
	notActive := cmp.Or(destroyed, when(!isActive, "The key is not active."))
	destroyFrom := k.DeactivatedAt.Time().Add(p.s.Orchestrator.DestroyAfter())
	isTooEarly := k.State == orchestrator.Deactivated && p.s.now().Before(destroyFrom)
	var (
		sync   = p.addFor(&k.Entry, "sync-managed", when(len(k.Copies) == 0, "No keystore has the key."))
		rotate = p.addFor(&k.Entry, "rotate-managed", cmp.Or(notActive, when(k.IsRotating(), "The last rotation has not reached every keystore. Sync the key first."),
			when(len(k.Versions) >= orchestrator.MaxVersions, "The key has reached its version limit. Create a new key, and move your programs to it.")))
		activate   = p.addFor(&k.Entry, "activate", cmp.Or(destroyed, when(isActive, "The key is active.")))
		deactivate = p.addFor(&k.Entry, "deactivate", notActive)
		align      = p.addFor(&k.Entry, "align", destroyed)
		destroy    = p.addFor(&k.Entry, "destroy", cmp.Or(destroyed, when(isActive, "Deactivate the key first."),
			when(isTooEarly, "You can destroy the key after "+theme.Moment(destroyFrom)+".")))
		remove = p.addFor(&k.Entry, "delete-managed", cmp.Or(when(destroyed == "", "Destroy the key first."), when(!k.InSync(), "A keystore may still have the key. Sync it first.")))
	)
	switch {
	case !k.InSync():
		p.Main = sync
	case destroyed != "":
		p.Main = remove
	case !isActive:
		p.Main = activate
	case k.Unaligned:
		p.Main = align
	default:
		p.Main = rotate
	}
	p.Actions = slices.DeleteFunc([]*form{sync, rotate, activate, deactivate, align, destroy, remove}, func(f *form) bool {
		return f == p.Main || f == activate && isActive || f == deactivate && !isActive
	})
}
