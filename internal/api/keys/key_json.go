package keys

import (
	"cmp"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/strictjson"
)

const keyMediaType = "application/vnd.ibm.kms.key+json"

// keyResource is a key in an answer.
type keyResource struct {
	ID             string                  `json:"id"`
	Type           string                  `json:"type"`
	Name           string                  `json:"name"`
	Description    string                  `json:"description,omitempty"`
	Aliases        []string                `json:"aliases,omitempty"`
	Tags           []string                `json:"tags,omitempty"`
	State          int                     `json:"state"`
	Extractable    bool                    `json:"extractable"`
	Payload        []byte                  `json:"payload,omitempty"`
	CRN            string                  `json:"crn"`
	Imported       bool                    `json:"imported"`
	KeyRingID      string                  `json:"keyRingID"`
	AlgorithmType  string                  `json:"algorithmType"`
	KeyVersion     *keyVersion             `json:"keyVersion,omitempty"`
	DualAuthDelete dualAuthState           `json:"dualAuthDelete"`
	Rotation       *rotationState          `json:"rotation,omitempty"`
	MinVersion     uint32                  `json:"minVersion,omitempty"` // only if versions are switched off
	Transit        *client.TransitSettings `json:"transit,omitempty"`
	CopiedFrom     string                  `json:"copiedFrom,omitempty"`
	Registrations  int                     `json:"registrationCount,omitempty"`
	Preventing     int                     `json:"preventingRegistrations,omitempty"`
	VersionLimit   string                  `json:"versionLimit,omitempty"`
	dates
	*deletion
}

// dualAuthState says whether a key needs two users for its deletion, and whether the first has
// authorized it.
type dualAuthState struct {
	Enabled        bool       `json:"enabled"`
	SetForDeletion *bool      `json:"keySetForDeletion,omitempty"`
	Expires        *time.Time `json:"authExpiration,omitempty"`
	AuthorizedBy   string     `json:"authorizedBy,omitempty"` // id of an API key. IBM's interface does not have this field
}

type rotationState struct {
	rotationPolicy
	Next *time.Time `json:"nextRotationDate,omitempty"` // IBM's interface does not have this field
}

// dates is the part of keyResource that says when a key was created and changed, and who created
// it.
type dates struct {
	CreatedBy      string     `json:"createdBy"`
	CreationDate   *time.Time `json:"creationDate,omitempty"`
	LastUpdateDate *time.Time `json:"lastUpdateDate,omitempty"`
	LastRotateDate *time.Time `json:"lastRotateDate,omitempty"`
	ExpirationDate *time.Time `json:"expirationDate,omitempty"`
	Deleted        bool       `json:"deleted"`
}

// deletion is the part of keyResource that only a deleted key has.
type deletion struct {
	DeletedBy             string     `json:"deletedBy"`
	DeletionDate          *time.Time `json:"deletionDate"`
	RestoreExpirationDate *time.Time `json:"restoreExpirationDate"`
	RestoreAllowed        bool       `json:"restoreAllowed"`
	PurgeAllowed          bool       `json:"purgeAllowed"`
	PurgeAllowedFrom      *time.Time `json:"purgeAllowedFrom"`
}

type keyVersion struct {
	ID           string     `json:"id"`
	CreationDate *time.Time `json:"creationDate,omitempty"`

	// The published service does not have these fields.
	Number       uint32     `json:"number,omitempty"`
	Disabled     bool       `json:"disabled,omitempty"`
	Encryptions  uint64     `json:"transitEncryptions,omitempty"`
	RestoreUntil *time.Time `json:"restoreExpirationDate,omitempty"`
}

// createKeyRequest is the body of a request that creates or imports a key.
type createKeyRequest = collectionRequest[newKey]

type newKey struct {
	Type           string           `json:"type"`
	Name           string           `json:"name"`
	Description    string           `json:"description"`
	Aliases        []string         `json:"aliases"`
	Tags           []string         `json:"tags"`
	Extractable    bool             `json:"extractable"`
	ExpirationDate *strictjson.Time `json:"expirationDate"`
	material
	keyPolicyFields
}

// wrapRequest has the data to encrypt. An unwrap must give the same AAD.
type wrapRequest struct {
	Plaintext strictjson.Bytes `json:"plaintext,omitzero"` // nil: the crypto unit encrypts 32 random bytes
	AAD       []string         `json:"aad"`
}

// unwrapRequest is the body of an unwrap and of a rewrap.
type unwrapRequest struct {
	Ciphertext string   `json:"ciphertext"`
	AAD        []string `json:"aad"`
}

// wrapResponse is the answer to a wrap, unwrap and rewrap.
type wrapResponse struct {
	Plaintext           []byte      `json:"plaintext,omitempty"`
	Ciphertext          string      `json:"ciphertext,omitempty"`
	KeyVersion          *keyVersion `json:"keyVersion,omitempty"`
	RewrappedKeyVersion *keyVersion `json:"rewrappedKeyVersion,omitempty"`
}

// material is the material that a caller imports. It is the whole body of a rotate. With the last
// three fields, Payload is encrypted for the import token.
type material struct {
	Payload        strictjson.Bytes `json:"payload,omitzero"`
	EncryptedNonce strictjson.Bytes `json:"encryptedNonce,omitzero"`
	IV             strictjson.Bytes `json:"iv,omitzero"`
	Algorithm      string           `json:"encryptionAlgorithm"`
}

// encryption returns nil if the payload is not encrypted.
func (m material) encryption() *kms.Encryption {
	if m.EncryptedNonce == nil && m.IV == nil && m.Algorithm == "" {
		return nil
	}
	return &kms.Encryption{Algorithm: m.Algorithm, EncryptedNonce: m.EncryptedNonce, IV: m.IV}
}

// restoreRequest is the body of a restore with material.
type restoreRequest = collectionRequest[restoredMaterial]

type restoredMaterial struct {
	material
	Ciphertext string   `json:"ciphertext"`
	AAD        []string `json:"aad"`
}

func toKeyResource(k kms.Key) keyResource {
	out := keyResource{
		ID: k.ID, Type: keyMediaType, Name: k.Metadata.Name, Description: k.Metadata.Description, Aliases: k.Metadata.Aliases,
		Tags: k.Metadata.Tags, State: int(k.State), Extractable: k.Metadata.Extractable, Payload: k.Payload,
		CRN: crn(k.Instance, "key", k.ID), Imported: k.Imported,
		CopiedFrom: k.CopiedFrom, KeyRingID: k.Metadata.KeyRing, AlgorithmType: cmp.Or(k.Metadata.Algorithm, "AES"), KeyVersion: toNumberedVersion(k.Version),
		dates: dates{
			CreatedBy: k.Created.By, CreationDate: dateOrNil(k.Created.At.Time()), LastUpdateDate: dateOrNil(k.Updated.At.Time()),
			LastRotateDate: dateOrNil(k.Rotated), ExpirationDate: timeOrNil(k.Metadata.Expires.Time()), Deleted: k.State == kms.Destroyed,
		},
	}
	if k.MinVersion > 1 {
		out.MinVersion = k.MinVersion
	}
	if t := k.Metadata.Transit; t != (fsm.TransitSettings{}) {
		out.Transit = &client.TransitSettings{
			Context: []string{"authenticated", "ignored", "derives", "converges"}[t.Context], Exportable: t.Exportable,
			DeletionAllowed: !t.DeletionForbidden, RotationSeconds: t.RotationSeconds, RotationAllowed: k.Imported && !k.NeedsMaterial,
		}
	}
	out.Registrations, out.Preventing, out.VersionLimit = k.RegistrationCount, k.PreventingRegistrations, k.VersionLimit
	policies := k.Metadata.Policies
	if policies.DualAuthDelete.Enabled {
		out.DualAuthDelete = dualAuthState{Enabled: true, SetForDeletion: new(k.Authorization != nil)}
	}
	if a := k.Authorization; a != nil {
		out.DualAuthDelete.Expires, out.DualAuthDelete.AuthorizedBy = dateOrNil(a.Expires.Time()), kms.FormatID(a.APIKey)
	}
	if policies.Rotation.Created.At != 0 {
		out.Rotation = &rotationState{rotationPolicy{new(policies.Rotation.Enabled), monthsOrNil(policies)}, dateOrNil(k.NextRotation)}
	}
	if d := k.Deletion; d != nil {
		out.deletion = &deletion{
			DeletedBy: d.By, DeletionDate: dateOrNil(d.At), RestoreExpirationDate: dateOrNil(d.RestoreUntil),
			RestoreAllowed: d.RestoreAllowed, PurgeAllowed: d.PurgeAllowed, PurgeAllowedFrom: dateOrNil(d.PurgeFrom),
		}
	}
	return out
}

func toKeyVersion(v *kms.Version) *keyVersion {
	if v == nil {
		return nil
	}
	return &keyVersion{ID: v.ID, CreationDate: dateOrNil(v.Created)}
}

// toNumberedVersion returns a version for a key, or for the list of its versions.
func toNumberedVersion(v kms.Version) *keyVersion {
	return &keyVersion{v.ID, dateOrNil(v.Created), v.Number, v.Disabled, v.Encryptions, dateOrNil(v.RestoreUntil)}
}

// dateOrNil returns t with the precision that callers see, or nil for the zero time.
func dateOrNil(t time.Time) *time.Time { return timeOrNil(t.Truncate(kms.DatePrecision)) }

// timeOrNil returns t in UTC, or nil for the zero time.
func timeOrNil(t time.Time) *time.Time {
	if t.IsZero() {
		return nil
	}
	t = t.UTC()
	return &t
}
