package intake

import (
	"errors"
	"fmt"

	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptoki"
	"tumbler/fsm"
)

// owner describes the key that gets a version, or the token that gets an object. An id does not say
// whose that is: callers can choose ids, and a reset keeps them.
type owner struct {
	Name      string      `cbor:"1,keyasint"`
	Created   fsm.Change  `cbor:"2,keyasint"`
	KeyRing   fsm.KeyRing `cbor:"3,keyasint,omitzero"`
	LastReset fsm.ID      `cbor:"4,keyasint,omitzero"`
}

func keyOwner(v *fsm.View, k *fsm.Key) owner {
	return owner{Name: k.Metadata.Name, Created: k.Created, KeyRing: keyRing(v, k.Metadata.KeyRing)}
}

// tokenOwner also reports whether the record is a token that can get objects.
func tokenOwner(token *fsm.VaultRecord) (owner, bool) {
	var body struct { // see package ep11
		Created     fsm.Change `cbor:"1,keyasint"`
		LastReset   fsm.ID     `cbor:"3,keyasint"`
		IsResetting bool       `cbor:"4,keyasint"`
	}
	isUsable := token.Kind == fsm.KindToken && cbor.Unmarshal(token.Body, &body) == nil && !body.IsResetting
	return owner{Name: token.Name, Created: body.Created, LastReset: body.LastReset}, isUsable
}

func otherToken(id fsm.ID) error { return fmt.Errorf("its token %s was reset or replaced", id) }

// completeObject names the token that has had a PKCS #11 object in the backup.
func (p *planner) completeObject(it *item) error {
	id := it.Find.Record.Vault
	owners := p.tokens[id]
	if token, err := p.theirs.VaultRecord(id); err == nil {
		o, isUsable := tokenOwner(&token)
		if !isUsable {
			return otherToken(id)
		}
		owners = append([]owner{o}, owners...)
	}
	if len(owners) == 0 {
		return fmt.Errorf("the backup lacks its token %s", id)
	}
	for _, o := range owners {
		if o != owners[0] {
			return otherToken(id)
		}
	}
	it.Owner = owners[0]
	return nil
}

// fitObject checks an authentic PKCS #11 object, and the token that would get it.
func (f *fitter) fitObject(r *fsm.VaultRecord) error {
	var body struct { // see package ep11
		Attributes cryptoki.Template `cbor:"2,keyasint"`
	}
	if cbor.Unmarshal(r.Body, &body) != nil || body.Attributes.NeedsBlob() && f.Find.Key == nil {
		return errors.New("its key is missing")
	}
	token, err := f.view.VaultRecord(r.Vault)
	if err != nil {
		return fmt.Errorf("its token %s is missing", r.Vault)
	}
	if o, isUsable := tokenOwner(&token); !isUsable || o != f.Owner {
		return otherToken(r.Vault)
	}
	f.command.TokenRevision = token.Revision
	return f.verify(token.AuthenticatedData(), token.Tag, nil)
}
