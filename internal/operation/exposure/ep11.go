package exposure

import (
	"fmt"

	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/fsm"
)

// addSubkeys adds the EP11 subkeys that the state has stored under the stolen master key.
func (l *lister) addSubkeys() error {
	return l.each(fsm.KindSubkey, fsm.ID{}, func(r fsm.VaultRecord) error {
		k, err := l.view.Key(r.ID)
		if err == nil && l.view.Retirement().BreakIn.Exposes(k.CurrentVersion()) {
			l.add(subkey, r.ID, "of the master key "+r.Name,
				"tumbler tke auto-mk-rotate --retired-key destroy --policy online")
		}
		return err
	})
}

const tool = "pkcs11-tool --module MODULE --token-label LABEL --login"

// addTokens adds the PINs of PKCS #11 tokens.
func (l *lister) addTokens() error {
	const changePIN = tool + " --change-pin"
	return l.each(fsm.KindToken, fsm.ID{}, func(token fsm.VaultRecord) error {
		for _, user := range ep11.ExposedPINs(token, l.lockout) {
			if user == ck.SecurityOfficer {
				l.add(officerPIN, token.ID, token.Name, changePIN+" --login-type so")
			} else {
				l.add(userPIN, token.ID, token.Name, changePIN)
			}
		}
		return nil
	})
}

// addTokenObject adds an object of a token. Its command only lists, since one that deletes by
// token, label or CKA_ID could destroy a renewed key too.
func (l *lister) addTokenObject(r fsm.VaultRecord) {
	if r.Kind != fsm.KindObject || !l.wants(tokenObject) {
		return
	}
	if o, isExposed := ep11.ExposedObject(r, l.lockout); isExposed {
		name := fmt.Sprintf("%s %.100q", o.Summary().Class, o.Attributes[ck.CKA_LABEL])
		l.add(tokenObject, r.ID, name+" in token "+l.parentName(r), tool+" --list-objects")
	}
}
