package web

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/api/web/theme"
	"tumbler/kms"
)

// instancePage has the policies and the import token of the instance.
type instancePage struct {
	*formPage
	ID       string
	Policies []policyRow
	Token    string // state of the import token

	Mechanisms string // the policy of mechanisms; "": the caller may not know
}

type policyRow struct {
	Text  string // what the policy does
	State string // "": the caller may not know
	Form  *form
}

func (s *Server) showInstance(w http.ResponseWriter, r *request) (err error) {
	var policies kms.InstancePolicies
	seesPolicies := s.missingRole(r, kms.ActionGetInstancePolicies, "") == ""
	if seesPolicies {
		if policies, err = s.Service.InstancePolicies(r.Context(), r.caller); err != nil {
			return err
		}
	}
	p := instancePage{ID: s.Instance}
	if p.formPage, err = s.newFormPage(r, "instance", "Instance"); err != nil {
		return err
	}
	p.Headline, p.Text = "The instance", "Only its Managers see the policies here. Whoever may create keys sees those for new keys in that form."
	if on := p.addPolicies(policies, seesPolicies); seesPolicies {
		p.Headline = "The instance has " + theme.Words(on, "policy", "policies") + " switched on"
		p.Mechanisms = kms.MechanismsOf(policies).String()
		p.Text = "Policies apply to all programs and to these pages, whatever their roles."
	}
	p.addImportToken()
	return s.show(w, r, "instance", p)
}

// addPolicies adds a row for each policy, and returns how many are on.
func (p *instancePage) addPolicies(all kms.InstancePolicies, showState bool) (on uint64) {
	add := func(name string, isOn bool, state, text string, fields ...string) {
		if state = cmp.Or(when(isOn, state), "Off"); isOn {
			on++
		}
		f := p.add(name, "", append(fields, "enabled", when(isOn, "on"))...)
		p.Policies = append(p.Policies, policyRow{text, when(showState, state), f.about(f.Title())})
	}
	months, access, ips := monthsOf(all.KeyPolicies), all.KeyCreateImportAccess.KeyAccess, all.AllowedIP.Networks
	if all.KeyCreateImportAccess.Created.At == 0 {
		access = kms.AllowAllKeys()
	}
	var accessFields []string
	for name, value := range accessByField(&access) {
		accessFields = append(accessFields, name, when(*value, "on"))
	}
	add("rotation", months > 0, interval(months),
		"New root keys get a new version at regular intervals, unless they are imported. Existing keys keep their own policies.", "months", fmt.Sprint(months))
	add("dual-authorization", all.DualAuthDelete.Enabled, "On",
		"Deleting a new key takes two users: one sets the key for deletion, and another one deletes it.")
	add("key-access", all.KeyCreateImportAccess.Enabled, describeAccess(access),
		"Limits which kinds of keys can be created and imported, and can require the import token.", accessFields...)
	add("allowed-network", all.AllowedNetwork.Enabled && all.AllowedNetwork.PrivateOnly, "Private networks only",
		"Rejects calls from public networks. The configuration of the nodes says which networks are private.")
	add("allowed-ip", all.AllowedIP.Enabled, strings.Join(ips[:min(3, len(ips))], ", ")+when(len(ips) > 3, fmt.Sprintf(" and %d more", len(ips)-3)),
		"Rejects calls from all addresses that are not on a list.", "networks", strings.Join(ips, "\n"))
	add("metrics", all.Metrics.Enabled, "On",
		"Each node counts the calls that use keys, by key ring, in the metric `tumbler_key_calls_total`.")
	return on
}

// accessByField returns the attributes of the policy keyCreateImportAccess by the names of their
// checkboxes.
func accessByField(a *kms.KeyAccess) map[string]*bool {
	return map[string]*bool{"create-root": &a.CreateRootKey, "create-standard": &a.CreateStandardKey, "import-root": &a.ImportRootKey,
		"import-standard": &a.ImportStandardKey, "enforce-token": &a.EnforceToken}
}

// describeAccess says what the policy keyCreateImportAccess forbids.
func describeAccess(a kms.KeyAccess) string {
	forbidden := slices.DeleteFunc([]string{
		when(!a.CreateRootKey, "creating root keys"), when(!a.CreateStandardKey, "creating standard keys"), when(!a.ImportRootKey, "importing root keys"),
		when(!a.ImportStandardKey, "importing standard keys"), when(a.EnforceToken, "importing without the import token"),
	}, func(text string) bool { return text == "" })
	return "Forbids " + cmp.Or(theme.List(forbidden), "nothing")
}

// Forbidden says which new keys the instance forbids, or returns "".
func (f *form) Forbidden() string {
	a := f.Hints().Access
	return when(a != kms.AllowAllKeys() && a != kms.KeyAccess{}, "A policy of the instance "+strings.ToLower(describeAccess(a))+".")
}

// setPolicy returns the handler of a form that changes one policy of the instance.
func (s *Server) setPolicy(read func(*request, *kms.InstancePolicyChanges)) func(http.ResponseWriter, *request) error {
	return func(w http.ResponseWriter, r *request) error {
		var changes kms.InstancePolicyChanges
		read(r, &changes)
		return s.finish(w, r, instancePath, s.Service.SetInstancePolicies(r.Context(), r.caller, changes))
	}
}

func rotationPolicy(r *request, c *kms.InstancePolicyChanges) { c.Rotation = r.rotation() }

func dualAuthorizationPolicy(r *request, c *kms.InstancePolicyChanges) {
	c.DualAuthDelete = new(r.isChecked("enabled"))
}

func accessPolicy(r *request, c *kms.InstancePolicyChanges) {
	var access kms.KeyAccess
	for name, value := range accessByField(&access) {
		*value = r.isChecked(name)
	}
	c.KeyCreateImportAccess = &kms.PolicyChange[kms.KeyAccess]{Enabled: r.isChecked("enabled"), Value: &access}
}

func networkPolicy(r *request, c *kms.InstancePolicyChanges) {
	c.AllowedNetwork = &kms.PolicyChange[bool]{Enabled: r.isChecked("enabled"), Value: new(r.isChecked("enabled"))}
}

func addressPolicy(r *request, c *kms.InstancePolicyChanges) {
	networks := strings.Fields(strings.ReplaceAll(r.text("networks"), ",", " "))
	c.AllowedIP = &kms.PolicyChange[[]string]{Enabled: r.isChecked("enabled"), Value: &networks}
}

func metricsPolicy(r *request, c *kms.InstancePolicyChanges) { c.Metrics = new(r.isChecked("enabled")) }

func (p *instancePage) addImportToken() {
	h, obstacle := p.s.hints(p.r, kms.ActionGetImportToken), "Create an import token first."
	switch {
	case p.s.missingRole(p.r, kms.ActionGetImportToken, "") != "":
	case h.TokenExpires.IsZero():
		p.Token = "There is no import token."
	case !p.s.now().Before(h.TokenExpires):
		p.Token = "The import token expired on " + theme.Moment(h.TokenExpires) + "."
	default:
		p.Token, obstacle = describeToken(h.TokenExpires, h.TokenRetrievals), when(h.TokenRetrievals == 0, "Create a new import token first.")
	}
	p.add("create-token", "", "minutes", "10", "retrievals", "1")
	p.add("retrieve-token", obstacle)
}

func describeToken(expires time.Time, retrievals int) string {
	return fmt.Sprintf("The import token is valid until %s, and has %s left.", theme.Moment(expires), theme.Words(uint64(retrievals), "retrieval"))
}

func (s *Server) createImportToken(w http.ResponseWriter, r *request) error {
	_, err := s.Service.CreateImportToken(r.Context(), r.caller, time.Duration(r.number("minutes"))*time.Minute, r.number("retrievals"))
	return s.finish(w, r, instancePath, err)
}

// importTokenPage shows the public key and the nonce of the import token. Neither is secret.
type importTokenPage struct {
	*formPage
	PublicKey, Nonce string
}

func (s *Server) retrieveImportToken(w http.ResponseWriter, r *request) error {
	page, err := s.newFormPage(r, "instance", "Import token") // first, since nothing may fail after the retrieval is counted
	if err != nil {
		return err
	}
	token, err := s.Service.RetrieveImportToken(r.Context(), r.caller)
	if err != nil {
		return err
	}
	page.heading = heading{Path: "Instance", PathURL: instancePath, Headline: "Encrypt your key with this import token",
		Text: describeToken(token.Expires.Time(), int(token.MaxRetrievals-token.Retrievals))}
	return s.show(w, r, "import-token", importTokenPage{page, strings.TrimSpace(string(token.PublicKey)), base64.StdEncoding.EncodeToString(token.Nonce)})
}
