package intake

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptoki"
	"tumbler/fsm"
)

var ep11Rules = map[fsm.RecordKind]rules{
	fsm.KindToken:  {note: (*planner).noteToken},
	fsm.KindObject: {mayLackKey: true, complete: (*planner).completeObject, checkReceiver: (*fitter).fitObject, doubt: objectDoubt},
}

func (p *planner) noteToken(r *fsm.VaultRecord) {
	o, _ := tokenOwner(r)
	p.tokens[r.ID] = slices.Compact(append(p.tokens[r.ID], o))
}

// objectDoubt names the token that gets a PKCS #11 object.
func objectDoubt(it *item) string {
	o := it.Owner
	doubt := fmt.Sprintf("it goes to the token %q of %s", o.Name, o.Created.At.Time().UTC().Format(time.RFC3339))
	if !o.LastReset.IsZero() {
		doubt += ", which was reset since"
	}
	return doubt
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
