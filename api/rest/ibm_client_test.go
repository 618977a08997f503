package rest_test

import (
	"encoding/base64"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/IBM/keyprotect-go-client/iam"
	"github.com/google/uuid"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func must[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func wantIBMError(t *testing.T, err error, status int, code kms.Code) {
	t.Helper()
	var ibmErr *kp.Error
	if !errors.As(err, &ibmErr) || ibmErr.StatusCode != status || len(ibmErr.Reasons) != 1 || ibmErr.Reasons[0].Code != string(code) {
		t.Fatalf("got %v, want %d %s", err, status, code)
	}
}

// TestIBMClient makes the calls that most users of IBM's client make.
func TestIBMClient(t *testing.T) {
	s := newTestServer(t)
	c, ctx := s.ibmClient(s.secret(kms.RoleManager)), t.Context()

	root := must[*kp.Key](t)(c.CreateRootKey(ctx, "root", nil))
	if root.ID == "" || root.State != int(kp.Active) || root.Extractable || root.CreationDate == nil || root.KeyVersion.ID != root.ID || root.CRN == "" {
		t.Fatalf("created %+v", root)
	}
	material := base64.StdEncoding.EncodeToString([]byte("0123456789abcdef01234567"))
	imported := must[*kp.Key](t)(c.CreateImportedRootKey(ctx, "imported", nil, material, "", ""))
	if !imported.Imported || imported.Payload != "" {
		t.Fatalf("imported %+v", imported)
	}
	standard := must[*kp.Key](t)(c.CreateKeyWithOptions(ctx, "standard", true, kp.WithPayload(material, nil, nil, false),
		kp.WithDescription("a description"), kp.WithAliases([]string{"standard-alias"}), kp.WithTags([]string{"tag"})))
	if got := must[*kp.Key](t)(c.GetKey(ctx, "standard-alias")); got.Payload != material || got.ID != standard.ID || got.Description != "a description" {
		t.Fatalf("got %+v", got)
	}
	if got := must[*kp.Key](t)(c.GetKeyMetadata(ctx, standard.ID)); got.Payload != "" || got.Name != "standard" {
		t.Fatalf("metadata %+v", got)
	}
	generated := must[*kp.Key](t)(c.CreateStandardKey(ctx, "generated", nil))
	if raw, err := base64.StdEncoding.DecodeString(generated.Payload); err != nil || len(raw) != 32 {
		t.Fatalf("made %q", generated.Payload)
	}

	if keys := must[*kp.Keys](t)(c.GetKeys(ctx, 0, 0)); len(keys.Keys) != 4 || keys.Metadata.NumberOfKeys != 4 {
		t.Fatalf("%d keys, collectionTotal %d", len(keys.Keys), keys.Metadata.NumberOfKeys)
	}
	search, sort, limit := "ROOT", "-creationDate", uint32(1)
	options := &kp.ListKeysOptions{Search: &search, Sort: &sort, Limit: &limit, State: []kp.KeyState{kp.Active}}
	if keys := must[*kp.Keys](t)(c.ListKeys(ctx, options)); len(keys.Keys) != 1 || keys.Keys[0].ID != root.ID {
		t.Fatalf("listed %+v", keys)
	}

	plain := []byte(base64.StdEncoding.EncodeToString([]byte("a data key")))
	aad := &[]string{"one", "two"}
	wrapped := must[[]byte](t)(c.Wrap(ctx, root.ID, plain, aad))
	if got := must[[]byte](t)(c.Unwrap(ctx, root.ID, wrapped, aad)); string(got) != string(plain) {
		t.Fatalf("unwrapped %q", got)
	}
	_, err := c.Unwrap(ctx, root.ID, wrapped, nil)
	wantIBMError(t, err, http.StatusUnprocessableEntity, kms.ErrInvalidCiphertext.Code)
	dek, sealed, err := c.WrapCreateDEK(ctx, root.ID, nil)
	if err != nil || string(must[[]byte](t)(c.Unwrap(ctx, root.ID, sealed, nil))) != string(dek) {
		t.Fatalf("a data key that the service made: %v", err)
	}
	v2 := must[*kp.KeyActionResponse](t)(c.WrapCreateDEKV2(ctx, root.ID, nil))
	versions := must[*kp.KeyVersions](t)(c.ListKeyVersions(ctx, root.ID, nil))
	if versions.KeyVersion[0].ID != v2.KeyVersion.ID || v2.KeyVersion.CreationDate == nil {
		t.Fatalf("wrapped under %+v, versions %+v", v2.KeyVersion, versions)
	}

	if err := c.RotateV2(ctx, root.ID, nil); err != nil {
		t.Fatal(err)
	}
	got, rewrapped, err := c.UnwrapV2(ctx, root.ID, wrapped, aad)
	if err != nil || string(got) != string(plain) || len(rewrapped) == 0 {
		t.Fatalf("after a rotation: %v, %q, %q", err, got, rewrapped)
	}

	if deleted := must[*kp.Key](t)(c.DeleteKey(ctx, root.ID, kp.ReturnRepresentation)); deleted.State != int(kp.Destroyed) || !*deleted.Deleted ||
		*deleted.PurgeAllowed {
		t.Fatalf("deleted %+v", deleted)
	}
	if none := must[*kp.Key](t)(c.DeleteKey(ctx, imported.ID, kp.ReturnMinimal, kp.ForceOpt{Force: true})); none != nil {
		t.Fatalf("a minimal answer holds %+v", none)
	}
	if got := must[*kp.Key](t)(c.GetKeyMetadata(ctx, root.ID)); got.State != int(kp.Destroyed) {
		t.Fatalf("metadata of a deleted key: %+v", got)
	}
	_, err = c.Wrap(ctx, root.ID, plain, nil)
	wantIBMError(t, err, http.StatusConflict, kms.ErrKeyState.Code)
	_, err = c.PurgeKey(ctx, root.ID, kp.ReturnMinimal)
	wantIBMError(t, err, http.StatusForbidden, kms.ErrForbidden.Code)
	_, err = s.ibmClient(s.secret(kms.RoleKeyPurge)).PurgeKey(ctx, root.ID, kp.ReturnMinimal)
	wantIBMError(t, err, http.StatusConflict, kms.ErrTooEarly.Code)
	s.clock.Store(int64(40 * time.Second))
	if restored := must[*kp.Key](t)(c.RestoreKey(ctx, root.ID)); restored.State != int(kp.Active) {
		t.Fatalf("restored %+v", restored)
	}
}

func TestIBMClientErrors(t *testing.T) {
	s := newTestServer(t)
	ctx := t.Context()
	manager, reader := s.ibmClient(s.secret(kms.RoleManager)), s.ibmClient(s.secret(kms.RoleReader))
	key := must[*kp.Key](t)(manager.CreateRootKey(ctx, "root", nil))
	_, err := reader.CreateRootKey(ctx, "root", nil)
	wantIBMError(t, err, http.StatusForbidden, kms.ErrForbidden.Code)
	_, err = reader.DeleteKey(ctx, key.ID, kp.ReturnMinimal)
	wantIBMError(t, err, http.StatusForbidden, kms.ErrForbidden.Code)
	must[[]byte](t)(reader.Wrap(ctx, key.ID, []byte("AAAA"), nil))
	_, err = reader.Wrap(ctx, key.ID, []byte("AAAA"), &[]string{"\xff"}) // the client replaces the invalid byte with U+FFFD
	wantIBMError(t, err, http.StatusBadRequest, kms.ErrBadBody.Code)
	_, err = reader.GetKeyMetadata(ctx, "no-such-key")
	wantIBMError(t, err, http.StatusNotFound, kms.ErrKeyNotFound.Code)
	must[*kp.KMIPAdapters](t)(manager.GetKMIPAdapters(ctx, nil))
	_, err = reader.GetKMIPAdapters(ctx, nil)
	wantIBMError(t, err, http.StatusForbidden, kms.ErrForbidden.Code)
	_, err = reader.GetKeys(kp.NewContextWithAuth(ctx, "Bearer nonsense"), 0, 0)
	wantIBMError(t, err, http.StatusUnauthorized, kms.ErrUnauthorized.Code)
	s.clock.Store(int64(time.Hour))
	_, err = reader.GetKeys(ctx, 0, 0)
	wantIBMError(t, err, http.StatusUnauthorized, kms.ErrTokenExpired.Code)
	var wrong iam.Error
	if _, err := s.ibmClient("tumbler_wrong").GetKeys(ctx, 0, 0); !errors.As(err, &wrong) || wrong.ErrorCode != string(kms.ErrAPIKeyNotFound.Code) ||
		wrong.Context.RequestID == "" {
		t.Fatalf("a wrong API key: %v", err)
	}
}

// TestIBMClientSurprises shows two effects of IBM's client that docs/use/programs/go-client.md
// warns of.
func TestIBMClientSurprises(t *testing.T) {
	s := newTestServer(t)
	c, id := s.ibmClient(s.secret(kms.RoleManager)), uuid.New()
	ctx := kp.NewContextWithCorrelationID(t.Context(), &id)
	key := must[*kp.Key](t)(c.CreateImportedRootKey(ctx, "imported", nil, "", "", ""))
	if key.Imported {
		t.Fatalf("an empty payload was imported: %+v", key)
	}
	for range 2 {
		if err := c.Rotate(ctx, key.ID, ""); err != nil {
			t.Fatal(err)
		}
	}
	if versions := must[*kp.KeyVersions](t)(c.ListKeyVersions(ctx, key.ID, nil)); len(versions.KeyVersion) != 2 {
		t.Fatalf("two rotations with the same correlation id must make one new version; the versions are %+v", versions)
	}
}

// TestIBMClientDuringMasterKeyRotation checks that a rejected call has status 409. IBM's client
// repeats a call for minutes if the status is 500 or more.
func TestIBMClientDuringMasterKeyRotation(t *testing.T) {
	s := newTestServer(t)
	ctx := t.Context()
	c := s.ibmClient(s.secret(kms.RoleManager))
	key := must[*kp.Key](t)(c.CreateRootKey(ctx, "root", nil))
	s.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	s.cluster.AdvanceTo(fsm.StateRewrapping)
	_, err := c.CreateRootKey(ctx, "root", nil)
	if err == nil || !strings.Contains(err.Error(), "MASTER_KEY_ROTATION_IN_PROGRESS") {
		t.Fatal(err)
	}
	wantIBMError(t, c.Rotate(ctx, key.ID, ""), http.StatusConflict, "MASTER_KEY_ROTATION_IN_PROGRESS")
	dek, sealed, err := c.WrapCreateDEK(ctx, key.ID, nil)
	if err != nil || string(must[[]byte](t)(c.Unwrap(ctx, key.ID, sealed, nil))) != string(dek) {
		t.Fatal(err)
	}
	must[*kp.Keys](t)(c.GetKeys(ctx, 0, 0))
	must[*kp.Key](t)(c.DeleteKey(ctx, key.ID, kp.ReturnMinimal))
}

func TestIBMClientOfUninitializedInstance(t *testing.T) {
	s := newTestServerWith(t, testcluster.Options{Uninitialized: true})
	c := s.ibmClient(s.cluster.APIKey)
	var ibmErr iam.Error
	if _, err := c.GetKeys(t.Context(), 0, 0); !errors.As(err, &ibmErr) || ibmErr.HTTPResponse.StatusCode != http.StatusConflict ||
		ibmErr.ErrorCode != string(kms.ErrNotInitialized.Code) {
		t.Fatal(err)
	}
}
