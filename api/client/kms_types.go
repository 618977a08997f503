package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

// States of a key.
const (
	KeyPreActive   = 0
	KeyActive      = 1
	KeySuspended   = 2
	KeyDeactivated = 3
	KeyDestroyed   = 5
)

// Key is a key. Payload is set only in the answers to Create and Get, and only for a standard key.
type Key struct {
	ID             string      `json:"id,omitempty"`
	Type           string      `json:"type,omitempty"`
	Name           string      `json:"name,omitempty"`
	Description    string      `json:"description,omitempty"`
	Aliases        []string    `json:"aliases,omitempty"`
	State          int         `json:"state"`
	Extractable    bool        `json:"extractable"` // true: a standard key; false: a root key
	Payload        []byte      `json:"payload,omitempty"`
	AlgorithmType  string      `json:"algorithmType,omitempty"`
	KeyRingID      string      `json:"keyRingID,omitempty"`
	CRN            string      `json:"crn,omitempty"`
	Imported       bool        `json:"imported,omitempty"`
	KeyVersion     *KeyVersion `json:"keyVersion,omitempty"`
	CreatedBy      string      `json:"createdBy,omitempty"`
	CreationDate   *time.Time  `json:"creationDate,omitempty"`
	LastUpdateDate *time.Time  `json:"lastUpdateDate,omitempty"`
	Expiration     *time.Time  `json:"expirationDate,omitempty"`
	Deleted        bool        `json:"deleted,omitempty"`
	DeletionDate   *time.Time  `json:"deletionDate,omitempty"`

	LastRotateDate        *time.Time `json:"lastRotateDate,omitempty"`
	RestoreExpirationDate *time.Time `json:"restoreExpirationDate,omitempty"` // until when a deleted key can be restored
	KeyPolicies

	MinVersion uint32 `json:"minVersion,omitempty"` // versions below it are switched off; 0: none

	Transit *TransitSettings `json:"transit,omitempty"` // nil: the key has none

	CopiedFrom string `json:"copiedFrom,omitempty"` // id of the old service's instance, see KMS.CopyKey

	// Nodes of earlier releases do not send the next two: see KMS.CountRegistrations.
	RegistrationCount       int `json:"registrationCount,omitempty"`
	PreventingRegistrations int `json:"preventingRegistrations,omitempty"` // those that prevent the key's deletion

	// VersionLimit says what to do if the key has too many versions for a rotation.
	VersionLimit string `json:"versionLimit,omitempty"`
}

// KeyVersion is one version of a key. Rotating a root key adds one.
type KeyVersion struct {
	ID           string     `json:"id,omitempty"`
	CreationDate *time.Time `json:"creationDate,omitempty"`
	Number       uint32     `json:"number,omitempty"` // from 1; only in a Key, and from Versions

	// Only Versions sets these fields. The count is rough, and must stay below 2^32.
	Disabled           bool   `json:"disabled,omitempty"` // the version is below Key.MinVersion
	TransitEncryptions uint64 `json:"transitEncryptions,omitempty"`
	// RestoreExpirationDate is when a trimmed version is removed; nil: it is not trimmed.
	RestoreExpirationDate *time.Time `json:"restoreExpirationDate,omitempty"`
}

// CreateKeyRequest describes a new key.
type CreateKeyRequest struct {
	Name        string     // 2–90 characters
	Description string     // 2–240 characters, or empty
	Aliases     []string   // at most 5
	Extractable bool       // true: a standard key; false: a root key
	Payload     []byte     // material to import; nil: the node makes it. 16, 24 or 32 bytes for a root key, at most 7,500 for a standard key
	Expiration  *time.Time // when the key expires; nil: never

	KeyRing    string      // "": DefaultKeyRing
	Encryption Encryption  // how Payload is encrypted for the import token
	Policies   KeyPolicies // if one is set, the caller needs the role Manager, and the key does not inherit the instance's rotation policy
}

// ListOptions select keys. The zero value selects the first 200 keys that are not destroyed.
type ListOptions struct {
	Limit       int    // at most 5,000; 0: 200
	Offset      int    // how many of the selected keys to skip
	Search      string // text in the name or an alias of the key, in upper or lower case
	Exact       bool   // Search is a whole name or alias
	States      []int  // nil: all states but KeyDestroyed
	Extractable *bool  // true: only standard keys; false: only root keys; nil: both
	KeyRing     string // "": all
	Filter      string // conditions, separated by spaces, such as `creationDate=gte:"2026-01-01T00:00:00Z" state=1,2`
	Cursor      string // only for Pages: the KeyPage.Next at which it resumes; "": the first page
}

// WrapResult is the answer to a wrap or an unwrap.
type WrapResult struct {
	Plaintext           []byte      `json:"plaintext,omitempty"`
	Ciphertext          string      `json:"ciphertext,omitempty"` // base64; pass it to Unwrap as it is
	KeyVersion          *KeyVersion `json:"keyVersion,omitempty"`
	RewrappedKeyVersion *KeyVersion `json:"rewrappedKeyVersion,omitempty"`
}

type keyAction struct {
	Plaintext  []byte   `json:"plaintext,omitzero"`
	Ciphertext string   `json:"ciphertext,omitempty"`
	AAD        []string `json:"aad,omitempty"`
}

// collection is the JSON form in which the key interface sends and takes one or more resources.
type collection[T any] struct {
	Metadata struct {
		CollectionType  string `json:"collectionType"`
		CollectionTotal int    `json:"collectionTotal"`
		TotalCount      int    `json:"totalCount,omitempty"` // of all pages, if the request asks for it
		HasCursors      bool   `json:"cursors,omitempty"`    // the node has understood the cursor of the request
		NextCursor      string `json:"nextCursor,omitempty"`
	} `json:"metadata"`
	Resources []T `json:"resources"`
}

func newCollection[T any](mediaType string, resources ...T) collection[T] {
	c := collection[T]{Resources: resources}
	c.Metadata.CollectionType, c.Metadata.CollectionTotal = mediaType, len(resources)
	return c
}

type keyMaterial struct {
	Payload []byte `json:"payload,omitempty"`
	Encryption
	Ciphertext string   `json:"ciphertext,omitempty"`
	AAD        []string `json:"aad,omitempty"`
}

type keyResource struct {
	Type        string     `json:"type"`
	Name        string     `json:"name"`
	Description string     `json:"description,omitempty"`
	Aliases     []string   `json:"aliases,omitempty"`
	Extractable bool       `json:"extractable"`
	Payload     []byte     `json:"payload,omitzero"`
	Expiration  *time.Time `json:"expirationDate,omitempty"`
	Encryption
	KeyPolicies
}

func (r CreateKeyRequest) resource() keyResource {
	return keyResource{keyMIME, r.Name, r.Description, r.Aliases, r.Extractable, r.Payload, r.Expiration, r.Encryption, r.Policies}
}

type bulkKeyResource struct {
	ID string `json:"id"`
	keyResource
}

// KMSError is the answer of the key interface when it rejects a request.
type KMSError struct {
	Status  int         // HTTP status
	Message string      // for the user
	Reasons []KMSReason // for programs
}

// KMSReason is one reason of a KMSError.
type KMSReason struct {
	Code     string    `json:"code"`
	Message  string    `json:"message"`
	Status   int       `json:"status"`
	MoreInfo string    `json:"moreInfo,omitempty"`
	Target   Reference `json:"target,omitzero"` // what the reason is about; only in answers of /api/v4
}

// Error returns the message, and the reasons that the message does not contain.
func (e *KMSError) Error() string {
	var b strings.Builder
	b.WriteString(e.Message)
	for _, r := range e.Reasons {
		if !strings.Contains(e.Message, r.Code) && r.Message != e.Message { // Tumbler's message contains the code
			fmt.Fprintf(&b, ": %s (%s)", r.Message, r.Code)
		}
	}
	return b.String()
}

// HasReason reports whether err is a KMSError with this reason code.
func HasReason(err error, code string) bool {
	var e *KMSError
	return errors.As(err, &e) && slices.ContainsFunc(e.Reasons, func(r KMSReason) bool { return r.Code == code })
}

// decodeKMSError returns the *KMSError in an answer of the key interface that is not a success.
func decodeKMSError(answer *http.Response, body []byte) error {
	var wire struct {
		Resources []struct {
			Message string      `json:"errorMsg"`
			Reasons []KMSReason `json:"reasons"`
		} `json:"resources"`
	}
	if json.Unmarshal(body, &wire) != nil || len(wire.Resources) == 0 || wire.Resources[0].Message == "" {
		return unexpectedResponse(answer, body)
	}
	return &KMSError{answer.StatusCode, wire.Resources[0].Message, wire.Resources[0].Reasons}
}

// decodeTokenError returns the *KMSError in an answer to a request for a bearer token. Such answers
// have a format of their own.
func decodeTokenError(answer *http.Response, body []byte) error {
	var wire struct {
		Code    string `json:"errorCode"`
		Message string `json:"errorMessage"`
	}
	if json.Unmarshal(body, &wire) != nil || wire.Message == "" {
		return decodeKMSError(answer, body) // a node that issues no tokens answers in the format of the key interface
	}
	return &KMSError{answer.StatusCode, wire.Message, []KMSReason{{Code: wire.Code, Message: wire.Message, Status: answer.StatusCode}}}
}

// unexpectedResponse returns an error for an answer that is not from the key interface.
func unexpectedResponse(answer *http.Response, body []byte) error {
	return &KMSError{Status: answer.StatusCode, Message: unexplained(answer, body)}
}
