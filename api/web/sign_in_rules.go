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
	p, err := s.newAccessPage(r, rulesPath, "Sign-in rules")
	if err != nil {
		return err
	}
	if p.Issuers, err = s.Service.Issuers(r.Context(), r.caller); err != nil {
		return err
	}
	all, err := s.Service.SignInRules(r.Context(), r.caller)
	if err != nil {
		return err
	}
	p.describe(len(all), "sign-in rule", "A rule gives a workload the roles of an API key. The workload presents its own JWT or certificate, and needs no secret.")
	p.Main = p.add("create-rule", when(len(p.Issuers) == 0, "A Manager of the instance must add an issuer first."))
	p.Main.options = map[string][]string{}
	for _, issuer := range p.Issuers {
		p.Main.options["issuer"] = append(p.Main.options["issuer"], issuer.Name)
	}
	for _, k := range p.keys { // two API keys can have the same name
		p.Main.options["api-key"] = append(p.Main.options["api-key"], k.Name+idSeparator+kms.FormatID(k.ID))
	}
	text := func(one fsm.SignInRecord) string {
		return strings.Join([]string{one.Name, one.Rule.Issuer, one.Rule.Subject, p.apiKey(one.Rule.APIKey).Name}, " ")
	}
	for _, one := range choose(p, all, text) {
		key := p.apiKey(one.Rule.APIKey)
		p.Rules = append(p.Rules, ruleRow{one.Rule, one.Name, key.Name, s.roleTexts(r, key.Grants), p.add("delete-rule", "", "name", one.Name).about(one.Name)})
	}
	return s.show(w, r, "sign-in-rules", p)
}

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
	option := strings.Split(r.text("api-key"), idSeparator)
	var isID bool
	if rule.APIKey, isID = kms.ParseID(option[len(option)-1]); !isID {
		return kms.ErrInvalidField.WithDetail("choose the API key whose roles the workloads get")
	}
	claims, err := readClaims(r)
	if rule.Claims = claims; err == nil {
		err = s.Service.CreateSignInRule(r.Context(), r.caller, r.text("name"), rule)
	}
	return s.finish(w, r, rulesPath, err)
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
