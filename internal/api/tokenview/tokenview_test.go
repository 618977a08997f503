package tokenview_test

import (
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/internal/api/tokenview"
)

// The user of a key that is not sensitive reads it, and needs no wrapping key.
func TestOnlyASensitiveKeyIsShownAsBoundToTrustedKeys(t *testing.T) {
	for _, isSensitive := range []bool{false, true} {
		key := ep11.Object{Attributes: ck.Template{
			ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_SENSITIVE: ck.Bool(isSensitive),
			ck.CKA_EXTRACTABLE: ck.Bool(true), ck.CKA_WRAP_WITH_TRUSTED: ck.Bool(true),
		}}
		shown := tokenview.Page(ep11.Token{}, ep11.Page{Objects: []ep11.Object{key}}).Objects[0]
		if shown.WrapWithTrusted != isSensitive || !shown.Extractable {
			t.Errorf("with CKA_SENSITIVE %v, the key is shown as %+v", isSensitive, shown)
		}
	}
}
