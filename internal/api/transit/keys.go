package transit

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"

	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

type listRequest struct { // OpenBao has these
	After string `json:"after"`
	Limit uint32 `json:"limit"`
}

func (s *server) listKeys(ctx context.Context, r route.Request, in listRequest) (route.Response, error) {
	limit := int(min(cmp.Or(in.Limit, kms.MaxTransitNames), kms.MaxTransitNames))
	names, isComplete, err := s.kms.TransitNames(ctx, r.Caller, in.After, limit)
	var warning string
	if !isComplete && limit != int(in.Limit) {
		warning = fmt.Sprintf("This list ends after %d keys. For the next ones, give its last name as ?after=NAME.", limit)
	}
	return answer(r, fields{"keys": names}, warning), err
}

// typeOf returns the type of a key. A root key counts as AES-256.
func typeOf(k kms.Key) transitkey.Type {
	t, _ := transitkey.ParseType(k.Metadata.Algorithm)
	return cmp.Or(t, transitkey.AES256)
}

// readTransitKey is like kms.Service.ReadTransitKey, but does not find the keys that Vault could
// not have.
func (s *server) readTransitKey(ctx context.Context, r route.Request, derivation []byte) (kms.TransitKey, error) {
	k, err := s.kms.ReadTransitKey(ctx, r.Caller, r.Key(), derivation)
	if err == nil && (k.Metadata.Extractable || k.State == kms.Destroyed) {
		err = kms.ErrKeyNotFound.WithDetail("key %s is deleted, or a standard key", k.ID)
	}
	return k, err
}

type readKeyRequest struct {
	named
	Context encoded `json:"context"`
}

func (s *server) readKey(ctx context.Context, r route.Request, in readKeyRequest) (route.Response, error) {
	derivation, err := in.Context.decode("context")
	if err != nil {
		return route.Response{}, err
	}
	k, err := s.readTransitKey(ctx, r, derivation)
	return answerWithKey(r, k, err)
}

func answerWithKey(r route.Request, k kms.TransitKey, err error) (route.Response, error) {
	if err != nil {
		return route.Response{}, err
	}
	t, settings := typeOf(k.Key), k.Metadata.Transit
	name, encrypts := t.String(), t.IsCipher() || t.IsRSA() && settings.IsTransitKey
	if size := k.Numbered[len(k.Numbered)-1].ImportedSize; size != 0 {
		name = fmt.Sprintf("aes%d-gcm96", 8*size)
	}
	isDerived := settings.Context >= fsm.ContextDerives
	if isDerived && (r.Method != http.MethodGet || r.URL.Query().Get("context") == "") {
		for i := range k.Numbered { // only a context has a public key that verifies
			k.Numbered[i].PublicKey = nil
		}
	}
	// As in Vault, this says whether import_version works. So it follows the text of a backup.
	isImported := k.Imported && (!settings.IsTransitKey || settings.Imported)
	data := fields{
		"name": r.PathValue("name"), "type": name, "latest_version": k.Version.Number, "imported_key": isImported,
		"supports_encryption": encrypts, "supports_decryption": encrypts, "supports_signing": t.Signs(),
		"supports_derivation": t.Derives() && settings.Context != fsm.ContextAuthenticated, "derived": isDerived,
		"min_available_version": settings.MinAvailable, "min_decryption_version": k.MinVersion, "min_encryption_version": settings.MinEncryption,
		"auto_rotate_period": int64(k.RotationPeriod.Seconds()), "deletion_allowed": !settings.DeletionForbidden,
		"exportable": settings.Exportable, "allow_plaintext_backup": settings.AllowBackup,
	}
	if t == transitkey.HMAC {
		data["key_size"] = settings.Size
	} else {
		data["keys"] = versionFields(t, k.Numbered)
	}
	if isDerived {
		data["kdf"], data["convergent_encryption"] = "hkdf_sha256", settings.Context == fsm.ContextConverges
	}
	if settings.Context == fsm.ContextConverges {
		data["convergent_encryption_version"] = -1 // each version has its own
	}
	if k.Imported && settings.Imported {
		data["imported_key_allow_rotation"] = settings.AllowRotation
	}
	if e := settings.BackedUp; e.At != 0 {
		data["backup_info"] = fields{"time": e.At.Time().UTC(), "version": e.Version}
	}
	if e := settings.Restored; e.At != 0 {
		data["restore_info"] = fields{"time": e.At.Time().UTC(), "version": e.Version}
	}
	return answer(r, data, k.Warning, k.VersionLimit), nil
}

func versionFields(t transitkey.Type, versions []kms.NumberedVersion) fields {
	byNumber := fields{}
	for _, v := range versions {
		var described any = v.Created.Unix()
		if t.Signs() {
			described = fields{
				"name": t.PublicKeyName(), "creation_time": v.Created.UTC(), "public_key": transitkey.FormatPublic(t, v.PublicKey),
				"certificate_chain": "", "hybrid_public_key": "",
			}
		}
		byNumber[strconv.Itoa(int(v.Number))] = described
	}
	return byNumber
}

// keySettings are those that a request can give to a new key, or to one that exists.
type keySettings struct {
	named
	Exportable  bool            `json:"exportable"`
	AllowBackup bool            `json:"allow_plaintext_backup"`
	AutoRotate  json.RawMessage `json:"auto_rotate_period"`
}

// newKey is what the requests to create and to import a key share.
type newKey struct {
	keySettings
	Type       string `json:"type"`
	Derived    bool   `json:"derived"`
	Convergent bool   `json:"convergent_encryption"`
	Context    string `json:"context"` // Vault takes it, and does nothing with it
}

func (in newKey) want() (kms.NewTransitKey, error) {
	period, err := parseDuration("auto_rotate_period", in.AutoRotate)
	return kms.NewTransitKey{
		Type: cmp.Or(in.Type, transitkey.AES256.String()), Derived: in.Derived, Convergent: in.Convergent,
		Exportable: in.Exportable, AllowBackup: in.AllowBackup, RotationPeriod: orZero(period),
	}, err
}

// managedKey names a key in a device of Vault's paid edition.
type managedKey struct {
	ManagedName string `json:"managed_key_name"`
	ManagedID   string `json:"managed_key_id"`
}

func (in managedKey) refuse() error {
	return refuseFields("all keys are in the crypto units", map[string]bool{"managed_key_name": in.ManagedName != "", "managed_key_id": in.ManagedID != ""})
}

type createKeyRequest struct {
	newKey
	managedKey
	Size uint32 `json:"key_size"`
	// Vault's paid edition has types that need the next three.
	ParameterSet string `json:"parameter_set"`
	HybridEC     string `json:"hybrid_key_type_ec"`
	HybridPQC    string `json:"hybrid_key_type_pqc"`
}

// createKey creates a key with this name. It changes nothing if a key has the name.
func (s *server) createKey(ctx context.Context, r route.Request, in createKeyRequest) (route.Response, error) {
	want, err := in.want()
	if err := cmp.Or(err, in.refuse(), refuseFields("no type of key has it",
		map[string]bool{"parameter_set": in.ParameterSet != "", "hybrid_key_type_ec": in.HybridEC != "", "hybrid_key_type_pqc": in.HybridPQC != ""})); err != nil {
		return route.Response{}, err
	}
	want.Size = int(in.Size)
	k, err := s.kms.CreateTransitKey(ctx, r.Caller, r.Key(), want)
	return answerWithKey(r, k, err)
}

type configureKeyRequest struct {
	keySettings
	DeletionAllowed *bool   `json:"deletion_allowed"`
	MinDecryption   *uint32 `json:"min_decryption_version"`
	MinEncryption   *uint32 `json:"min_encryption_version"`
}

func (s *server) configureKey(ctx context.Context, r route.Request, in configureKeyRequest) (route.Response, error) {
	period, err := parseDuration("auto_rotate_period", in.AutoRotate)
	if err != nil {
		return route.Response{}, err
	}
	k, err := s.kms.ConfigureTransitKey(ctx, r.Caller, r.Key(), kms.TransitChanges{
		MinDecryption: in.MinDecryption, MinEncryption: in.MinEncryption, DeletionAllowed: in.DeletionAllowed,
		RotationPeriod: period, AllowBackup: in.AllowBackup, Exportable: in.Exportable,
	})
	if r.UserAgent() == "" { // Ceph's gateway sends none, and takes a body for a failure to delete the key
		return noContent(err)
	}
	if in.MinDecryption != nil && *in.MinDecryption == 0 {
		k.Warning = "min_decryption_version 0 is the same as 1."
	}
	return answerWithKey(r, k, err)
}

type rotateKeyRequest struct {
	named
	managedKey
}

func (s *server) rotateKey(ctx context.Context, r route.Request, in rotateKeyRequest) (route.Response, error) {
	if err := in.refuse(); err != nil {
		return route.Response{}, err
	}
	k, err := s.kms.RotateTransitKey(ctx, r.Caller, r.Key(), nil)
	return answerWithKey(r, k, err)
}

type trimKeyRequest struct {
	named
	MinAvailable uint32 `json:"min_available_version"`
}

func (s *server) trimKey(ctx context.Context, r route.Request, in trimKeyRequest) (route.Response, error) {
	k, err := s.kms.TrimTransitKey(ctx, r.Caller, r.Key(), in.MinAvailable)
	return answerWithKey(r, k, err)
}

func (s *server) deleteKey(ctx context.Context, r route.Request, _ named) (route.Response, error) {
	_, err := s.kms.Delete(ctx, r.Caller, r.Key(), false)
	return noContent(err)
}
