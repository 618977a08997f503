package external_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"slices"
	"sync/atomic"
	"testing"

	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/tests/harness"

	"github.com/google/uuid"
	"github.com/stretchr/testify/require"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// A place is a real keystore, as its applications and its administrators use it.
type place interface {
	// open returns a new connection, as a node has after a crash.
	open(t *testing.T) keystore.Keystore
	// interrupt returns a context for an Apply that gets no answer after n calls. happened ends the
	// interruption, and reports whether there were so many.
	interrupt(t *testing.T, n int) (_ context.Context, happened func() bool)
	// copies returns how many keys or versions the place has for a managed key, also empty ones and
	// those without a name.
	copies(t *testing.T, key keystore.Key) int
	// encrypt encrypts with the key that has the name, and returns a function that decrypts the
	// result.
	encrypt(t *testing.T, name string) (decrypt func() error, err error)
	// mustUse fails unless the key with the name encrypts with the value.
	mustUse(t *testing.T, name string, v value)
	// createForeign creates a key with the name, and returns a function that takes the name from
	// it.
	createForeign(t *testing.T, name string) (free func())
}

// value is key material in the clear.
type value []byte

func (v value) block() cipher.Block {
	block, err := aes.NewCipher(v)
	if err != nil {
		panic(err)
	}
	return block
}

func (v value) gcm() cipher.AEAD {
	gcm, err := cipher.NewGCMWithRandomNonce(v.block())
	if err != nil {
		panic(err)
	}
	return gcm
}

func (v value) Wrap(public *rsa.PublicKey, hash crypto.Hash) ([]byte, error) {
	return rsa.EncryptOAEP(hash.New(), rand.Reader, public, v, nil)
}

func (v value) EncryptNonce(nonce []byte, cbc bool) (encrypted, iv []byte, err error) {
	if !cbc {
		sealed := v.gcm().Seal(nil, nil, nonce, nil)
		return sealed[12:], sealed[:12], nil
	}
	padding := aes.BlockSize - len(nonce)%aes.BlockSize
	encrypted, iv = slices.Concat(nonce, slices.Repeat([]byte{byte(padding)}, padding)), randomValue()[:aes.BlockSize]
	cipher.NewCBCEncrypter(v.block(), iv).CryptBlocks(encrypted, encrypted)
	return encrypted, iv, nil
}

func randomValue() value {
	v := make(value, 32)
	rand.Read(v)
	return v
}

// managed is a key as the orchestrator keeps it.
type managed struct {
	keystore.Key
	values []value
}

func newKey() *managed {
	return (&managed{Key: keystore.Key{ID: uuid.NewString(), Name: "key-" + rand.Text(), Bits: 256}}).rotate()
}

// rotate adds a version, and uses it.
func (k *managed) rotate() *managed {
	v, zeros := randomValue(), make([]byte, aes.BlockSize)
	v.block().Encrypt(zeros, zeros)
	k.values, k.InUse = append(k.values, v), uint32(len(k.values)+1)
	k.Versions = append(k.Versions, keystore.Version{Number: k.InUse, State: keystore.Active, Check: [3]byte(zeros), Material: v, Mark: rand.Text()})
	return k
}

// set gives all versions a state.
func (k *managed) set(state keystore.State) *managed {
	for i := range k.Versions {
		if k.Versions[i].State, k.Versions[i].Material = state, nil; state == keystore.Active {
			k.Versions[i].Material = k.values[i]
		}
	}
	return k
}

// mustApply applies the key, and stores the memo. Inspect must then agree with Apply.
func (k *managed) mustApply(t *testing.T, s keystore.Keystore, want keystore.Status) keystore.Holding {
	t.Helper()
	h, err := s.Apply(t.Context(), k.Key)
	require.NoError(t, err)
	require.True(t, h.InSync, h.Detail)
	require.Equal(t, want, h.Status)
	require.LessOrEqual(t, len(h.Memo), keystore.MaxMemo)
	k.Memo = h.Memo
	again, err := s.Inspect(t.Context(), k.Key)
	require.NoError(t, err)
	require.Equal(t, h, again)
	return h
}

// mustDiffer inspects a key that is not in sync, and stores the memo.
func (k *managed) mustDiffer(t *testing.T, s keystore.Keystore, want keystore.Status) {
	t.Helper()
	h, err := s.Inspect(t.Context(), k.Key)
	require.NoError(t, err)
	require.False(t, h.InSync)
	require.NotEmpty(t, h.Detail)
	require.Equal(t, want, h.Status, h.Detail)
	k.Memo = h.Memo
}

func mustEncrypt(t *testing.T, p place, name string) (decrypt func() error) {
	t.Helper()
	decrypt, err := p.encrypt(t, name)
	require.NoError(t, err)
	return decrypt
}

// byHand is a change that an administrator of the place makes to a key with two versions.
type byHand struct {
	name   string
	change func(t *testing.T, k *managed, id string)
	status keystore.Status // after the change
	added  int             // copies that the change and its repair add
}

// testContract checks what package keystore promises.
func testContract(t *testing.T, p place, changes []byHand) {
	s := p.open(t)
	require.NoError(t, s.Ping(t.Context()))

	t.Run("the life of a key", func(t *testing.T) {
		k := newKey()
		k.set(keystore.Inactive).mustApply(t, s, keystore.StatusNotPresent)
		k.set(keystore.Active).mustDiffer(t, s, keystore.StatusNotPresent)
		require.Zero(t, p.copies(t, k.Key))
		require.EqualValues(t, 1, k.mustApply(t, s, keystore.StatusActive).Version)
		decrypt := mustEncrypt(t, p, k.Name)

		k.rotate().InUse = 1
		k.mustApply(t, s, keystore.StatusActive)
		p.mustUse(t, k.Name, k.values[0])
		k.InUse = 2
		k.mustDiffer(t, s, keystore.StatusActive)
		require.EqualValues(t, 2, k.mustApply(t, s, keystore.StatusActive).Version)
		p.mustUse(t, k.Name, k.values[1])
		require.NoError(t, decrypt())

		for state, status := range map[keystore.State]keystore.Status{keystore.Inactive: keystore.StatusNotActive, keystore.Absent: keystore.StatusNotPresent} {
			k.set(state).mustDiffer(t, s, keystore.StatusActive)
			k.mustApply(t, s, status)
			_, err := p.encrypt(t, k.Name)
			require.Error(t, err)
			require.Error(t, decrypt())
			k.set(keystore.Active).mustApply(t, s, keystore.StatusActive)
			require.NoError(t, decrypt())
			require.Equal(t, 2, p.copies(t, k.Key))
		}
		for range 4 { // more versions than a key can have aliases
			k.rotate()
		}
		k.Memo = nil
		k.mustApply(t, s, keystore.StatusActive)
		p.mustUse(t, k.Name, k.values[5])
		require.Equal(t, 6, p.copies(t, k.Key))
	})

	t.Run("an interruption after each call", func(t *testing.T) {
		for _, step := range []struct {
			name    string
			prepare func(k *managed) *managed
			status  keystore.Status
			copies  int
		}{
			{"create", func(k *managed) *managed { return k }, keystore.StatusActive, 1},
			{"rotate", func(k *managed) *managed { k.mustApply(t, s, keystore.StatusActive); return k.rotate() }, keystore.StatusActive, 2},
			{"disable", func(k *managed) *managed { k.mustApply(t, s, keystore.StatusActive); return k.set(keystore.Inactive) }, keystore.StatusNotActive, 1},
			{"delete", func(k *managed) *managed { k.mustApply(t, s, keystore.StatusActive); return k.set(keystore.Absent) }, keystore.StatusNotPresent, 0},
		} {
			for n := 1; ; n++ {
				k := step.prepare(newKey())
				ctx, happened := p.interrupt(t, n)
				_, err := s.Apply(ctx, k.Key)
				if !happened() {
					require.NoError(t, err)
					require.Greater(t, n, 2)
					break
				}
				when := fmt.Sprintf("%s, after call %d", step.name, n)
				require.ErrorIs(t, err, keystore.ErrUnreachable, when)
				s = p.open(t)
				k.mustApply(t, s, step.status)
				require.Equal(t, step.copies, p.copies(t, k.Key), when)
				if step.status == keystore.StatusActive {
					p.mustUse(t, k.Name, k.values[k.InUse-1])
				}
			}
		}
	})

	t.Run("a foreign key has the name", func(t *testing.T) {
		k := newKey()
		free := p.createForeign(t, k.Name)
		decrypt := mustEncrypt(t, p, k.Name)
		h, err := s.Apply(t.Context(), k.Key)
		require.NoError(t, err)
		require.False(t, h.InSync)
		k.mustDiffer(t, s, keystore.StatusWrongKey)
		require.Zero(t, p.copies(t, k.Key))
		k.set(keystore.Inactive).mustApply(t, s, keystore.StatusWrongKey)
		k.set(keystore.Absent).mustApply(t, s, keystore.StatusNotPresent)
		require.NoError(t, decrypt())
		mustEncrypt(t, p, k.Name)
		free()
		k.set(keystore.Active).mustApply(t, s, keystore.StatusActive)

		other := newKey()
		other.Name, other.Memo = k.Name, k.Memo
		other.mustDiffer(t, s, keystore.StatusWrongKey)
		other.set(keystore.Absent).mustApply(t, s, keystore.StatusNotPresent)
		p.mustUse(t, k.Name, k.values[0])
	})

	for _, c := range changes {
		t.Run("by hand: "+c.name, func(t *testing.T) {
			k := newKey().rotate()
			id := k.mustApply(t, s, keystore.StatusActive).ID
			decrypt := mustEncrypt(t, p, k.Name)
			c.change(t, k, id)
			k.mustDiffer(t, s, c.status)
			k.mustApply(t, s, keystore.StatusActive)
			p.mustUse(t, k.Name, k.values[1])
			require.NoError(t, decrypt())
			require.Equal(t, 2+c.added, p.copies(t, k.Key))
		})
	}
}

func mustOpen(t *testing.T, settings external.Settings, c keystore.Connection, credentials keystore.Credentials) keystore.Keystore {
	t.Helper()
	s, err := external.Opener(settings)(c, credentials)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.Close()) })
	return s
}

// relay passes requests on to a service. It can lose the answer to a request that the service has
// carried out, and all later requests.
type relay struct {
	*httptest.Server
	left atomic.Int64 // requests until that happens
}

const never = 1 << 60

func newRelay(t *testing.T, target string, transport http.RoundTripper, start func(http.Handler) *httptest.Server) *relay {
	u, err := url.Parse(target)
	require.NoError(t, err)
	r, proxy := &relay{}, httputil.NewSingleHostReverseProxy(u)
	proxy.Transport = transport
	r.left.Store(never)
	r.Server = start(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
		body, _ := io.ReadAll(request.Body) // the server closes it when the answer begins, and the proxy may still read it then
		request.Body = io.NopCloser(bytes.NewReader(body))
		left := r.left.Add(-1)
		if left > 0 {
			proxy.ServeHTTP(w, request)
			return
		}
		if left == 0 {
			proxy.ServeHTTP(httptest.NewRecorder(), request)
		}
		panic(http.ErrAbortHandler)
	}))
	t.Cleanup(r.Close)
	return r
}

func (r *relay) interrupt(t *testing.T, n int) (context.Context, func() bool) {
	r.left.Store(int64(n))
	return t.Context(), func() bool { return r.left.Swap(never) <= 0 }
}

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}
