package migrate

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/format/transitkey"
)

// description is what either side says about a key.
type description struct {
	Type              string
	Versions          map[uint32]json.RawMessage `json:"keys"` // a key of the type hmac has none
	Latest            uint32                     `json:"latest_version"`
	MinDecryption     uint32                     `json:"min_decryption_version"`
	MinEncryption     uint32                     `json:"min_encryption_version"`
	MinAvailable      uint32                     `json:"min_available_version"`
	Derived           bool
	KDF               string
	Convergent        bool `json:"convergent_encryption"`
	ConvergentVersion int  `json:"convergent_encryption_version"`
	Exportable        bool
	AllowBackup       bool  `json:"allow_plaintext_backup"`
	Imported          bool  `json:"imported_key"`
	AutoRotate        int64 `json:"auto_rotate_period"`
	IsDeleted         *bool `json:"soft_deleted"` // only OpenBao has the field
}

// mostVersions has how many versions fit into one restore, for the types with large material.
var mostVersions = map[string]uint32{"rsa-2048": 830, "rsa-3072": 570, "rsa-4096": 430, "hmac": 1900}

// obstacle returns why a key of Vault cannot be copied, or nil.
func (d description) obstacle(name string) error {
	_, unknown := transitkey.ParseType(d.Type)
	most := cmp.Or(mostVersions[d.Type], maxVersions)
	const again = " Make a new key here, and let your programs encrypt or sign their data again."
	switch {
	case unknown != nil:
		return bulk.Reason{Code: "type", Advice: "Tumbler lacks the type of these keys." + again}
	case d.Derived && d.KDF != "hkdf_sha256" && (!d.Imported || d.IsDeleted != nil), d.ConvergentVersion == 1, d.ConvergentVersion == 2:
		return bulk.Reason{Code: "old-derivation", Advice: "These keys derive or converge in an old way, which Tumbler lacks." + again}
	case d.IsDeleted != nil && *d.IsDeleted:
		return bulk.Reason{Code: "deleted", Advice: "These keys are deleted in OpenBao. If you need one, call soft-delete-restore there."}
	case len(name) > 512:
		return bulk.Reason{Code: "name", Advice: "The name of a key can have 512 bytes. Restore a backup of the key under another name."}
	case d.Latest >= max(d.MinAvailable, 1)+most:
		return bulk.Reason{Code: "versions", Advice: fmt.Sprintf("A key of the type %s can bring %d versions. Trim these keys in Vault.", d.Type, most)}
	}
	return nil
}

// pair is what a description says about a version of a key that signs.
type pair struct {
	PublicKey   string `json:"public_key"`
	Certificate string `json:"certificate_chain"`
}

func (d description) pair(version uint32) (p pair) {
	_ = json.Unmarshal(d.Versions[version], &p) // a symmetric key has a number here
	return p
}

func (d description) hasCertificate() bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(d.Versions)), func(version uint32) bool { return d.pair(version).Certificate != "" })
}

var (
	errDifferent = bulk.Reason{Code: "different", Advice: "The key with this name here is another one, or has another version with the same number. " +
		"Copy the key into another mount, with --only and --to-mount."}
	errBehind = bulk.Reason{Code: "behind", Advice: "Vault has rotated these keys since they were copied. " +
		"If no program has used a newer version here, delete the copy, and run the command again."}
)

// prove returns nil if the key here can do all that the key in Vault can do now.
func (m *vaultMove) prove(ctx context.Context, path string, theirs, ours description) error {
	if theirs.Type != ours.Type || theirs.Derived != ours.Derived || theirs.Convergent != ours.Convergent {
		return errDifferent
	}
	for number := range theirs.Versions {
		if ours.Versions[number] != nil && theirs.pair(number).PublicKey != ours.pair(number).PublicKey {
			return errDifferent
		}
	}
	// Vault makes nothing with lower versions.
	lowest, latest := max(theirs.MinDecryption, theirs.MinEncryption, ours.MinDecryption, 1), min(theirs.Latest, ours.Latest)
	var err error
	if lowest <= latest {
		err = m.proveVersions(ctx, path, theirs, ours, lowest, latest)
	}
	switch {
	case client.HasReason(err, "INVALID_FIELD_ERR"): // such as a version that is missing here
		return errDifferent
	case err != nil:
		return err
	case theirs.Latest > ours.Latest:
		return errBehind
	case ours.MinDecryption > max(theirs.MinDecryption, 1) || lowest > latest:
		return bulk.Reason{Code: "switched-off", Advice: "Versions that work in Vault are switched off or trimmed here. " +
			"Give min_decryption_version the same value on both sides."}
	case m.isExportable && !ours.Exportable:
		return bulk.Reason{Code: "copy-not-exportable", Advice: "These keys were copied without --exportable, and a key never becomes exportable. " +
			"Delete the copy and run the command again, or leave the flag out."}
	}
	return nil
}

func (m *vaultMove) proveVersions(ctx context.Context, path string, theirs, ours description, lowest, latest uint32) error {
	kind, _ := transitkey.ParseType(theirs.Type)
	if kind.IsCipher() {
		versions := slices.DeleteFunc(slices.Sorted(maps.Keys(theirs.Versions)), func(number uint32) bool { return number < lowest || number > latest })
		if err := m.proveCiphertexts(ctx, path, versions); err != nil {
			return err
		}
	}
	for _, version := range slices.Compact([]uint32{lowest, latest}) {
		if kind.Signs() {
			if err := m.provePair(ctx, path, kind, version, theirs.Imported, version >= ours.MinEncryption); err != nil {
				return err
			}
		}
		if err := m.proveSignature(ctx, path, "hmac", "hmac", version); err != nil {
			return err
		}
	}
	return nil
}

// provePair also shows that the private key is here. An imported version may have none in Vault.
func (m *vaultMove) provePair(ctx context.Context, path string, kind transitkey.Type, version uint32, isImported, signsHere bool) error {
	err := m.proveSignature(ctx, path, "sign", "signature", version)
	if r, ok := errors.AsType[*refusal](err); ok && isImported && r.status != http.StatusForbidden && r.isAboutTheCall() {
		return nil
	}
	switch {
	case err != nil:
		return err
	case kind.IsRSA():
		return m.proveCiphertexts(ctx, path, []uint32{version})
	case signsHere:
		return m.call(ctx, http.MethodPost, "sign/"+path, fields{"input": proofContext, "context": proofContext, "key_version": version}, nil)
	}
	return nil
}

// proofContext goes with every proof. A key that is not derived must ignore it.
var proofContext = []byte("tumbler migrate")

func (m *vaultMove) proveCiphertexts(ctx context.Context, path string, versions []uint32) error {
	type item struct {
		Version    uint32 `json:"key_version,omitempty"`
		Plaintext  []byte `json:"plaintext,omitempty"`
		Ciphertext string `json:"ciphertext,omitempty"`
		Context    []byte `json:"context"`
	}
	var made, opened struct {
		Items []item `json:"batch_results"`
	}
	plaintext, items := []byte(rand.Text()), make([]item, len(versions))
	for n, version := range versions {
		items[n] = item{Version: version, Plaintext: plaintext, Context: proofContext}
	}
	if err := m.from.call(ctx, http.MethodPost, "encrypt/"+path, fields{"batch_input": items}, &made); err != nil {
		return err
	}
	for n := range made.Items {
		made.Items[n] = item{Ciphertext: made.Items[n].Ciphertext, Context: proofContext}
	}
	err := m.call(ctx, http.MethodPost, "decrypt/"+path, fields{"batch_input": made.Items}, &opened)
	if e, ok := errors.AsType[*client.KMSError](err); ok && e.Status == http.StatusBadRequest && !client.HasReason(err, "KEY_ACTION_INVALID_STATE_ERR") {
		return errDifferent
	}
	if err == nil && (len(opened.Items) != len(versions) || slices.ContainsFunc(opened.Items, func(o item) bool { return !slices.Equal(o.Plaintext, plaintext) })) {
		return errDifferent
	}
	return err
}

// proveSignature lets Vault make a signature or an HMAC. field is its name in the answer.
func (m *vaultMove) proveSignature(ctx context.Context, path, verb, field string, version uint32) error {
	var made fields
	var verified struct{ Valid bool }
	input := []byte(rand.Text())
	if err := m.from.call(ctx, http.MethodPost, verb+"/"+path, fields{"input": input, "context": proofContext, "key_version": version}, &made); err != nil {
		return err
	}
	err := m.call(ctx, http.MethodPost, "verify/"+path, fields{"input": input, "context": proofContext, field: made[field]}, &verified)
	if err == nil && !verified.Valid {
		return errDifferent
	}
	return err
}
