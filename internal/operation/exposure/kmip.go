package exposure

import (
	"fmt"

	"tumbler/fsm"
	"tumbler/internal/service/kmip"
)

// addAdapters adds the certificates and the objects of KMIP adapters.
func (l *lister) addAdapters() error {
	return l.each(fsm.KindKMIPAdapter, fsm.ID{}, func(adapter fsm.VaultRecord) error {
		err := l.each(fsm.KindKMIPCertificate, adapter.ID, func(r fsm.VaultRecord) error {
			if kmip.IsCertificateExposed(r, l.lockout) {
				l.add(kmipClient, r.ID, r.Name+" of adapter "+adapter.Name, fmt.Sprintf("tumbler kmip client delete --adapter %s {}", adapter.ID))
			}
			return nil
		})
		if err != nil || !l.wants(kmipObject) {
			return err
		}
		return l.each(fsm.KindKMIPObject, adapter.ID, func(r fsm.VaultRecord) error {
			if name, isExposed := kmip.ExposedObject(r, l.lockout); isExposed {
				l.add(kmipObject, r.ID, name+" in adapter "+adapter.Name, fmt.Sprintf("tumbler kmip object show --adapter %s {}", adapter.ID))
			}
			return nil
		})
	})
}
