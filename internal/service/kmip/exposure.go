package kmip

import "tumbler/fsm"

// IsCertificateExposed reports whether the intruder of a break-in may have registered a
// certificate.
func IsCertificateExposed(stored fsm.VaultRecord, lockout fsm.Lockout) bool {
	body, err := certificateKind.Peek(stored)
	return err != nil || lockout.ExposesStamped(body.Stamp)
}

// ExposedObject describes an object for people, and reports whether the intruder may have its
// value. A destroyed object is no longer in use, so it does not count.
func ExposedObject(stored fsm.VaultRecord, lockout fsm.Lockout) (description string, isExposed bool) {
	o, err := peek(stored)
	if err != nil {
		return "malformed object", true
	}
	return o.describe(), !o.isDestroyed() && lockout.ExposesStamped(o.Content.Stamp)
}

// stampOfNewObjects returns the stamp of the lockout if the intruder can reach a new object neither
// with the root key nor as a client. Otherwise it returns zero.
func stampOfNewObjects(view *fsm.View, adapter fsm.ID, root fsm.KeyVersion) (fsm.ID, error) {
	lockout, err := view.StoredLockout()
	if err != nil || lockout.Exposes(root) {
		return fsm.ID{}, err
	}
	stamp := lockout.Stamp
	err = view.RecordsFrom(fsm.KindKMIPCertificate, adapter, "", func(_ string, id fsm.ID) (bool, error) {
		stored, err := view.VaultRecord(id)
		if IsCertificateExposed(stored, lockout) {
			stamp = fsm.ID{}
		}
		return stamp != fsm.ID{}, err
	})
	return stamp, err
}
