package transit

import (
	"cmp"
	"context"
	"crypto"
	"encoding/base64"
	"slices"
	"strconv"
	"strings"

	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// The calls in this file bring keys in, and take them out.

func (s *server) wrappingKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	der, err := s.kms.WrappingKey(ctx, r.Caller)
	return answer(r, fields{"public_key": transitkey.FormatPublic(transitkey.RSA4096, der)}), err
}

// wrappingHash returns the hash function for OAEP.
func wrappingHash(name string) (crypto.Hash, error) {
	hash := map[string]crypto.Hash{
		"SHA1": crypto.SHA1, "SHA224": crypto.SHA224, "SHA256": crypto.SHA256, "SHA384": crypto.SHA384, "SHA512": crypto.SHA512,
	}[strings.ToUpper(cmp.Or(name, "SHA256"))]
	if hash == 0 {
		return 0, kms.ErrInvalidField.WithDetail("the hash function must be SHA1, SHA224, SHA256, SHA384 or SHA512, not %.40q", name)
	}
	return hash, nil
}

type material struct {
	Ciphertext encoded `json:"ciphertext"`
	Hash       string  `json:"hash_function"`
	PublicKey  string  `json:"public_key"`
}

func (in material) imported() (m *kms.ImportedMaterial, err error) {
	m = new(kms.ImportedMaterial)
	if len(in.Ciphertext) == 0 {
		if m.PublicKey, err = transitkey.ParsePublic(in.PublicKey); err != nil {
			return nil, kms.ErrInvalidField.WithDetail("give ciphertext, or public_key in PEM")
		}
		return m, nil
	}
	var badHash error
	m.Hash, badHash = wrappingHash(in.Hash)
	m.Wrapped, err = in.Ciphertext.decode("ciphertext")
	if m.Wrapped == nil { // the text has only line breaks
		m.Wrapped = []byte{}
	}
	return m, cmp.Or(badHash, err)
}

type importRequest struct {
	newKey
	material
	AllowRotation bool `json:"allow_rotation"`
}

func (s *server) importKey(ctx context.Context, r route.Request, in importRequest) (route.Response, error) {
	want, badSettings := in.want()
	m, badMaterial := in.imported()
	if err := cmp.Or(badSettings, badMaterial, refuseFields("only a generated key can have it", map[string]bool{"convergent_encryption": in.Convergent})); err != nil {
		return route.Response{}, err
	}
	want.Type, want.Import, want.AllowRotation = strings.ToLower(want.Type), m, in.AllowRotation
	_, err := s.kms.CreateTransitKey(ctx, r.Caller, r.Key(), want)
	return noContent(err)
}

type importVersionRequest struct {
	named
	material
	Version uint32 `json:"version"`
}

func (s *server) importVersion(ctx context.Context, r route.Request, in importVersionRequest) (route.Response, error) {
	m, err := in.imported()
	if err := cmp.Or(err, refuseFields("a version never changes, so import the private key as the next one", map[string]bool{"version": in.Version != 0})); err != nil {
		return route.Response{}, err
	}
	_, err = s.kms.RotateTransitKey(ctx, r.Caller, r.Key(), m)
	return noContent(err)
}

type restoreRequest struct {
	named
	Backup    encoded `json:"backup"`
	Encrypted encoded `json:"encrypted_backup"` // in place of backup; Vault lacks it
	Force     bool    `json:"force"`            // no restore replaces a key
}

func (s *server) restore(ctx context.Context, r route.Request, in restoreRequest) (route.Response, error) {
	defer clear(in.Backup)
	backup := kms.TransitBackup{IsEncrypted: in.Encrypted != nil}
	var err error
	if backup.IsEncrypted {
		backup.Text, err = in.Encrypted.decode("encrypted_backup")
	} else {
		backup.Text, err = in.Backup.decode("backup")
	}
	if err != nil {
		return route.Response{}, err
	}
	warning, err := s.kms.RestoreTransitKey(ctx, r.Caller, r.PathValue("option"), backup)
	if warning != "" {
		return answer(r, nil, warning), err
	}
	return noContent(err)
}

func (s *server) backUp(ctx context.Context, r route.Request, _ named) (route.Response, error) {
	backup, warnings, err := s.kms.BackUpTransitKey(ctx, r.Caller, r.Key())
	defer clear(backup)
	return answer(r, fields{"backup": base64.StdEncoding.EncodeToString(backup)}, warnings...), err
}

type exportRequest struct {
	named
	Kind    inPath `json:"type"`
	Version inPath `json:"version"`
	// Format is OpenBao's. It also has der and pem.
	Format string `json:"format"`
}

// versions reads which versions a path asks for: all, "latest", or one such as 2 or v2.
func (in exportRequest) versions(r route.Request) (want kms.ExportRequest, err error) {
	text := r.PathValue("option")
	if want.Latest = text == "latest"; text != "" && !want.Latest {
		number, err := strconv.ParseUint(strings.TrimPrefix(text, "v"), 10, 32)
		if want.Version = uint32(number); err != nil || number == 0 {
			return want, kms.ErrInvalidField.WithDetail("the version must be latest, or a number from 1")
		}
	}
	return want, refuseFields("keys have the format that Vault gives them", map[string]bool{"format": in.Format != ""})
}

// answerWithVersions returns the answer of an export. byNumber has the text of each version.
func answerWithVersions(r route.Request, k kms.Key, byNumber map[uint32]string) route.Response {
	keys := map[string]string{}
	for number, text := range byNumber {
		if t := typeOf(k); !t.IsRSA() { // as in Vault
			text = strings.TrimSpace(text)
		}
		keys[strconv.Itoa(int(number))] = text
	}
	return answer(r, fields{"name": r.PathValue("name"), "type": typeOf(k).String(), "keys": keys})
}

func (s *server) exportPublicKey(ctx context.Context, r route.Request, in exportRequest) (route.Response, error) {
	want, err := in.versions(r)
	if err != nil {
		return route.Response{}, err
	}
	k, err := s.readTransitKey(ctx, r, nil)
	if err != nil {
		return route.Response{}, err
	}
	if want.Latest {
		want.Version = k.Version.Number
	}
	texts := map[uint32]string{}
	for _, v := range k.Numbered {
		if want.Version == 0 || want.Version == v.Number {
			texts[v.Number] = transitkey.FormatPublic(typeOf(k.Key), v.PublicKey)
		}
	}
	if len(texts) == 0 || !typeOf(k.Key).Signs() {
		return route.Response{}, kms.ErrInvalidField.WithDetail("the key has no public key, or not this version, or it is below min_decryption_version")
	}
	return answerWithVersions(r, k.Key, texts), nil
}

func (s *server) exportKey(ctx context.Context, r route.Request, in exportRequest) (route.Response, error) {
	want, err := in.versions(r)
	if want.Kind = r.PathValue("type"); !slices.Contains([]string{"encryption-key", "signing-key", "hmac-key"}, want.Kind) {
		err = kms.ErrInvalidField.WithDetail("the type of an export must be encryption-key, signing-key, hmac-key or public-key")
	}
	if err != nil {
		return route.Response{}, err
	}
	return s.export(ctx, r, want)
}

type wrappedExportRequest struct {
	Source      inPath `json:"source"`
	Destination inPath `json:"destination"`
	Version     inPath `json:"version"`
	Hash        string `json:"hash"`
}

// exportWrappedKey returns a key as the import of another server takes it.
func (s *server) exportWrappedKey(ctx context.Context, r route.Request, in wrappedExportRequest) (route.Response, error) {
	want, badVersion := exportRequest{}.versions(r)
	hash, badHash := wrappingHash(in.Hash)
	destination, ok := kms.TransitAlias(r.Caller.Mount, r.PathValue("destination"))
	if !ok {
		return route.Response{}, errBadName
	}
	if err := cmp.Or(badVersion, badHash); err != nil {
		return route.Response{}, err
	}
	want.Destination, want.Hash = destination, hash
	return s.export(ctx, r, want)
}

func (s *server) export(ctx context.Context, r route.Request, want kms.ExportRequest) (route.Response, error) {
	k, secrets, err := s.kms.ExportTransitKey(ctx, r.Caller, r.Key(), want)
	t, texts := typeOf(k), map[uint32]string{}
	if want.Kind == "hmac-key" || want.Destination != "" { // these are bytes for all types
		t = transitkey.HMAC
	}
	for number, secret := range secrets {
		if err == nil {
			texts[number], err = transitkey.FormatSecret(t, secret)
		}
		clear(secret)
	}
	return answerWithVersions(r, k, texts), err
}
