package doors_test

import (
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/kms"
)

var b64 = base64.StdEncoding.EncodeToString

func oneOf[T any](w *world, all ...T) T { return all[w.IntN(len(all))] }

func (t *team) add(kind, value string) { t.values[kind] = append(t.values[kind], value) }

// plaintext is all that a team encrypts. It fills two blocks of AES.
func (t *team) plaintext() []byte { return fmt.Appendf(nil, "%-32s", "a secret of the "+t.name) }

// A caller is one member of a team, during one call.
type caller struct {
	*world
	*team
	role   string
	isNosy bool // it also uses values of the other team
}

// source returns the team from which the caller takes a value.
func (c *caller) source() *team {
	if c.isNosy && c.IntN(2) == 0 {
		return c.other
	}
	return c.team
}

// recent returns a value of a team, usually a new one, so that calls build on each other.
func (c *caller) recent(of *team, kind string) string {
	all := of.values[kind]
	if len(all) == 0 {
		return kms.NewID().String()
	}
	return oneOf(c.world, all[max(0, len(all)-oneOf(c.world, 1, 1, 1, 4, len(all))):]...)
}

var choices = map[string][]string{
	"bool": {"true", "false"}, "number": {"1", "2", "2", "2", "3"}, "role": rolesThatMay["sign-in"], "instance": {instance}, "pin": {b64([]byte(pin))},
	"type": {"aes256-gcm96", "aes256-gcm96", "ed25519"}, "export": {"encryption-key", "hmac-key"}, "datakey": {"plaintext", "wrapped"},
	"crn": {"crn:v1:example:private:postgres:eu:::database:orders"},
}

// expand replaces the variables in a text. A variable has one value in the whole text.
func (c *caller) expand(text string) string {
	chosen := map[string]string{}
	return os.Expand(text, func(name string) string {
		if chosen[name] == "" {
			chosen[name] = c.value(name)
		}
		return chosen[name]
	})
}

func (c *caller) value(kind string) string {
	switch of := c.source(); {
	case choices[kind] != nil:
		return oneOf(c.world, choices[kind]...)
	case kind == "team":
		return of.name
	case kind == "self":
		return c.name
	case kind == "mount":
		return oneOf(c.world, "transit", "transit", of.name)
	case kind == "plaintext":
		return b64(c.plaintext())
	case kind == "password":
		return c.apiKeys[c.role]
	case kind == "secret":
		return b64(c.newSecret())
	case kind == "key":
		return c.recent(of, oneOf(c.world, "key", "key", "key", "alias"))
	case kind == "new" && of == c.team:
		return fmt.Sprint("name-", c.Uint32())
	case kind == "new":
		return c.recent(of, "name")
	case kind == "id" && of == c.team:
		return kms.NewID().String()
	case kind == "id" || kind == "theirid":
		return c.recent(c.other, oneOf(c.world, "key", "derived", "derived", "derived", "kmipobject"))
	case (kind == "wrapped" || kind == "encrypted") && of == c.team:
		return c.newImport(kind)
	case strings.HasPrefix(kind, "own"):
		return c.recent(c.team, kind[len("own"):])
	case strings.HasPrefix(kind, "their"):
		return c.recent(c.other, kind[len("their"):])
	default:
		return c.recent(of, kind)
	}
}

func (c *caller) newSecret() []byte {
	secret := make([]byte, 32)
	rand.Read(secret)
	c.secrets[string(secret)] = c.name
	return secret
}

// newImport encrypts a new secret for the team's wrapping key ("wrapped") or the import token.
func (c *caller) newImport(kind string) (text string) {
	writer, secret := kms.Caller{Token: c.apiKeys["Writer"], TakesAPIKey: true, Instance: instance}, c.newSecret()
	if kind == "wrapped" {
		text = b64(must(transitkey.Wrap(must(c.kms.WrappingKey(c.context(), writer)), crypto.SHA256, secret)))
	} else if token, err := c.kms.RetrieveImportToken(c.context(), writer); err == nil {
		public := must(x509.ParsePKIXPublicKey(must(transitkey.ParsePublic(string(token.PublicKey))))).(*rsa.PublicKey)
		sealed := newGCM(secret).Seal(nil, nil, token.Nonce, nil)
		text = fmt.Sprintf(`"payload":%q,"iv":%q,"encryptedNonce":%q`,
			b64(must(rsa.EncryptOAEP(sha256.New(), rand.Reader, public, secret, nil))), b64(sealed[:12]), b64(sealed[12:]))
	}
	c.add(kind, text)
	return cmp.Or(text, `"payload":""`)
}

var answeredValue = regexp.MustCompile(`"(ciphertext|backup|hmac|client_token)":"([^"]+)"`)

// remember keeps the values of an answer for later calls.
func (c *caller) remember(answer string) {
	for _, m := range answeredValue.FindAllStringSubmatch(answer, -1) {
		if m[1] == "ciphertext" && strings.HasPrefix(m[2], "vault:") {
			m[1] = "vaulttext"
		}
		c.add(m[1], m[2])
	}
}

// learn keeps the id and the names of a thing, and what anybody can compute from them.
func (t *team) learn(id string, it thing) {
	add := func(kind string, values ...string) {
		for _, value := range values {
			if !slices.Contains(t.values[kind], value) {
				t.add(kind, value)
			}
		}
	}
	add(it.kind, id)
	add(it.kind+"name", it.name)
	add("name", it.name)
	if it.kind == "key" {
		add("description", cmp.Or(it.key.Metadata.Description, "none"))
		for _, alias := range it.key.Metadata.Aliases {
			add("alias", strings.TrimPrefix(alias, t.name+"/"))
		}
	}
	if it.kind == "managed" {
		sum := sha256.Sum256(fmt.Appendf(nil, "tumbler/v1/managed-root-key\x00%q", fmt.Sprintln(id, t.name, it.name, 0)))
		sum[6], sum[8] = sum[6]&0x0f|0x80, sum[8]&0x3f|0x80
		add("derived", fsm.ID(sum[:16]).String())
	}
}
