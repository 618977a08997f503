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
	"errors"

	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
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

// record is a record of the state with its decoded body.
type record[Body any] struct {
	fsm.VaultRecord
	body Body
}

func (r *record[Body]) decode() error { return cbor.Unmarshal(r.Body, &r.body) }

// next returns the record that stores r.body.
func (r *record[Body]) next() fsm.VaultRecord {
	next := r.VaultRecord
	next.Revision++
	next.Body, _ = cbor.Marshal(&r.body) // the bodies of this package always encode
	return next
}

func (r *record[Body]) revision() fsm.RecordRevision {
	return fsm.RecordRevision{ID: r.ID, Revision: r.Revision}
}

// errNoRecord is replaced by an ErrNotFound that names what the caller has asked for.
var errNoRecord = ErrNotFound.WithDetail("the record does not exist")

// load returns the authentic record with this id and kind, or errNoRecord.
func load[Body any](c *kms.Call, kind fsm.RecordKind, id fsm.ID) (*record[Body], error) {
	stored, err := c.View().VaultRecord(id)
	switch {
	case errors.Is(err, fsm.ErrNotFound), err == nil && (stored.Kind != kind || stored.ID != id):
		return nil, errNoRecord
	case err != nil:
		return nil, err
	}
	if err := c.Authenticate(stored); err != nil {
		return nil, err
	}
	r := &record[Body]{VaultRecord: stored}
	return r, r.decode()
}

// find is like load for a record in an adapter, by its id or its name. For an adapter itself,
// adapter is zero.
func find[Body any](c *kms.Call, kind fsm.RecordKind, adapter fsm.ID, idOrName string) (_ *record[Body], err error) {
	id, isID := kms.ParseID(idOrName)
	if !isID && kind != fsm.KindKMIPObject {
		if id, err = c.View().VaultRecordByName(kind, adapter, idOrName); err != nil && !errors.Is(err, fsm.ErrNotFound) {
			return nil, err
		}
	}
	r, err := load[Body](c, kind, id)
	if !errors.Is(err, errNoRecord) && (err != nil || r.Vault == adapter && (isID || r.Name == idOrName)) {
		return r, err
	}
	what := map[fsm.RecordKind]string{
		fsm.KindKMIPAdapter: "the instance has no KMIP adapter", fsm.KindKMIPCertificate: "the adapter has no certificate", fsm.KindKMIPObject: "the adapter has no object",
	}
	return nil, ErrNotFound.WithDetail("%s %.64q%s", what[kind], idOrName, lossNote(c))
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

func (p Page) contains(position int) bool {
	if p.Limit == 0 {
		p.Limit = kms.DefaultPageSize
	}
	return position >= p.Offset && position-p.Offset < p.Limit
}

// loadPage returns the records with those of the ids that are on a page.
func loadPage[Body any](c *kms.Call, kind fsm.RecordKind, ids []fsm.ID, page Page) (found []*record[Body], err error) {
	for i, id := range ids {
		if !page.contains(i) {
			continue
		}
		r, err := load[Body](c, kind, id)
		if errors.Is(err, errNoRecord) { // an authentication has brought a newer view
			return nil, fsm.ErrRecordChanged
		}
		if err != nil {
			return nil, err
		}
		found = append(found, r)
	}
	return found, nil
}
