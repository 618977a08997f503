package ep11

import (
	"context"
	"errors"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
)

// NewKeys says how CreateKeys makes a key, or the public and the private key of a pair.
type NewKeys struct {
	Action kms.Action // what Make does. The caller's roles must allow it, besides creating objects
	Detail string     // for the audit log

	// Objects has the id and the template of each key. The public key of a pair may have the id
	// zero: then the token does not store it.
	Objects []NewObject
	// Make returns a key for each of Objects, and the ciphertext of ML-KEM. It may be called more
	// than once.
	Make func(cryptounit.EP11) (keys []cryptounit.HeldKey, ciphertext []byte, err error)
}

// CreatedKeys is the result of CreateKeys.
type CreatedKeys struct {
	Objects    []Object // one for each of NewKeys.Objects
	Ciphertext []byte
	// PublicBlob is the held blob of a public key that the token does not store. It is empty if the
	// request was sent before: then the caller imports the key from its attributes.
	PublicBlob []byte
}

// CreateKeys generates, unwraps, derives or imports keys, and stores them in a token. It returns no
// blob of a key that it stores.
//
// For a request that is sent again, the object keeps the ciphertext, or the public key that is no
// object. Below fsm.MechanismLevel it cannot, and such a request gets CKR_FUNCTION_NOT_SUPPORTED.
func (s *Service) CreateKeys(ctx context.Context, caller kms.Caller, login Login, n NewKeys) (created CreatedKeys, err error) {
	err = s.inToken(ctx, caller, kms.ActionCreateObject, login.Token, func(c *call, t *token) error {
		if !s.kms.MayDo(ctx, caller, n.Action, "") {
			return kms.ErrForbidden.WithDetail("the roles of this API key do not allow %s, which a new key needs", n.Action)
		}
		if len(n.Objects) == 0 || len(n.Objects) > maxNewObjects || n.last().ID == (fsm.ID{}) || len(n.Objects) > 1 && n.Objects[0].ID == n.last().ID {
			return ck.CKR_ARGUMENTS_BAD.With("each key needs an id of its own, except the public key of a pair")
		}
		in, err := c.sessionForAction(t, login.Ticket)
		if err != nil {
			return err
		}
		in.used = nil
		if created, err = in.earlierKeys(n); errors.Is(err, errNoObject) {
			created, err = in.createKeys(n)
		}
		return err
	})
	return created, err
}

func (n NewKeys) last() NewObject { return n.Objects[len(n.Objects)-1] }

// earlierKeys returns what an earlier attempt has created, or errNoObject.
func (s session) earlierKeys(n NewKeys) (CreatedKeys, error) {
	last, err := s.visible(n.last().ID)
	if err != nil {
		return CreatedKeys{}, err
	}
	created := CreatedKeys{Ciphertext: last.Content.Ciphertext}
	for _, wanted := range n.Objects {
		o := &object{Content: objectBody{Attributes: last.Content.PublicKey}}
		if wanted.ID != (fsm.ID{}) {
			if o, err = s.visible(wanted.ID); err != nil {
				return CreatedKeys{}, err
			}
		}
		created.Objects = append(created.Objects, objectOf(o))
	}
	return created, s.auditKeys(n)
}

var errNotInOneCall = ck.CKR_FUNCTION_NOT_SUPPORTED.With("the cluster makes and stores such a key in one call only when its upgrade is final")

func (s session) createKeys(n NewKeys) (created CreatedKeys, _ error) {
	isUpgraded := s.View().Cluster().FeatureLevel >= fsm.MechanismLevel
	switch first := n.Objects[0]; {
	case first.ID == fsm.ID{} && !isUpgraded:
		return created, errNotInOneCall
	case len(n.Objects) > 1 && first.Attributes.Is(ck.CKA_TRUSTED):
		return created, ck.CKR_TEMPLATE_INCONSISTENT.With("a generated pair cannot have CKA_TRUSTED, since users could use its private key: import a public key, or generate an AES key")
	}
	keys, ciphertext, err := s.makeKeys(n)
	if err != nil {
		return created, err
	}
	body, change := objectBody{Ciphertext: ciphertext}, new(fsm.ChangeVaults)
	if len(ciphertext) > 0 && !isUpgraded {
		return created, errNotInOneCall
	}
	for i, wanted := range n.Objects {
		o := new(object)
		if wanted.ID == (fsm.ID{}) {
			o.Content.Attributes, err = ck.NewObject(wanted.Attributes, keys[i].Attributes)
			body.PublicKey, created.PublicBlob = o.Content.Attributes, keys[i].Blob
		} else {
			o, err = s.newObject(NewObject{ID: wanted.ID, Attributes: wanted.Attributes, made: &keys[i]}, body, nil, change)
		}
		if err != nil {
			return CreatedKeys{}, err
		}
		created.Objects = append(created.Objects, objectOf(o))
	}
	created.Ciphertext = ciphertext
	return created, s.commit(change)
}

// makeKeys calls n.Make. For a reference, the caller needs n.Action in the token of that key.
func (s session) makeKeys(n NewKeys) ([]cryptounit.HeldKey, []byte, error) {
	s.action = n.Action
	unit := s.unit()
	unit.Token = s.token.ID
	keys, ciphertext, err := n.Make(unit)
	s.action = kms.ActionCreateObject
	for _, key := range keys { // the log names a new key by its object
		s.used = slices.DeleteFunc(s.used, func(id fsm.ID) bool { return id == key.ID })
	}
	if failed := s.auditKeys(n); failed != nil {
		err = failed
	}
	return keys, ciphertext, err
}

// auditKeys names the new objects in the audit log, and the keys from which they are made.
func (s session) auditKeys(n NewKeys) error {
	detail := "token " + s.token.Name + ", " + string(n.Action) + " " + n.Detail
	if public := n.Objects[0].ID; len(n.Objects) > 1 && public != (fsm.ID{}) {
		detail += ", key " + kms.FormatID(public)
	}
	for _, id := range s.used {
		detail += ", key " + kms.FormatID(id)
	}
	return s.Audit(n.last().ID, detail)
}

var errHeldKey = ck.CKR_FUNCTION_REJECTED.With("the instance's policy of mechanisms lets no token store a secret or private key whose blob a program has held: " +
	"make the key with CKA_TOKEN true instead of copying a session key, and use the PKCS #11 module of this release")

// material returns the key of a new object for the key store, and the attributes in its blob.
func (s session) material(n NewObject) (*cryptounit.HiddenMaterial, ck.Template, error) {
	unit := s.unit()
	if n.made != nil {
		material, err := unit.MaterialOfNewKey(*n.made)
		return material, n.made.Attributes, err
	}
	material, bound, err := unit.MaterialToStore(n.Blob, n.Attributes)
	if err == nil && unit.Policy.IsStrict() && !ck.IsReference(n.Blob) && bound.IsKey() && bound.IsSecret(ck.CKA_VALUE) {
		material.Erase()
		return nil, nil, errHeldKey
	}
	if err == nil && !ck.IsReference(n.Blob) && (bound.Is(ck.CKA_WRAP_WITH_TRUSTED) || bound.Has(ck.CKA_UNWRAP_TEMPLATE)) {
		material.Erase() // the holder could choose a token whose security officer they are
		return nil, nil, ck.CKR_TEMPLATE_INCONSISTENT.With("a key with CKA_WRAP_WITH_TRUSTED or CKA_UNWRAP_TEMPLATE cannot be copied to a token: " +
			"make it with CKA_TOKEN true, and with the PKCS #11 module of this release")
	}
	return material, bound, err
}
