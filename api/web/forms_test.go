package web_test

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"html"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/web/theme"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var (
	formPattern  = regexp.MustCompile(`(?s)<form method="post" action="([^"]+)">(.*?)</form>`)
	fieldPattern = regexp.MustCompile(`(?s)<(input|textarea|select)([^>]*) name="([^"]+)"([^>]*)>(?:([^<]*)</textarea>|(<option.*?)</select>)?`)
	optionText   = regexp.MustCompile(`<option(?: value="([^"]*)")?( selected)?>([^<]*)`)
	valuePattern = regexp.MustCompile(`value="([^"]*)"`)
)

// send fills in and sends the first form of a page whose address ends with suffix. fields are names
// and values; "" unchecks a checkbox. The other fields keep what the page has put into them. So the
// test fails if the page does not offer the form, or one of the fields.
func (b *browser) send(p page, suffix string, fields ...string) page {
	b.t.Helper()
	for _, form := range formPattern.FindAllStringSubmatch(p.text, -1) {
		if !strings.HasSuffix(form[1], suffix) {
			continue
		}
		for pair := range slices.Chunk(slices.Clone(fields), 2) {
			if !strings.Contains(form[2], ` name="`+pair[0]+`"`) {
				b.t.Fatalf("the form %s has no field %s: %s", suffix, pair[0], form[2])
			}
		}
		for _, field := range fieldPattern.FindAllStringSubmatch(form[2], -1) { // of two values, the server reads the first
			fields = append(fields, presetValue(field)...)
		}
		return b.post(form[1], fields...)
	}
	b.t.Fatalf("there is no form %s on %s", suffix, p)
	return p
}

// presetValue returns the name and the value that a browser sends for a match of fieldPattern, or
// nothing.
func presetValue(field []string) []string {
	attributes, value := field[2]+field[4], field[5]
	isChoice := strings.Contains(attributes, `"checkbox"`) || strings.Contains(attributes, `"radio"`)
	if isChoice && !strings.Contains(attributes, " checked") {
		return nil
	} else if isChoice {
		value = "on"
	}
	if found := valuePattern.FindStringSubmatch(attributes); found != nil {
		value = found[1]
	}
	for i, option := range optionText.FindAllStringSubmatch(field[6], -1) {
		if i == 0 || option[2] != "" {
			if value = option[3]; strings.Contains(option[0], "value=") {
				value = option[1]
			}
		}
	}
	return []string{field[3], html.UnescapeString(value)}
}

// wantRejected reports an error unless the page has the status and all texts.
func (p page) wantRejected(t *testing.T, status int, texts ...string) {
	t.Helper()
	if p.status != status || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(p.text, text) }) {
		t.Errorf("want the status %d and %q: %s", status, texts, p)
	}
}

func (p page) wantNot(t *testing.T, texts ...string) {
	t.Helper()
	if i := slices.IndexFunc(texts, func(text string) bool { return strings.Contains(p.text, text) }); i >= 0 {
		t.Errorf("the page has %q: %s", texts[i], p)
	}
}

// disabled returns the HTML of a disabled button whose reason begins with this text.
func disabled(form, reason string) string {
	return fmt.Sprintf(`commandfor="%s" disabled aria-description="%s`, form, reason)
}

func (b *browser) create(fields ...string) page {
	b.t.Helper()
	return b.send(b.get("/ui/keys"), "/keys", fields...)
}

func TestAliasesAndDisabledKeys(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	b.create("name", "other", "alias", "taken")
	p := b.send(b.create("name", "orders", "alias", "first"), "/aliases", "alias", "taken")
	p.wantRejected(t, http.StatusConflict, "Another key has the alias", `value="taken"`, "Add an alias to orders")
	for i := range 4 {
		p = b.send(p, "/aliases", "alias", fmt.Sprint("alias-", i))
	}
	p.want(t, "orders is active", "<div>alias-3</div>", disabled("add-alias", "A key can have 5 aliases"))
	p = b.send(p, "/aliases/remove")
	p.wantNot(t, "<div>first</div>")

	p = b.send(p, "/disable")
	p.want(t, "orders is suspended", disabled("enable", "You can enable the key in"), "data-reload-after", disabled("rotate", "Only an active key"))
	list := b.get("/ui/keys?state=suspended")
	list.want(t, "Two keys", "One key on this page", `"tag">Suspended<`, ">Not deleted</a>")
	s.clock.Add(int64(time.Minute))
	b.send(b.get(p.path), "/enable").want(t, "orders is active")
	rotated := b.send(b.get(p.path), "/rotate")
	b.send(rotated, "/min-version", "version", "2").want(t, "orders is active", "<td>Switched off</td>")

	b.post("/ui/keys/alias-0/delete", "name", "orders", "confirm", "orders").want(t, "orders was deleted", "has freed these aliases", disabled("add-alias", "Restore"))
	b.get("/ui/keys/alias-0").wantRejected(t, http.StatusNotFound, "was deleted")
	b.create("name", "next", "alias", "alias-0").want(t, "next is active")
	s.clock.Add(int64(time.Minute))
	p = b.send(b.get(p.path), "/restore")
	p.want(t, "orders is active", "<div>alias-1</div>")
	p.wantNot(t, "<div>alias-0</div>")
}

func TestPoliciesOfAKey(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	first, second := s.signInAs(kms.RoleManager), s.signInAs(kms.RoleManager)
	first.create("name", "readable", "type", "standard").want(t, "readable is active", disabled("key-rotation", "Only root keys"))
	p := first.send(first.create("name", "orders"), "/policies/rotation", "months", "3")
	p.want(t, "orders is active", "Every 3 months, next on ", `<option value="3" selected>`)
	first.send(p, "/policies/rotation", "months", "0").want(t, "orders is active", `<p class="soft">Never</p>`)

	p = first.send(p, "/dual-authorization", "confirm", "order")
	p.wantRejected(t, http.StatusBadRequest, "nothing was changed")
	p = first.send(p, "/dual-authorization", "confirm", "orders")
	p.want(t, "orders is active", "Permanently on", disabled("delete", "One user must first set"))
	p = first.send(p, "/set-for-deletion")
	p.want(t, "orders is set for deletion", "You have authorized the deletion: another Manager must delete it by", disabled("delete", "You have set"))
	second.send(second.get(p.path), "/unset-for-deletion").want(t, "orders is active")
	first.send(first.get(p.path), "/set-for-deletion")
	second.get("/ui/keys").want(t, "Two keys", ">Set for deletion</span>")
	p = second.get(p.path)
	p.want(t, "orders is set for deletion", "Another user has authorized the deletion: a Manager must delete it by")
	second.send(p, "/delete", "confirm", "orders").want(t, "orders was deleted")
}

func TestRegistrations(t *testing.T) {
	const crn, hostile = "crn:v1:example:private:postgres:eu:::database:", `"><img/src=x>`
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	empty := b.create("name", "orders")
	p := b.send(empty, "/registrations", "resource", "orders", "description", hostile, "prevent", "on")
	p.wantRejected(t, http.StatusBadRequest, "is not a CRN", `name="resource" value="orders"`, `name="prevent" checked`)
	p = b.send(p, "/registrations", "resource", crn+hostile)
	p.want(t, "orders is active", "Prevents deletion", "<small>&#34;&gt;&lt;img", disabled("delete", "A registration prevents"))
	p.wantNot(t, "<img")
	b.send(p, "/sync").want(t, "orders is active")
	if overview := b.get("/ui/"); !strings.Contains(overview.text, strings.TrimPrefix(p.path, "/ui/keys/")) {
		t.Errorf("after a sync, no notification names the key: %s", overview)
	}
	p = b.send(p, "/registrations/remove")
	for i := range 26 {
		p = b.send(p, "/registrations", "resource", fmt.Sprintf("%sdb-%02d", crn, i))
	}
	b.get("/ui/registrations").want(t, "Registrations", "25 registrations on this page", `href="/ui/registrations?cursor=`, `<a href="`+p.path+`">orders</a>`)
	next := regexp.MustCompile(`href="([^"]+)">Next`).FindStringSubmatch(p.text)[1]
	b.get(next).want(t, "orders is active", "One registration on this page", "db-25")
	b.get(p.path+"?q="+crn+"db-1").want(t, "orders is active", "Ten registrations on this page")
	b.get("/ui/registrations?offset=25").want(t, "Registrations", "One registration on this page", "db-25")
	b.get("/ui/registrations?q="+crn+"db-1").want(t, "Registrations", "Ten registrations on this page")
	b.send(p, "/rotate").want(t, "orders is active", "which is not the current one", "The key protects 26 registered resources")

	p = b.send(empty, "/delete", "confirm", "orders") // this page is older than the registrations
	p.wantRejected(t, http.StatusConflict, "protects registered resources")
	b.send(p, "/delete", "force", "on").want(t, "orders was deleted")
}

func TestKeyRings(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	other := b.create("name", "other")
	other.want(t, "other is active", disabled("move", "This needs another key ring"))
	p := b.send(b.get("/ui/key-rings"), "/key-rings", "ring", "pay ments")
	p.wantRejected(t, http.StatusBadRequest, `value="pay ments"`, `<a href="/ui/key-rings">Go back`)
	b.send(p, "/key-rings", "ring", "payments").want(t, "Two key rings", `href="/ui/keys?ring=payments"`)
	moved := b.send(b.create("name", "moved"), "/move")
	moved.want(t, "moved is active", ">payments</a>")
	b.get("/ui/keys?ring=payments").want(t, "Two keys", "One key on this page", ">payments</td>", "<option selected>payments", "ring=payments&amp;state=active")
	b.get("/ui/key-rings").want(t, "Two key rings", disabled("delete-ring", "Move or delete its keys first"))

	_, secret := s.NewAPIKey(fsm.Grant{Role: "Manager", KeyRing: "payments"})
	own := s.browser()
	list := own.post("/ui/signin", "key", secret)
	list.want(t, "Keys", ">moved</a>")
	list.wantNot(t, ">other</a>", ">default<", "Overview", "Rotations")
	made := own.send(list, "/keys", "name", "own")
	made.want(t, "own is active", ">payments</a>", disabled("move", "This needs another key ring"))
	own.send(list, "/keys", "name", "elsewhere", "ring", "default").wantRejected(t, http.StatusForbidden, `value="elsewhere"`)
	own.post(other.path+"/disable").wantRejected(t, http.StatusNotFound)
	own.get("/ui/key-rings").want(t, "One key ring", disabled("create-ring", "This needs the role Writer for the instance"))
	own.get("/ui/registrations").want(t, "Registrations")
	own.get("/ui/instance").want(t, "The instance", "There is no import token", disabled("metrics", "This needs the role Manager for the instance"))

	own.send(made, "/delete", "confirm", "own")
	b.send(moved, "/move").want(t, "moved is active", ">default</a>")
	p = b.send(b.get("/ui/key-rings"), "/delete")
	p.wantRejected(t, http.StatusConflict, "has deleted keys", "Delete the key ring payments?")
	b.send(p, "/delete", "force", "on").want(t, "One key ring")
}

func TestPoliciesOfTheInstance(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b, far, writer := s.signInAs(kms.RoleManager), s.signInAs(kms.RoleManager), s.signInAs(kms.RoleWriter)
	_, secret := s.NewAPIKey(fsm.Grant{Role: "Reader"})
	p := b.get("/ui/instance")
	p.want(t, "The instance has no policies switched on")
	p = b.send(p, "/rotation", "months", "6")
	p = b.send(p, "/key-access", "enabled", "on", "create-standard", "", "import-standard", "")
	for _, policy := range []string{"/dual-authorization", "/allowed-network", "/metrics"} {
		p = b.send(p, policy, "enabled", "on")
	}
	p = b.send(p, "/allowed-ip", "enabled", "on", "networks", "192.0.2.0/24\r\n192.0.3.1")
	p.wantRejected(t, http.StatusConflict, "your own address", ">192.0.2.0/24\n192.0.3.1</textarea>", `name="enabled" checked`)
	p = b.send(p, "/allowed-ip", "networks", "192.0.2.0/24\r\n127.0.0.1")
	p.want(t, "The instance has six policies switched on", "<p>Every 6 months</p>", "<p>Forbids creating standard keys and importing standard keys</p>", "<p>192.0.2.0/24, 127.0.0.1</p>")
	writer.get("/ui/instance").wantNot(t, "192.0.2.0", "Every 6 months</p>")

	b.get("/ui/keys").want(t, "Keys", "Instance default: Every 6 months", "forbids creating standard keys", `value="standard" disabled`)
	b.create("name", "inherits").want(t, "inherits is active", "Every 6 months, next on", "Permanently on")
	b.create("name", "single", "dual", "off").want(t, "single is active", "Every 6 months, next on", "Off: one Manager")
	b.create("name", "monthly", "months", "1").want(t, "monthly is active", "Every month, next on "+theme.Date(s.Now().Add(720*time.Hour)), "Permanently on")
	b.create("name", "x", "months", "2", "dual", "off").wantRejected(t, http.StatusBadRequest, `value="2" selected`, `value="off" selected`)
	writer.get("/ui/keys").want(t, "Three keys", "<fieldset disabled><small>This needs the role Manager")

	transport := s.http.Client().Transport.(*http.Transport).Clone()
	transport.DialContext = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).DialContext
	defer transport.CloseIdleConnections()
	far.http.Transport = transport
	for _, refused := range []page{far.get("/ui/"), far.send(p, "/metrics"), far.post("/ui/signin", "key", secret)} {
		refused.wantRejected(t, http.StatusForbidden, "<h1>Your network is not allowed</h1>", "does not allow calls from 127.0.0.2")
	}
	b.send(p, "/allowed-ip", "enabled", "").want(t, "The instance has five policies switched on", "127.0.0.1</textarea>")
	far.get("/ui/keys").want(t, "Three keys")
}

// TestImportToken imports and rotates a key in the way that the page of the import token describes.
func TestImportToken(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleWriter)
	p := b.get("/ui/instance")
	p.want(t, "The instance", disabled("retrieve-token", "Create an import token first"))
	p = b.send(p, "/import-token")
	p.want(t, "The instance", "has one retrieval left")
	token := b.send(p, "/retrieve")
	token.want(t, "Encrypt your key with this import token", "has no retrievals left")
	b.get("/ui/instance").want(t, "The instance", disabled("retrieve-token", "Create a new import token first"))

	shown := func(id string) string {
		_, rest, _ := strings.Cut(token.text, `<code id="`+id+`">`)
		text, _, _ := strings.Cut(rest, "</code>")
		return html.UnescapeString(text)
	}
	block, _ := pem.Decode([]byte(shown("public-key")))
	if block == nil {
		t.Fatalf("there is no public key on %s", token)
	}
	public := must(x509.ParsePKIXPublicKey(block.Bytes)).(*rsa.PublicKey)
	material, iv, encode := []byte("secret material of 32 bytes....."), []byte("twelve bytes"), base64.StdEncoding.EncodeToString
	payload := encode(must(rsa.EncryptOAEP(sha256.New(), rand.Reader, public, material, nil)))
	nonce := encode(must(cipher.NewGCM(must(aes.NewCipher(material)))).Seal(nil, iv, must(base64.StdEncoding.DecodeString(shown("nonce"))), nil))

	p = b.create("name", "imported", "payload", payload, "nonce", nonce, "iv", encode([]byte("another twlv")))
	p.wantRejected(t, http.StatusBadRequest, "do not fit each other", "Enter it again")
	p = b.send(p, "/keys", "payload", payload, "iv", encode(iv))
	p.want(t, "imported is active", "Root key, imported")
	b.send(p, "/rotate", "payload", payload, "nonce", nonce, "iv", encode(iv)).want(t, "imported is active", `<th scope="row">2</th>`)
	s.clock.Add(int64(11 * time.Minute))
	b.get("/ui/instance").want(t, "The instance", "The import token expired on")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
