package transit

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
)

// rootKeyType is the type that a root key has in the transit interface.
const rootKeyType = "aes256-gcm96"

func transitType(k kms.Key) string { return cmp.Or(k.Metadata.Algorithm, rootKeyType) }

// listKeys returns the aliases of all keys but standard keys, and the ids of those without an
// alias.
func (s *server) listKeys(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	page, err := s.kms.List(ctx, r.Caller, kms.ListOptions{Limit: kms.MaxPageSize, Extractable: new(false)})
	if err != nil {
		return route.Response{}, err
	}
	defer page.Close()
	names, warnings := []string{}, []string(nil)
	err = page.Each(func(k kms.Key) error {
		for _, alias := range k.Metadata.Aliases {
			names = append(names, transitName(alias))
		}
		if len(k.Metadata.Aliases) == 0 {
			names = append(names, k.ID)
		}
		return nil
	})
	if slices.Sort(names); page.Len() == kms.MaxPageSize {
		warnings = append(warnings, fmt.Sprintf("This list ends after %d keys. `tumbler kms key list` shows all.", kms.MaxPageSize))
	}
	return answer(r, fields{"keys": names}, warnings...), err
}

// publicKeyNames has the name that Vault gives to the public keys of a type, unless it is the type
// itself.
var publicKeyNames = map[string]string{"ecdsa-p256": "P-256", "ecdsa-p384": "P-384", "ecdsa-p521": "P-521"}

func (s *server) readKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	key, versions, err := s.kms.NumberedVersions(ctx, r.Caller, r.Key())
	if err == nil && (key.Metadata.Extractable || key.State == kms.Destroyed) {
		err = kms.ErrKeyNotFound.WithDetail("key %s is deleted, or a standard key", key.ID)
	}
	if err != nil {
		return route.Response{}, err
	}
	kind, signs, byNumber := transitType(key), key.Metadata.Algorithm != "", fields{}
	if size := versions[len(versions)-1].ImportedSize; size != 0 {
		kind = fmt.Sprintf("aes%d-gcm96", 8*size)
	}
	for _, v := range versions {
		var described any = v.Created.Unix()
		if signs {
			described = fields{"name": cmp.Or(publicKeyNames[kind], kind), "creation_time": v.Created.UTC(), "public_key": formatPublicKey(kind, v.PublicKey)}
		}
		byNumber[strconv.Itoa(int(v.Number))] = described
	}
	return answer(r, fields{
		"name": transitName(r.Key()), "type": kind, "keys": byNumber, "latest_version": versions[len(versions)-1].Number, "imported_key": key.Imported,
		"supports_encryption": !signs, "supports_decryption": !signs, "supports_signing": signs, "supports_derivation": false,
		"min_available_version": 0, "min_decryption_version": key.MinVersion, "min_encryption_version": 0, "auto_rotate_period": 0,
		"derived": false, "exportable": false, "allow_plaintext_backup": false, "deletion_allowed": true,
	}), nil
}

// formatPublicKey returns a SubjectPublicKeyInfo in PEM. Of Ed25519, Vault has only the key itself,
// which is at the end.
func formatPublicKey(kind string, der []byte) string {
	switch {
	case der == nil:
		return ""
	case kind == "ed25519":
		return base64.StdEncoding.EncodeToString(der[len(der)-ed25519.PublicKeySize:])
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
}

// keySettings are settings of Vault that every key has in only one way here. Clients send them with
// their default values.
type keySettings struct {
	Exportable loose[bool]     `json:"exportable"`
	Backup     loose[bool]     `json:"allow_plaintext_backup"`
	AutoRotate json.RawMessage `json:"auto_rotate_period"`
}

func (k keySettings) check() error {
	if k.Exportable.value || k.Backup.value {
		return kms.ErrInvalidField.WithDetail("exportable, allow_plaintext_backup: no key leaves the crypto units")
	}
	if !slices.Contains([]string{"", "null", "0", "0s"}, strings.Trim(string(k.AutoRotate), `"`)) {
		return kms.ErrInvalidField.WithDetail("auto_rotate_period: give the key a rotation policy instead, with `tumbler kms key-policy set`")
	}
	return nil
}

type createKeyRequest struct {
	keySettings
	Type       string      `json:"type"`
	Derived    loose[bool] `json:"derived"`
	Convergent loose[bool] `json:"convergent_encryption"`
}

// createKey creates a key with this name and alias. It changes nothing if a key of the same type
// has the alias.
func (s *server) createKey(ctx context.Context, r route.Request, in createKeyRequest) (route.Response, error) {
	var warnings []string
	want := kms.NewKey{Name: transitName(r.Key()), Aliases: []string{r.Key()}, Algorithm: in.Type}
	switch {
	case in.Type == "" || in.Type == rootKeyType:
		want.Algorithm = ""
	case in.Type == "chacha20-poly1305": // Ceph asks for it, and never sees the algorithm
		want.Algorithm, warnings = "", []string{"The key has the type " + rootKeyType + "."}
	case !slices.Contains(kms.SigningAlgorithms(), in.Type):
		return route.Response{}, kms.ErrInvalidField.WithDetail("type: %.40q is neither %s nor one of %v", in.Type, rootKeyType, kms.SigningAlgorithms())
	}
	if in.Convergent.value || in.Derived.value && want.Algorithm != "" {
		return route.Response{}, kms.ErrInvalidField.WithDetail("convergent encryption and derived signing keys are not supported")
	}
	if in.Derived.value {
		warnings = append(warnings, "No key is derived, and a context is optional. A ciphertext can be decrypted only with its own context.")
	}
	if err := in.check(); err != nil {
		return route.Response{}, err
	}
	_, err := s.kms.Create(ctx, r.Caller, want)
	if errors.Is(err, kms.ErrAliasTaken) || errors.Is(err, kms.ErrRotationInProgress) {
		switch key, failed := s.kms.Metadata(ctx, r.Caller, r.Key()); {
		case failed != nil || key.Metadata.Extractable: // the error of Create stays
		case key.Metadata.Algorithm == want.Algorithm:
			warnings, err = []string{"The key exists already."}, nil
		default:
			err = kms.ErrAliasTaken.WithDetail("a key with this name exists, and has the type %s", cmp.Or(key.Metadata.Algorithm, rootKeyType))
		}
	}
	if warnings == nil {
		return route.Response{Status: http.StatusNoContent}, err
	}
	return answer(r, nil, warnings...), err
}

type configureKeyRequest struct {
	keySettings
	DeletionAllowed *loose[bool]   `json:"deletion_allowed"`
	MinDecryption   *loose[uint32] `json:"min_decryption_version"`
	MinEncryption   loose[uint32]  `json:"min_encryption_version"`
}

// configureKey changes min_decryption_version. Of the other settings it accepts the values
// that every key has, since programs set deletion_allowed before they delete a key.
func (s *server) configureKey(ctx context.Context, r route.Request, in configureKeyRequest) (route.Response, error) {
	key, err := s.kms.Metadata(ctx, r.Caller, r.Key())
	lowest := key.MinVersion
	if in.MinDecryption != nil {
		lowest = max(in.MinDecryption.value, 1) // as in Vault
	}
	switch {
	case err != nil:
	case in.DeletionAllowed != nil && !in.DeletionAllowed.value:
		err = kms.ErrInvalidField.WithDetail("deletion_allowed: roles and the policy for dual authorization say who may delete a key")
	case in.MinEncryption.value != 0 && in.MinEncryption.value != lowest:
		err = kms.ErrInvalidField.WithDetail("min_encryption_version must be 0 or %d: "+
			"min_decryption_version is also the lowest version that encrypts and signs", lowest)
	default:
		err = in.check()
	}
	if err == nil && lowest != key.MinVersion { // a request that changes nothing needs no Manager
		_, err = s.kms.SetMinVersion(ctx, r.Caller, key.ID, lowest)
	}
	return route.Response{Status: http.StatusNoContent}, err
}

func (s *server) rotateKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return route.Response{Status: http.StatusNoContent}, s.kms.Rotate(ctx, r.Caller, r.Key(), nil, nil)
}

func (s *server) deleteKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	_, err := s.kms.Delete(ctx, r.Caller, r.Key(), false)
	return route.Response{Status: http.StatusNoContent}, err
}
