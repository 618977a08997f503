package web

import (
	"cmp"
	"net/http"
	"strings"

	"tumbler/fsm"
	"tumbler/kms"
)

type ruleRow struct {
	*fsm.SignInRule
	Name       string
	APIKeyName string
	Roles      []roleText
	Delete     *form
}

func (s *Server) showRules(w http.ResponseWriter, r *request) error {
	issuers, err := s.Service.Issuers(r.Context(), r.caller)
	if err != nil {
		return err
	}
	keys, err := s.Service.ListAccess(r.Context(), r.caller, fsm.AccessQuery{Kind: fsm.AccessAPIKeys, Cursor: "start", Limit: maxAPIKeyOptions})
	if err != nil {
		return err
	}
	// This call comes last, since the audit log names the last one.
	p, err := s.newAccessPage(r, rulesPath, "Sign-in rules", fsm.AccessRules, func(i fsm.AccessItem) string {
		return strings.Join([]string{i.SignIn.Name, i.SignIn.Rule.Issuer, i.SignIn.Rule.Subject, i.APIKey.Name}, " ")
	})
	if err != nil {
		return err
	}
	p.Issuers = issuers
	p.describe(p.list.Total, "sign-in rule", "A rule gives a workload the roles of an API key. The workload presents its own JWT or certificate, and needs no secret.")
	p.Main = p.add("create-rule", when(len(p.Issuers) == 0, "A Manager of the instance must add an issuer first."))
	p.Main.options = map[string][]string{}
	for _, issuer := range p.Issuers {
		p.Main.options["issuer"] = append(p.Main.options["issuer"], issuer.Name)
	}
	if keys.Next == "" {
		for _, i := range keys.Items { // two API keys can have the same name
			p.Main.options["api-key"] = append(p.Main.options["api-key"], i.APIKey.Name+idSeparator+kms.FormatID(i.APIKey.ID))
		}
	}
	for _, item := range p.list.Items {
		one, key := item.SignIn, item.APIKey
		p.Rules = append(p.Rules, ruleRow{one.Rule, one.Name, key.Name, s.roleTexts(r, key.Grants), p.add("delete-rule", "", "name", one.Name).about(one.Name)})
	}
	return s.show(w, r, "sign-in-rules", p)
}

// maxAPIKeyOptions is how many API keys the form for a rule offers. With more, it asks for a name.
const maxAPIKeyOptions = 100

// idSeparator is between the name and the id in the options of the field "api-key".
const idSeparator = " · "

// Options returns the options of a list, for forms that have several lists. A rejected form has
// only the one that was chosen.
func (f *form) Options(field string) []string {
	if f.options == nil {
		return []string{f.Get(field)}
	}
	return f.options[field]
}

func (s *Server) createRule(w http.ResponseWriter, r *request) error {
	rule := fsm.SignInRule{Issuer: r.text("issuer"), Subject: r.text("subject"), Audience: r.text("audience")}
	var err error
	if rule.APIKey, err = s.readAPIKey(r); err != nil {
		return err
	}
	claims, err := readClaims(r)
	if rule.Claims = claims; err == nil {
		err = s.Service.CreateSignInRule(r.Context(), r.caller, r.text("name"), rule)
	}
	return s.finish(w, r, rulesPath, err)
}

// readAPIKey returns the API key that was chosen or named in the form for a rule.
func (s *Server) readAPIKey(r *request) (fsm.ID, error) {
	option, name := strings.Split(r.text("api-key"), idSeparator), r.text("api-key-name")
	id, isID := kms.ParseID(cmp.Or(name, option[len(option)-1]))
	switch {
	case isID:
		return id, nil
	case name == "":
		return id, kms.ErrInvalidField.WithDetail("choose the API key whose roles the workloads get")
	}
	found, err := s.Service.ListAccess(r.Context(), r.caller, fsm.AccessQuery{Kind: fsm.AccessAPIKeys, Cursor: "start", Limit: 2, Find: name})
	if err != nil {
		return id, err
	}
	if len(found.Items) != 1 {
		return id, kms.ErrInvalidField.WithDetail("%s API key has this name: copy the ID from the list of API keys", cmp.Or(when(len(found.Items) == 0, "no"), "more than one"))
	}
	return found.Items[0].APIKey.ID, nil
}

// readClaims returns the claims in a form, or nil. To ignore a line would let more workloads in
// than the caller wants, so every line must count.
func readClaims(r *request) (claims map[string]string, _ error) {
	for _, line := range r.lines("claims") {
		name, value, hasValue := strings.Cut(line, "=")
		name = strings.TrimSpace(name)
		if _, isTwice := claims[name]; isTwice || !hasValue {
			return nil, kms.ErrInvalidField.WithDetail("the claim %.100q %s", name, cmp.Or(when(isTwice, "is there twice"), "has no value: write name=value"))
		}
		if claims == nil {
			claims = map[string]string{}
		}
		claims[name] = strings.TrimSpace(value)
	}
	return claims, nil
}

func (s *Server) deleteRule(w http.ResponseWriter, r *request) error {
	_, err := s.Service.DeleteSignInRule(r.Context(), r.caller, r.text("name"))
	return s.finish(w, r, rulesPath, err)
}
