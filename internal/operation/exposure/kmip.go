package exposure

import (
	"fmt"

	"tumbler/fsm"
	"tumbler/internal/service/kmip"
)

// addAdapters adds the certificates of KMIP adapters.
func (l *lister) addAdapters() error {
	if !l.wants(kmipClient) {
		return nil
	}
	return l.each(fsm.KindKMIPAdapter, fsm.ID{}, func(adapter fsm.VaultRecord) error {
		return l.each(fsm.KindKMIPCertificate, adapter.ID, func(r fsm.VaultRecord) error {
			if kmip.IsCertificateExposed(r, l.lockout) {
				l.add(kmipClient, r.ID, r.Name+" of adapter "+adapter.Name, fmt.Sprintf("tumbler kmip client delete --adapter %s {}", adapter.ID))
			}
			return nil
		})
	})
}

func (l *lister) addKMIPObject(r fsm.VaultRecord) {
	if r.Kind != fsm.KindKMIPObject || !l.wants(kmipObject) {
		return
	}
	if name, isExposed := kmip.ExposedObject(r, l.lockout); isExposed {
		l.add(kmipObject, r.ID, name+" in adapter "+l.parentName(r), fmt.Sprintf("tumbler kmip object show --adapter %s {}", r.Vault))
	}
}
