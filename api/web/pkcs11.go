package web

import (
	"net/http"
	"strings"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/internal/api/tokenview"
	"tumbler/kms"
)

const objectsPerPage = 50

// tokensPage lists PKCS #11 tokens.
type tokensPage struct {
	*formPage
	Tokens      []client.PKCS11Token
	SeesObjects bool // the caller may open the page of a token
}

// tokenPage shows one PKCS #11 token, and a part of its objects.
type tokenPage struct {
	*formPage
	client.PKCS11Page
	Pager pager
}

// List joins words with commas.
func (tokenPage) List(words []string) string { return strings.Join(words, ", ") }

func (s *Server) showTokens(w http.ResponseWriter, r *request) error {
	all, err := s.EP11.Tokens(r.Context(), r.caller)
	if err != nil {
		return err
	}
	p := tokensPage{SeesObjects: s.missingRole(r, kms.ActionListObjects, "") == ""}
	if p.formPage, err = s.newFormPage(r, "pkcs11", "PKCS #11 tokens"); err != nil {
		return err
	}
	for _, t := range all {
		p.Tokens = append(p.Tokens, tokenview.Token(t))
	}
	p.Headline = theme.Sentence(words(len(all), "PKCS #11 token"))
	p.Text = "Applications such as nginx and ssh keep their keys in a token, and use them through the PKCS #11 module." +
		when(p.Side.OnlyKeys, " You see only those for which you have a role.") + waitText(p.overview)
	return s.show(w, r, "tokens", p)
}

// waitText returns a sentence, after a space, if applications cannot use tokens now.
func waitText(o client.Overview) string {
	return when(blockedReason("pkcs11", o) != "", " Applications can use the keys again after the master key rotation.")
}

func (s *Server) showToken(w http.ResponseWriter, r *request) error {
	after, isLaterPage := kms.ParseID(r.URL.Query().Get("after"))
	token, objects, err := s.EP11.ListObjects(r.Context(), r.caller, r.PathValue("token"), after, objectsPerPage)
	if err != nil {
		return err
	}
	p := tokenPage{PKCS11Page: tokenview.Page(token, objects)}
	if p.formPage, err = s.newFormPage(r, "pkcs11", p.Label); err != nil {
		return err
	}
	path := tokensPath + "/" + p.ID
	p.Path, p.PathURL, p.Headline = "PKCS #11 tokens", tokensPath, p.Label+" has "+words(p.Total, "object")
	p.Text = "Applications see the private keystore only after they have logged in with the user’s PIN." + waitText(p.overview)
	p.SortObjects()
	p.Pager = pager{
		Found: theme.Sentence(words(len(p.Objects), "object")) + " on this page",
		First: when(isLaterPage, path), Next: when(p.Next != "", address(path, "after", p.Next)),
	}
	return s.show(w, r, "token", p)
}
