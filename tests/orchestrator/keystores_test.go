//go:build cgo

package orchestrator_test

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

// A place is a keystore as its applications see it.
type place interface {
	// use returns the version with which applications encrypt now, if they name this key.
	use(t *testing.T, name string) version
	// count returns how many versions the place has of each managed key, by the key's id. It also
	// counts what has no name or no material, and what is foreign.
	count(t *testing.T) map[string]int
}

// version is one version of a key in one place. Every place encrypts with AES-GCM, an iv of 12
// bytes and a tag of 16.
type version struct {
	encrypt func(plaintext []byte) sealed
	decrypt func(sealed) ([]byte, error)
}

// sealed is a ciphertext without the format of a place.
type sealed struct{ iv, data []byte }

const ivSize = 12

// rootKeys are the keys of a cluster's /api/v2.
type rootKeys struct{ *harness.Cluster }

// transitData is a request or a result of the transit interface.
type transitData struct {
	Plaintext  []byte `json:"plaintext,omitempty"`
	Ciphertext string `json:"ciphertext,omitempty"`
}

func (p rootKeys) transit(t *testing.T, path string, in transitData) (transitData, error) {
	body, err := json.Marshal(in)
	require.NoError(t, err)
	url := "https://" + p.Serving()[0].Address() + "/v1/transit/" + path
	request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, bytes.NewReader(body))
	require.NoError(t, err)
	request.Header.Set("X-Vault-Token", p.APIKey)
	request.Close = true
	answer, err := p.Transport().RoundTrip(request)
	require.NoError(t, err)
	defer answer.Body.Close()
	var out struct {
		Data   transitData
		Errors []string
	}
	require.NoError(t, json.NewDecoder(answer.Body).Decode(&out))
	if answer.StatusCode != http.StatusOK {
		return out.Data, fmt.Errorf("%s: %s %v", path, answer.Status, out.Errors)
	}
	return out.Data, nil
}

// use encrypts through the transit interface, since `wrap` uses a key that it derives.
func (p rootKeys) use(t *testing.T, name string) version {
	encrypt := func(plaintext []byte) (prefix string, rest []byte) {
		answer, err := p.transit(t, "encrypt/"+name, transitData{Plaintext: plaintext})
		require.NoError(t, err)
		size := strings.LastIndex(answer.Ciphertext, ":") + 1
		rest, err = base64.StdEncoding.DecodeString(answer.Ciphertext[size:])
		require.NoError(t, err)
		return answer.Ciphertext[:size], rest
	}
	prefix, _ := encrypt([]byte("sample"))
	keys := p.KMS()
	wrapped, err := keys.Wrap(t.Context(), name, nil)
	require.NoError(t, err)
	return version{
		encrypt: func(plaintext []byte) sealed {
			_, rest := encrypt(plaintext)
			return sealed{iv: rest[:ivSize], data: rest[ivSize:]}
		},
		decrypt: func(s sealed) ([]byte, error) {
			unwrapped, err := keys.Unwrap(t.Context(), name, wrapped.Ciphertext)
			require.NoError(t, err)
			require.Equal(t, wrapped.Plaintext, unwrapped.Plaintext)
			text := prefix + base64.StdEncoding.EncodeToString(slices.Concat(s.iv, s.data))
			answer, err := p.transit(t, "decrypt/"+name, transitData{Ciphertext: text})
			return answer.Plaintext, err
		},
	}
}

func (p rootKeys) count(t *testing.T) map[string]int {
	keys, counts := p.KMS(), map[string]int{}
	all, err := keys.List(t.Context(), client.ListOptions{States: []int{0, 1, 2, 3, 5}})
	require.NoError(t, err)
	for _, k := range all {
		if k.Description == "" && strings.HasPrefix(k.Name, "key-") { // of Cluster.MustCreateKeys
			continue
		}
		_, versions, err := keys.Versions(t.Context(), k.ID, 1, 0)
		require.NoError(t, err)
		counts[uuidPattern.FindString(k.Description)] += versions
	}
	return counts
}

// account is an account of AWS KMS.
type account struct{ *kms.Client }

func (p account) use(t *testing.T, name string) version {
	encrypt := func(plaintext []byte) (header, rest []byte) {
		answer, err := p.Encrypt(t.Context(), &kms.EncryptInput{KeyId: new("alias/" + name), Plaintext: plaintext})
		require.NoError(t, err)
		size := 1 + int(answer.CiphertextBlob[0]) + 4 // local-kms begins with the key's ARN and a number
		return answer.CiphertextBlob[:size], answer.CiphertextBlob[size:]
	}
	header, _ := encrypt([]byte("sample"))
	return version{
		encrypt: func(plaintext []byte) sealed {
			_, rest := encrypt(plaintext)
			return sealed{iv: rest[:ivSize], data: rest[ivSize:]}
		},
		decrypt: func(s sealed) ([]byte, error) {
			answer, err := p.Decrypt(t.Context(), &kms.DecryptInput{CiphertextBlob: slices.Concat(header, s.iv, s.data)})
			if err != nil {
				return nil, err
			}
			return answer.Plaintext, nil
		},
	}
}

func (p account) count(t *testing.T) map[string]int {
	all, err := p.ListKeys(t.Context(), &kms.ListKeysInput{Limit: new(int32(1000))})
	require.NoError(t, err)
	counts := map[string]int{}
	for _, k := range all.Keys {
		described, err := p.DescribeKey(t.Context(), &kms.DescribeKeyInput{KeyId: k.KeyId})
		require.NoError(t, err)
		counts[uuidPattern.FindString(*described.KeyMetadata.Description)]++
	}
	return counts
}

// token is a session with a token of SoftHSM2.
type token struct {
	*pkcs11.Ctx
	session pkcs11.SessionHandle
}

func openToken(t *testing.T, module string) token {
	p := token{Ctx: pkcs11.New(module)}
	require.NoError(t, p.Initialize())
	t.Cleanup(func() { require.NoError(t, p.Finalize()) })
	slots, err := p.GetSlotList(true)
	require.NoError(t, err)
	p.session, err = p.OpenSession(slots[0], pkcs11.CKF_SERIAL_SESSION) // the slot with the empty token is the last
	require.NoError(t, err)
	require.NoError(t, p.Login(p.session, pkcs11.CKU_USER, softhsm.PIN))
	return p
}

func (p token) find(t *testing.T, kind uint, value any) []pkcs11.ObjectHandle {
	require.NoError(t, p.FindObjectsInit(p.session, []*pkcs11.Attribute{pkcs11.NewAttribute(kind, value)}))
	found, _, err := p.FindObjects(p.session, 1000)
	require.NoError(t, errors.Join(err, p.FindObjectsFinal(p.session)))
	return found
}

func (p token) idOf(t *testing.T, object pkcs11.ObjectHandle) string {
	values, err := p.GetAttributeValue(p.session, object, []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_ID, nil)})
	require.NoError(t, err)
	return string(values[0].Value)
}

func (p token) use(t *testing.T, name string) version {
	only := func(kind uint, value string) pkcs11.ObjectHandle {
		found := p.find(t, kind, value)
		require.Len(t, found, 1, value)
		return found[0]
	}
	id := p.idOf(t, only(pkcs11.CKA_LABEL, name))
	begin := func(init func(pkcs11.SessionHandle, []*pkcs11.Mechanism, pkcs11.ObjectHandle) error, s sealed) {
		parameters := pkcs11.NewGCMParams(s.iv, nil, 128)
		t.Cleanup(parameters.Free)
		require.NoError(t, init(p.session, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_AES_GCM, parameters)}, only(pkcs11.CKA_ID, id)))
	}
	return version{
		encrypt: func(plaintext []byte) sealed {
			s := sealed{iv: random(ivSize)}
			begin(p.EncryptInit, s)
			var err error
			s.data, err = p.Encrypt(p.session, plaintext)
			require.NoError(t, err)
			return s
		},
		decrypt: func(s sealed) ([]byte, error) {
			begin(p.DecryptInit, s)
			return p.Decrypt(p.session, s.data)
		},
	}
}

func (p token) count(t *testing.T) map[string]int {
	counts := map[string]int{}
	for _, object := range p.find(t, pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY) {
		counts[uuidPattern.FindString(p.idOf(t, object))]++
	}
	return counts
}
