// Package kmip keeps KMIP adapters, each with the certificates of its clients and with its
// objects, and does the operations of KMIP 1.0 to 1.4 on them. Package api/kmip has the server.
// Section numbers in comments are those of the specification of KMIP 1.4.
//
// It promises:
//   - A client is known by the certificate that was registered for it, and reaches only the objects
//     of that adapter.
//   - The value of an object is encrypted under the adapter's root key. This package sees it only
//     when a client registers or gets it. Attributes are stored in the clear.
//   - A record is used only if a crypto unit has authenticated it.
//   - No operation makes a blob, so no master key rotation rejects one.
//   - An operation does all that its request says, or nothing. A field that it does not support is
//     an error.
//   - Every error wraps a *kms.Error.
package kmip

import (
	"cmp"
	"errors"

	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// Service has no state of its own, and is safe for concurrent use.
type Service struct{ kms *kms.Service }

// New returns the Service for the instance of keys.
func New(keys *kms.Service) Service { return Service{keys} }

// Errors beside those of package kms.
var (
	ErrNotFound  = &kms.Error{Code: "KMIP_NOT_FOUND_ERR"}
	ErrNotUnique = &kms.Error{Code: "KMIP_NOT_UNIQUE_ERR"}
	ErrInUse     = &kms.Error{Code: "KMIP_OBJECT_IN_USE_ERR"}
	ErrTooMany   = &kms.Error{Code: "KMIP_LIMIT_ERR"}

	// Only the operations of clients return the next errors.
	ErrUnknownClient    = &kms.Error{Code: "KMIP_CLIENT_UNKNOWN_ERR"}
	ErrUnknownOperation = &kms.Error{Code: "KMIP_OPERATION_UNSUPPORTED_ERR"}
	ErrUnsupported      = &kms.Error{Code: "KMIP_FEATURE_UNSUPPORTED_ERR"}
	ErrFormat           = &kms.Error{Code: "KMIP_FORMAT_UNSUPPORTED_ERR"}
	ErrIllegal          = &kms.Error{Code: "KMIP_ILLEGAL_OPERATION_ERR"} // not with this type of object or attribute
	ErrDenied           = &kms.Error{Code: "KMIP_PERMISSION_DENIED_ERR"} // not with the object's state or attributes
	ErrSensitive        = &kms.Error{Code: "KMIP_SENSITIVE_ERR"}
	ErrNotExtractable   = &kms.Error{Code: "KMIP_NOT_EXTRACTABLE_ERR"}
	ErrCryptography     = &kms.Error{Code: "KMIP_CRYPTOGRAPHY_ERR"}
	ErrResponseTooLarge = &kms.Error{Code: "KMIP_RESPONSE_TOO_LARGE_ERR"}
)

// Change says when something was done, and by whom.
type Change struct {
	At          fsm.Time `cbor:"1,keyasint"`
	By          string   `cbor:"2,keyasint"`          // id of an API key, or name of a client's certificate
	Certificate fsm.ID   `cbor:"3,keyasint,omitzero"` // id of that certificate
}

func changeByCaller(c *kms.Call) Change {
	return Change{At: fsm.TimeOf(c.Now()), By: kms.FormatID(c.User().APIKey)}
}

// command returns an empty command for a change. The state rejects it if the API key or the
// certificate of its maker was deleted.
func (c Change) command() *fsm.ChangeVaults {
	if c.Certificate == (fsm.ID{}) {
		return &fsm.ChangeVaults{By: c.By, At: c.At}
	}
	return &fsm.ChangeVaults{By: "KMIP client", At: c.At, Expect: []fsm.RecordRevision{{ID: c.Certificate, Revision: 1}}}
}

// The kinds of records.
var (
	adapterKind     = record.Kind[adapterBody]{Number: fsm.KindKMIPAdapter, HideMisplaced: true}
	certificateKind = record.Kind[certificateBody]{Number: fsm.KindKMIPCertificate, HideMisplaced: true}
	objectKind      = record.Kind[objectBody]{Number: fsm.KindKMIPObject, HideMisplaced: true}
)

// find returns a record of an adapter by its id or its name, or ErrNotFound. For an adapter itself,
// adapter is zero.
func find[Body any](c *kms.Call, kind record.Kind[Body], adapter fsm.ID, idOrName string) (r *record.Record[Body], err error) {
	if id, isID := kms.ParseID(idOrName); isID {
		r, err = kind.LoadIn(c, adapter, id)
	} else {
		r, err = kind.ByName(c, adapter, idOrName)
	}
	if errors.Is(err, record.ErrNotFound) {
		return nil, notFound(c, kind.Number, idOrName)
	}
	return r, err
}

func notFound(c *kms.Call, kind fsm.RecordKind, idOrName string) error {
	what := map[fsm.RecordKind]string{
		fsm.KindKMIPAdapter: "the instance has no KMIP adapter", fsm.KindKMIPCertificate: "the adapter has no certificate", fsm.KindKMIPObject: "the adapter has no object",
	}
	return ErrNotFound.WithDetail("%s %.64q%s", what[kind], idOrName, lossNote(c))
}

// lossNote returns what a caller should know about a missing record if the cluster was restored.
func lossNote(c *kms.Call) string {
	if at := c.View().Loss().At; at != 0 {
		return ". The cluster was restored from a backup, so it lacks what was made after that backup"
	}
	return ""
}

// Page selects a part of a list.
type Page struct {
	Offset int
	Limit  int // 0: kms.DefaultPageSize
}

func (p Page) size() int { return cmp.Or(p.Limit, kms.DefaultPageSize) }

func (p Page) contains(position int) bool {
	return position >= p.Offset && position-p.Offset < p.size()
}

// loadPage returns the records with those of the ids that are on a page.
func loadPage[Body any](c *kms.Call, kind record.Kind[Body], ids []fsm.ID, page Page) (found []*record.Record[Body], err error) {
	for i, id := range ids {
		if !page.contains(i) {
			continue
		}
		r, err := kind.Load(c, id)
		if errors.Is(err, record.ErrNotFound) { // an authentication has brought a newer view
			return nil, fsm.ErrRecordChanged
		}
		if err != nil {
			return nil, err
		}
		found = append(found, r)
	}
	return found, nil
}
