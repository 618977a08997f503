package web_test

import (
	"fmt"
	"net/http"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/testtoken"
	"tumbler/tests/testcluster"
)

func TestPagesOfPKCS11Tokens(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	b.get("/ui/pkcs11").want(t, "No PKCS #11 tokens", "tumbler pkcs11 token create")
	token := testtoken.New(t, s.Cluster, "<web>").AddKeys().AddData("<b>\xff", "its value").Guess(10)
	list := b.get("/ui/pkcs11")
	list.want(t, "One PKCS #11 token", ">Locked<", `title="EP11 keys">3<`)
	p := b.follow(list, "&lt;web&gt;")
	p.want(t, "&lt;web&gt; has four objects", "tumbler pkcs11 token unlock", "ID 01", ">private key<", ">EC P-256<", ">AES 256<", ">private<", ">encrypt, decrypt<")
	p.wantNot(t, "its value", "<b>", "\xff", "after the master key rotation")

	_, secret := s.NewAPIKey(fsm.Grant{Role: string(kms.RoleKeyOperator)})
	ofOperator := s.browser().post("/ui/signin", "key", secret)
	ofOperator.want(t, "One PKCS #11 token")
	ofOperator.wantNot(t, token.ID, "EP11 keys", `href="/ui/keys"`)
	if p := b.get("/ui/pkcs11/mail"); p.status != http.StatusNotFound {
		t.Errorf("a token that does not exist: %s", p)
	}

	for i := range 47 {
		token.AddData(fmt.Sprint(i), "")
	}
	b.follow(b.get(p.path), "Next").want(t, "&lt;web&gt; has 51 objects", "One object on this page", "First page")

	s.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	s.AdvanceTo(fsm.StateRewrapping)
	b.get("/ui/").want(t, "The master key is being rotated: 0% of the keys are done", "GREP11 and PKCS #11 wait", "EP11 keys", "0 of 3")
	b.get(p.path).want(t, "&lt;web&gt; has 51 objects", "Applications can use the keys again after the master key rotation.")
}

func TestABlockedRotationSaysWhichKeysBelongToPKCS11(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b, view := s.signInAs(kms.RoleReader), s.View()
	first := view.Cluster().NextBlob
	view.Close()
	testtoken.New(t, s.Cluster, "web").AddKeys()
	s.Submit(order.Rotate, nil)
	for _, n := range s.Nodes {
		n.DamageBlobs(first, first+1)
	}
	s.AdvanceTo(fsm.StateBlocked)
	p := b.get("/ui/")
	p.want(t, "The rotation is blocked: two keys cannot be decrypted", "decrypts the GREP11 blobs", "an object of the PKCS #11 token &#34;web&#34;")
	p.wantNot(t, `href="/ui/keys/`)
}
