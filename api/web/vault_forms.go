package web

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// formReader copies the fields of a form into a request for the orchestrator.
type formReader func(*request, *orchestrator.Request) error

// changeVault returns the handler of a form that changes a vault, or something in it. It leads to
// the page of what was changed, or to the approvals if the change waits there.
func (s *Server) changeVault(action kms.Action, readers ...formReader) func(http.ResponseWriter, *request) error {
	return func(w http.ResponseWriter, r *request) error {
		want := orchestrator.Request{Action: action, ID: r.PathValue("id"), ETag: r.text("etag")}
		for _, read := range readers {
			if err := read(r, &want); err != nil {
				return err
			}
		}
		result, err := s.Orchestrator.Change(r.Context(), r.caller, want)
		next := r.listURL()
		switch {
		case errors.Is(err, orchestrator.ErrNeedsApproval):
			s.reject(w, r, err) // the audit log must not say that the change was made
			http.Redirect(w, r.Request, recordURL("vaults", result.Approval.Vault)+"/approvals", http.StatusSeeOther)
			return nil
		case result.Vault != nil:
			next = recordURL("vaults", result.Vault.ID) + when(action == kms.ActionUpdateVault, "/settings")
		case result.Keystore != nil && result.Keystore.Closing == "":
			next = recordURL("keystores", result.Keystore.ID)
		case result.Template != nil:
			next = recordURL("templates", result.Template.ID)
		case result.Key != nil:
			next = recordURL("managed-keys", result.Key.ID)
		}
		return s.finish(w, r, next, err)
	}
}

// section returns the first part of the path below homePath.
func (r *request) section() string {
	section, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, homePath), "/")
	return section
}

// listURL returns the URL of the list that has the record for which a form was sent.
func (r *request) listURL() string {
	vault, isID := kms.ParseID(r.text("vault"))
	if !isID || r.section() == "vaults" {
		return vaultsPath
	}
	return recordURL("vaults", vault) + when(r.section() != "managed-keys", "/"+r.section())
}

// lines returns the lines of a text area that are not empty.
func (r *request) lines(name string) (all []string) {
	for line := range strings.Lines(r.text(name)) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	return all
}

func readNames(r *request, want *orchestrator.Request) error {
	want.Name, want.Description = new(r.text("name")), new(r.text("description"))
	return nil
}

func readConfirmation(r *request, _ *orchestrator.Request) error {
	return r.checkConfirmation("nothing was changed")
}

func readDualControl(r *request, want *orchestrator.Request) error {
	want.Vault.DualControl = new(r.isChecked("enabled"))
	return nil
}

func readGroups(r *request, want *orchestrator.Request) error {
	want.Keystore.Groups = new(r.lines("groups"))
	return nil
}

// readConnection returns the reader for a new keystore of one type. Its form has only the fields of
// that type.
func readConnection(t keystore.Type) formReader {
	return func(r *request, want *orchestrator.Request) error {
		k := &want.Keystore
		k.Type, k.Variant, k.KeyRing = t, r.text("variant"), new(r.text("ring"))
		k.Endpoint, k.TokenEndpoint, k.Instance = new(r.text("endpoint")), new(r.text("token-endpoint")), new(r.text("instance"))
		k.CA, k.Region, k.Module, k.Token = new(strings.Join(r.lines("ca"), "\n")), new(r.text("region")), new(r.text("module")), new(r.text("token"))
		return cmp.Or(readNames(r, want), readGroups(r, want))
	}
}

// readCredentials reads the fields that no page ever has values for: see failForm.
func readCredentials(r *request, want *orchestrator.Request) error {
	want.Keystore.Credentials = &keystore.Credentials{ID: r.text("access-key"), Secret: r.PostForm.Get("secret")}
	return nil
}

func readMode(r *request, want *orchestrator.Request) error {
	want.Keystore.Mode = orchestrator.Mode(r.text("mode"))
	return nil
}

// templateValues returns the names and values with which the form of a template begins.
// readTemplate is its inverse.
func templateValues(t *orchestrator.Template) []string {
	values := []string{"bits", fmt.Sprint(t.Bits), "state", string(t.State), "scheme", t.NamingScheme, "rotation", string(t.Rotation), "enabled", when(t.DeactivateOnRotation, "on")}
	for i, target := range t.Targets {
		values = append(values, fmt.Sprint("type-", i), string(target.Type), fmt.Sprint("group-", i), target.Group, fmt.Sprint("scheme-", i), target.NamingScheme)
	}
	return values
}

func readTemplate(r *request, want *orchestrator.Request) error {
	var targets []orchestrator.Target
	for i := range orchestrator.MaxCopies {
		if t := r.text(fmt.Sprint("type-", i)); t != "" {
			targets = append(targets, orchestrator.Target{
				Type: keystore.Type(t), Group: cmp.Or(r.text(fmt.Sprint("group-", i)), orchestrator.DefaultGroup), NamingScheme: r.text(fmt.Sprint("scheme-", i))})
		}
	}
	want.Template = orchestrator.TemplateFields{Targets: &targets, Bits: new(r.number("bits")), State: new(orchestrator.State(r.text("state"))),
		NamingScheme: new(r.text("scheme")), Rotation: new(orchestrator.Period(r.text("rotation"))), DeactivateOnRotation: new(r.isChecked("enabled"))}
	return readNames(r, want)
}

// TargetRows returns how many rows for keystores the form of a template has: those that are filled
// in, and two more.
func (f *form) TargetRows() int {
	rows := orchestrator.MaxCopies
	for rows > 0 && f.Get(fmt.Sprint("type-", rows-1)) == "" {
		rows--
	}
	return min(rows+2, orchestrator.MaxCopies)
}

// KeystoreTypes returns the names of the types of keystores.
func (*form) KeystoreTypes() map[keystore.Type]string { return keystoreTypes }

// Choices returns the options of the form's list. A rejected form has only the one that was chosen
// in field.
func (f *form) Choices(field string) []string {
	if f.choices == nil {
		return []string{f.Get(field)}
	}
	return f.choices
}

func readManagedKey(r *request, want *orchestrator.Request) error {
	want.Key.Template, want.Description = r.text("template"), new(r.text("description"))
	if name := r.text("name"); name != "" { // otherwise the template's naming scheme makes one
		want.Name = &name
	}
	for _, line := range r.lines("tags") {
		name, value, found := strings.Cut(line, "=")
		if !found {
			return kms.ErrInvalidField.WithDetail("each tag must have the form name=value")
		}
		want.Key.Tags = append(want.Key.Tags, orchestrator.Tag{Name: strings.TrimSpace(name), Value: strings.TrimSpace(value)})
	}
	return nil
}
