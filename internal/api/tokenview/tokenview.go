// Package tokenview describes PKCS #11 tokens and their objects for people, in /api/v2 and in the
// web pages alike.
package tokenview

import (
	"encoding/hex"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/kms"
)

// Token returns a token as people see it.
func Token(t ep11.Token) client.PKCS11Token {
	status := func(p ep11.PINStatus) client.PINStatus {
		return client.PINStatus{Set: p.IsSet, Failures: ck.MaxPINAttempts - p.AttemptsLeft, AttemptsLeft: p.AttemptsLeft}
	}
	return client.PKCS11Token{ID: kms.FormatID(t.ID), Label: t.Label, CreatedAt: t.Created.UTC(), SOPIN: status(t.Officer), UserPIN: status(t.User)}
}

// Page returns a token and a page of its objects as people see them.
func Page(t ep11.Token, p ep11.Page) client.PKCS11Page {
	page := client.PKCS11Page{PKCS11Token: Token(t), Total: p.Total, Objects: make([]client.PKCS11Object, len(p.Objects))}
	for i, o := range p.Objects {
		a, summary, keystore := o.Attributes, o.Summary(), "public"
		if a.Is(ck.CKA_PRIVATE) {
			keystore = "private"
		}
		page.Objects[i] = client.PKCS11Object{
			ID: kms.FormatID(o.ID), Label: string(a[ck.CKA_LABEL]), KeyID: hex.EncodeToString(a[ck.CKA_ID]), Class: summary.Class, Type: summary.Type,
			Keystore: keystore, Uses: summary.Uses, Extractable: a.Is(ck.CKA_EXTRACTABLE), CreatedAt: o.Created.UTC(),
			WrapWithTrusted: a.Is(ck.CKA_WRAP_WITH_TRUSTED) && a.Is(ck.CKA_SENSITIVE), Trusted: a.Is(ck.CKA_TRUSTED),
		}
		if p.More {
			page.Next = page.Objects[i].ID
		}
	}
	return page
}
