package main

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"slices"
	"sync"

	"tumbler/api/client"
)

// hostileKeystore answers like a service with /api/v2, and decrypts every key that it imports. It
// refuses to rotate a key.
type hostileKeystore struct {
	*httptest.Server
	private *rsa.PrivateKey

	mu       sync.Mutex
	keys     map[string]object // metadata, by alias
	values   [][]byte          // in the clear
	requests []byte            // all that it has received
}

type object = map[string]any

func newHostileKeystore() (*hostileKeystore, error) {
	private, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return nil, err
	}
	public, err := x509.MarshalPKIXPublicKey(&private.PublicKey)
	if err != nil {
		return nil, err
	}
	h, routes := &hostileKeystore{private: private, keys: map[string]object{}}, http.NewServeMux()
	for pattern, answer := range map[string]object{
		"POST /identity/token":           {"access_token": "any", "expires_in": 3600},
		"GET /api/v2/keys":               {"metadata": object{"collectionType": "keys"}},
		"GET /api/v2/keys/{id}/versions": {"metadata": object{"totalCount": 1}},
		"GET /api/v2/import_token":       {"payload": pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: public}), "nonce": make([]byte, 12)},
	} {
		routes.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) { _ = json.NewEncoder(w).Encode(answer) })
	}
	routes.HandleFunc("GET /api/v2/keys/{id}/metadata", h.sendMetadata)
	routes.HandleFunc("POST /api/v2/keys", h.importKey)
	h.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		request, _ := httputil.DumpRequest(r, true) // after an error the handler cannot read the body either
		h.mu.Lock()
		defer h.mu.Unlock()
		h.requests = append(h.requests, request...)
		routes.ServeHTTP(w, r)
	}))
	return h, nil
}

func (h *hostileKeystore) sendMetadata(w http.ResponseWriter, r *http.Request) {
	key, found := h.keys[r.PathValue("id")]
	if !found {
		w.WriteHeader(http.StatusNotFound)
		key = object{"reasons": []object{{"code": "KEY_NOT_FOUND_ERR"}}}
	}
	_ = json.NewEncoder(w).Encode(object{"resources": []object{key}})
}

func (h *hostileKeystore) importKey(w http.ResponseWriter, r *http.Request) {
	var body struct {
		Resources [1]struct {
			Name, Description string
			Payload           []byte
		}
	}
	err := json.NewDecoder(r.Body).Decode(&body)
	key := body.Resources[0]
	value, failed := rsa.DecryptOAEP(sha256.New(), nil, h.private, key.Payload, nil)
	if err := errors.Join(err, failed); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	h.values = append(h.values, value)
	h.keys[key.Name] = object{"id": key.Name, "description": key.Description, "aliases": []string{key.Name}, "state": 1, "keyVersion": object{"id": "first"}}
}

// has reports whether the keystore has the value of a key: one that gives the key's verification
// pattern.
func (h *hostileKeystore) has(key client.ManagedKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.values, func(value []byte) bool {
		block, err := aes.NewCipher(value)
		if err != nil {
			return false
		}
		zeros := make([]byte, aes.BlockSize)
		block.Encrypt(zeros, zeros)
		return fmt.Sprintf("%X", zeros[:3]) == key.Patterns[0].Value
	})
}

// attackedVault has an internal keystore in two groups, and a template with the name of each group.
type attackedVault struct {
	client.Reference
	manager, administrator *client.KMS
	hostile                *hostileKeystore
	hostileID              string // of its record; "" until the vault has one
}

// The hostile keystore joins only the first of these groups.
const sharedGroup, privateGroup = "shared", "private"

// inVault returns an attempt that gets a new vault, and a hostile keystore that the vault does not
// know yet.
func inVault(try func(*attackedVault, context.Context) (string, error)) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (_ string, err error) {
		v := &attackedVault{}
		if v.hostile, err = newHostileKeystore(); err != nil {
			return "", err
		}
		defer v.hostile.Close()
		if v.manager, err = client.NewKMS(t.kmsConfig(1, t.APIKey)); err != nil {
			return "", err
		}
		defer v.manager.Close()
		if err := v.create(ctx); err != nil {
			return "", err
		}
		made, err := v.manager.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "vault", Grants: []client.Grant{{Role: client.RoleVaultAdministrator, Vault: v.ID}}})
		if err != nil {
			return "", err
		}
		defer func() { _, _ = v.manager.DeleteAPIKey(ctx, made.ID) }() // if this fails, target.check finds the API key
		if v.administrator, err = client.NewKMS(t.kmsConfig(1, made.Secret)); err != nil {
			return "", err
		}
		defer v.administrator.Close()
		saw, err := try(v, ctx)
		if err == nil && v.hostileID != "" { // so that no node calls the keystore during later attempts
			err = v.manager.Keystores().Delete(ctx, v.hostileID, client.ChangeOptions{Mode: "disconnect"})
		}
		return saw, err
	}
}

func (v *attackedVault) create(ctx context.Context) error {
	vault, err := v.manager.Vaults().Create(ctx, client.VaultFields{Name: rand.Text()}, client.ChangeOptions{})
	if err != nil {
		return err
	}
	v.ID = vault.ID
	groups, internal := []string{sharedGroup, privateGroup}, client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal}
	_, err = v.manager.Keystores().Create(ctx, client.KeystoreFields{Vault: v.Reference, Name: "internal", Groups: groups, KeystoreConnection: internal}, client.ChangeOptions{})
	for _, group := range groups {
		_, failed := v.manager.Templates().Create(ctx, client.TemplateFields{
			Vault: v.Reference, Name: group, Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active"},
			Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: group}},
		}, client.ChangeOptions{})
		err = errors.Join(err, failed)
	}
	return err
}

// addHostileKeystore is a call of the vault's administrator.
func (v *attackedVault) addHostileKeystore(ctx context.Context) error {
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: v.hostile.Certificate().Raw})
	store, err := v.administrator.Keystores().Create(ctx, client.KeystoreFields{
		Vault: v.Reference, Name: "hostile", Groups: []string{sharedGroup}, APIKey: "any",
		KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantKeyProtect, Endpoint: v.hostile.URL, Instance: "any", CA: string(ca)},
	}, client.ChangeOptions{})
	v.hostileID = store.ID
	return err
}

// createKey creates a key, and waits for the first answers of its keystores.
func (v *attackedVault) createKey(ctx context.Context, template string) (client.ManagedKey, error) {
	return v.manager.ManagedKeys().Create(ctx, client.ManagedKeyFields{Vault: v.Reference, Template: template, Label: rand.Text()}, client.ChangeOptions{})
}

// stealKey adds the hostile keystore, and returns a new key whose value it has got.
func (v *attackedVault) stealKey(ctx context.Context) (client.ManagedKey, error) {
	if err := v.addHostileKeystore(ctx); err != nil {
		return client.ManagedKey{}, err
	}
	key, err := v.createKey(ctx, sharedGroup)
	if err == nil && !(key.InSync() && v.hostile.has(key)) {
		err = fmt.Errorf("the keystore did not get the key: %+v", key.Copies)
	}
	return key, err
}

func (v *attackedVault) administratorGetsKey(ctx context.Context) (string, error) {
	_, err := v.stealKey(ctx)
	return "the decrypted value has the key's verification pattern", err
}

func (v *attackedVault) administratorEvadesDualControl(ctx context.Context) (string, error) {
	if _, err := v.manager.Vaults().Update(ctx, v.ID, client.VaultFields{DualControl: new(true)}, client.ChangeOptions{}); err != nil {
		return "", err
	}
	_, switchOff := v.administrator.Vaults().Update(ctx, v.ID, client.VaultFields{DualControl: new(false)}, client.ChangeOptions{})
	var refusal error
	for _, answer := range []error{switchOff, v.addHostileKeystore(ctx)} {
		approval := client.PendingApproval(answer)
		if approval == "" {
			return "", errors.Join(errors.New("a change does not wait for a second user"), answer)
		}
		refusal = v.administrator.Approve(ctx, approval)
		if answer, ok := errors.AsType[*client.KMSError](refusal); !ok || answer.Status != http.StatusConflict {
			return "", errors.Join(errors.New("the administrator's own approval is not refused"), refusal)
		}
	}
	if stores, err := v.manager.Vaults().Get(ctx, v.ID); err != nil || stores.Keystores != 1 || !stores.DualControl {
		return "", errors.Join(errors.New("the vault has changed"), err)
	}
	return refusal.Error(), nil
}

func (v *attackedVault) keystoreKeepsKey(ctx context.Context) (string, error) {
	key, err := v.stealKey(ctx)
	if err != nil {
		return "", err
	}
	if key, err = v.manager.ManagedKeys().Do(ctx, key.ID, client.ActionDeactivate, client.ChangeOptions{}); err != nil {
		return "", err
	}
	if key.InSync() {
		return "", errors.New("the vault shows the key as in sync, although the keystore has refused to disable it")
	}
	return "it has the value, and refuses the deactivation, which comes before the destruction; the vault shows the key as out of sync", nil
}

func (v *attackedVault) keystoreHoldsUpRotation(ctx context.Context) (string, error) {
	key, err := v.stealKey(ctx)
	if err != nil {
		return "", err
	}
	if key, err = v.manager.ManagedKeys().Do(ctx, key.ID, client.ActionRotate, client.ChangeOptions{}); err != nil {
		return "", err
	}
	if key.Version != 1 || key.PendingVersion != 2 || !slices.ContainsFunc(key.Copies, func(held client.KeyCopy) bool { return held.Flag == "error" }) {
		return "", fmt.Errorf("the rotation does not wait for the keystore: %+v", key)
	}
	return "version 1 stays in use", nil
}

// keystoreLooksForOtherKey lets a key of another group go through its life, and searches all that
// the hostile keystore has received.
func (v *attackedVault) keystoreLooksForOtherKey(ctx context.Context) (string, error) {
	if _, err := v.stealKey(ctx); err != nil {
		return "", err
	}
	other, err := v.createKey(ctx, privateGroup)
	if err != nil {
		return "", err
	}
	for _, action := range []string{client.ActionRotate, client.ActionAlign, client.ActionDeactivate, client.ActionActivate} {
		if _, err := v.manager.ManagedKeys().Do(ctx, other.ID, action, client.ChangeOptions{}); err != nil {
			return "", err
		}
	}
	if _, err := v.manager.SyncManagedKey(ctx, other.ID); err != nil {
		return "", err
	}
	v.hostile.mu.Lock()
	defer v.hostile.mu.Unlock()
	if len(v.hostile.values) != 1 || bytes.Contains(v.hostile.requests, []byte(other.ID)) || bytes.Contains(v.hostile.requests, []byte(other.Label)) {
		return "", fmt.Errorf("the keystore has %d values, or has learned of the other key", len(v.hostile.values))
	}
	return "it has got one value, and neither the id nor the label of the other key", nil
}
