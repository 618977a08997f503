package orchestrator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/label"
)

// Keystore is a place where applications use the keys of a vault.
type Keystore struct {
	Entry
	Groups            []string            `cbor:"10,keyasint"` // templates choose keystores by type and group
	Connection        keystore.Connection `cbor:"11,keyasint"`
	SealedCredentials []byte              `cbor:"12,keyasint,omitempty"`
	// Closing is set once the keystore is deleted, until that is done to each of its keys.
	Closing Mode `cbor:"13,keyasint,omitempty"`
	// MustMarkKeys means that Service.Run has yet to mark its keys: for the closing, or else for a
	// check, since the address or the credentials are new.
	MustMarkKeys bool `cbor:"14,keyasint,omitempty"`

	Stamp fsm.ID `cbor:"15,keyasint,omitzero"` // of the credentials, see fsm.Lockout.Stamp
}

func (k *Keystore) describe() (_ fsm.RecordKind, _ []fsm.ID, due fsm.Time) {
	if k.Closing != "" || k.MustMarkKeys {
		due = k.Updated.At
	}
	return fsm.KindKeystore, nil, due
}

// Mode says what happens to the keys in a keystore that is deleted. The values are those of the
// interface /api/v4.
type Mode string

// Values of Mode.
const (
	ModeRestrict   Mode = "restrict"   // the keystore must have no keys
	ModeDisconnect Mode = "disconnect" // they stay as they are
	ModeDeactivate Mode = "deactivate"
	ModeDestroy    Mode = "destroy"
)

// DefaultGroup is the group of a keystore whose creator names none.
const DefaultGroup = "default"

// KeystoreFields are the fields of a Request for a keystore. See keystore.Connection.
type KeystoreFields struct {
	Type    keystore.Type `cbor:"1,keyasint,omitempty"` // only for a new keystore
	Variant string        `cbor:"2,keyasint,omitempty"` // only for a new keystore
	Groups  *[]string     `cbor:"3,keyasint,omitempty"`

	// A change of one of these fields needs Credentials too, so that nobody can have the stored
	// ones sent to another place.
	Endpoint      *string `cbor:"4,keyasint,omitempty"`
	CA            *string `cbor:"5,keyasint,omitempty"`
	TokenEndpoint *string `cbor:"6,keyasint,omitempty"`
	Instance      *string `cbor:"7,keyasint,omitempty"`
	KeyRing       *string `cbor:"8,keyasint,omitempty"`
	Region        *string `cbor:"9,keyasint,omitempty"`
	Module        *string `cbor:"10,keyasint,omitempty"`
	Token         *string `cbor:"11,keyasint,omitempty"`

	Credentials *keystore.Credentials `cbor:"12,keyasint,omitempty"`
	Mode        Mode                  `cbor:"13,keyasint,omitempty"` // for a deletion; "": ModeRestrict
}

// Location returns where the keystore is, for people.
func (k *Keystore) Location() string {
	switch c := k.Connection; {
	case c.IsInternal():
		return "this cluster, key ring " + cmp.Or(c.KeyRing, kms.DefaultKeyRing)
	case c.Type == keystore.TypePKCS11:
		return "token " + c.Token + " of module " + c.Module
	default:
		return strings.Join(strings.Fields(c.Region+" "+c.Endpoint+" "+c.Instance+" "+c.KeyRing), ", ")
	}
}

// place is equal for keystores that may have the same copies. The address does not count, since a
// service can have several.
func (k *Keystore) place() keystore.Connection {
	c := k.Connection
	return keystore.Connection{Type: c.Type, Instance: strings.ToLower(c.Instance), Region: c.Region, Module: c.Module, Token: c.Token}
}

func checkType(t keystore.Type) error {
	if t != keystore.TypeKMS && t != keystore.TypeAWS && t != keystore.TypePKCS11 {
		return ErrUnsupported.WithDetail("type: Tumbler has no keystores of type %.40q, only %s, %s and %s", t, keystore.TypeKMS, keystore.TypeAWS, keystore.TypePKCS11)
	}
	return nil
}

// checkConnection returns an error if the connection has a field of another kind of keystore. The
// keystore itself checks the others.
func checkConnection(c keystore.Connection) error {
	if err := checkType(c.Type); err != nil {
		return err
	}
	own := keystore.Connection{Type: c.Type}
	switch {
	case c.IsInternal():
		own.Variant, own.KeyRing = c.Variant, c.KeyRing
	case c.Type == keystore.TypePKCS11:
		own.Module, own.Token = c.Module, c.Token
	case c.Type == keystore.TypeAWS:
		own.Region, own.Endpoint, own.CA = c.Region, c.Endpoint, c.CA
	case c.Variant != keystore.VariantKeyProtect && c.Variant != keystore.VariantHPCS:
		return kms.ErrInvalidField.WithDetail("ibm_variant: want %s, %s or %s", keystore.VariantInternal, keystore.VariantKeyProtect, keystore.VariantHPCS)
	default:
		own = c
		own.Region, own.Module, own.Token = "", "", ""
	}
	if own != c {
		return kms.ErrInvalidField.WithDetail("the request has a field of another kind of keystore")
	}
	for _, text := range []string{c.Endpoint, c.TokenEndpoint, c.Instance, c.KeyRing, c.Region, c.Module, c.Token} {
		if err := checkText("an address or a name of the keystore", text, 0, 255, label.CheckText); err != nil {
			return err
		}
	}
	return checkText("ca_certificate", c.CA, 0, 16<<10, func(string) error { return nil })
}

func updateKeystore(c *call, r Request, k *Keystore, p *plan) error {
	f, isNew, before := r.Keystore, k.revision == 0, k.Connection
	if isNew {
		k.Connection.Type, k.Connection.Variant, k.Groups = f.Type, f.Variant, []string{DefaultGroup}
	}
	to := &k.Connection
	for field, value := range map[*string]*string{
		&to.Endpoint: f.Endpoint, &to.CA: f.CA, &to.TokenEndpoint: f.TokenEndpoint, &to.Instance: f.Instance, &to.KeyRing: f.KeyRing,
		&to.Region: f.Region, &to.Module: f.Module, &to.Token: f.Token,
	} {
		assign(field, value)
	}
	if assign(&k.Groups, f.Groups); f.Groups != nil {
		p.note("groups %q", k.Groups)
	}
	if err := cmp.Or(checkConnection(*to), checkGroups(k.Groups), c.setNames(r, p)); err != nil {
		return err
	}
	isMoved := *to != before
	if isMoved {
		p.note("%s at %s", to.Type, k.Location())
	}
	if isMoved && to.TokenEndpoint != "" {
		p.note("tokens from %s", to.TokenEndpoint)
	}
	if isMoved && to.CA != "" {
		p.note("CA with the SHA-256 %x", sha256.Sum256([]byte(to.CA)))
	}
	switch {
	case to.IsInternal() && f.Credentials != nil:
		return kms.ErrInvalidField.WithDetail("an internal keystore has no credentials")
	case to.IsInternal() && isMoved && !isNew:
		return kms.ErrInvalidField.WithDetail("ibm_key_ring: the key ring of an internal keystore cannot be changed; create another keystore")
	case to.IsInternal() && isMoved:
		return c.requireWriter(cmp.Or(to.KeyRing, kms.DefaultKeyRing))
	case f.Credentials != nil:
		if p.note("new credentials"); to.Type == keystore.TypeAWS { // the id is no secret, and decides which account gets the keys
			p.note("access key id %.128q", f.Credentials.ID)
		}
		k.MustMarkKeys = !isNew
		return c.setCredentials(k, *f.Credentials, isMoved)
	case isMoved:
		return kms.ErrInvalidField.WithDetail("a new keystore, and a new address of one, need credentials in the same request")
	}
	return nil
}

func checkGroups(groups []string) error {
	if len(groups) == 0 || len(groups) > 32 {
		return kms.ErrInvalidField.WithDetail("groups: %d; want 1 to 32", len(groups))
	}
	for _, group := range groups {
		if err := checkText("groups", group, 1, 100, label.Check); err != nil {
			return err
		}
	}
	return nil
}

// setCredentials gives a keystore credentials, after it has accepted them. A keystore at a new
// address is also probed.
func (c *call) setCredentials(k *Keystore, credentials keystore.Credentials, isMoved bool) (err error) {
	if len(credentials.ID) > 1024 || len(credentials.Secret) > 4096 || credentials.Secret == "" {
		return kms.ErrInvalidField.WithDetail("the secret of the credentials is missing, or they are too long: the id can have 1024 bytes, and the secret 4096")
	}
	if !c.pinged {
		if err := c.service.ping(c.ctx, pingQueue{k.Vault, true}, k.Connection, credentials, isMoved); err != nil {
			return ErrConnection.WithDetail("%s", describeFailure(err))
		}
	}
	c.pinged = true
	if err := c.stampCredentials(k, credentials); err != nil {
		return err
	}
	k.SealedCredentials, err = c.seal(&k.Entry, credentials)
	return err
}

const (
	pingTimeout     = 10 * time.Second // how long a call waits for a keystore
	concurrentPings = 4                // how many changes, and how many readers, do that at the same time, since each answer can take much memory
	pingsOfAVault   = 2                // how many of those are for one vault
)

// pingQueue names calls that wait for each other. So readers hold up no change, and one vault holds
// up no other.
type pingQueue struct {
	vault    fsm.ID // 0: all vaults
	isChange bool
}

func (s *Service) ping(ctx context.Context, queue pingQueue, connection keystore.Connection, credentials keystore.Credentials, mustProbe bool) error {
	for _, size := range []int{pingsOfAVault, concurrentPings} {
		stored, _ := s.pings.LoadOrStore(queue, make(chan struct{}, size))
		slots := stored.(chan struct{})
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
		case <-ctx.Done():
			return ctx.Err()
		}
		queue.vault = fsm.ID{}
	}
	store, err := s.open(connection, credentials)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	err = store.Ping(ctx)
	if prober, ok := store.(keystore.Prober); ok && mustProbe && err == nil {
		if err = prober.Probe(ctx); err != nil && ctx.Err() != nil { // a slow device can work all the same
			_ = store.Close() // it is still busy
			return nil
		}
	}
	return errors.Join(err, store.Close())
}

func (s *Service) open(connection keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	if connection.IsInternal() {
		return internalKeystore{s, cmp.Or(connection.KeyRing, kms.DefaultKeyRing)}, nil
	}
	return s.cfg.Open(connection, credentials)
}

// describeFailure returns the error of a keystore as a short text that is safe to show and to
// store.
func describeFailure(err error) string {
	text := err.Error()
	if known := (*kms.Error)(nil); errors.As(err, &known) && known.Detail != "" {
		text = known.Detail
	}
	return shorten(text)
}

func shorten(text string) string {
	text = label.Escape(strings.ToValidUTF8(text, "?"))
	return strings.ToValidUTF8(text[:min(len(text), 400)], "")
}

// seal encrypts credentials under the KEK of the vault. They can be decrypted only for the same
// owner.
func (c *call) seal(owner *Entry, credentials keystore.Credentials) (sealed []byte, err error) {
	current, err := c.ReplaceKEK(owner.Vault)
	if err != nil {
		return nil, err
	}
	owner.kekVersion = current.CurrentVersion().Number // the credentials are its only sealed value
	plain, err := cbor.Marshal(credentials)
	if err != nil {
		return nil, err
	}
	defer clear(plain)
	err = c.withNewKEK(owner, func(kek cryptounit.KeyBlob) (err error) {
		sealed, err = c.Unit().SealSecret(kek, owner.ID, plain)
		return err
	})
	return sealed, err
}

// unseal is the inverse of seal. If sealed is nil, so are the credentials.
func (c *call) unseal(owner Entry, sealed []byte) (credentials keystore.Credentials, err error) {
	if sealed == nil {
		return credentials, nil
	}
	err = c.withKEK(&owner, func(kek cryptounit.KeyBlob) error {
		plain, err := c.Unit().OpenSecret(kek, owner.ID, sealed)
		if err != nil {
			return err
		}
		defer clear(plain)
		return cbor.Unmarshal(plain, &credentials)
	})
	return credentials, err
}

// deleteKeystore deletes a keystore at once if no key knows it. Otherwise it marks the keystore as
// closing, and Service.Run does the rest. A keystore that is closing can be deleted again with
// another mode, for instance if it cannot be reached.
func deleteKeystore(c *call, r Request) (*plan, error) {
	k, p, err := planFor[Keystore](c, r)
	if err != nil {
		return nil, err
	}
	mode := cmp.Or(r.Keystore.Mode, ModeRestrict)
	if !slices.Contains([]Mode{ModeRestrict, ModeDisconnect, ModeDeactivate, ModeDestroy}, mode) {
		return nil, kms.ErrBadQuery.WithDetail("mode must be %s, %s, %s or %s", ModeRestrict, ModeDisconnect, ModeDeactivate, ModeDestroy)
	}
	if mode == ModeDeactivate || mode == ModeDestroy {
		if err := c.requireDeployer(k.Vault, "the mode "+string(mode)+" changes keys"); err != nil {
			return nil, err
		}
	}
	p.note("mode %s", mode)
	users, err := c.View().VaultRecordUsers(k.ID, fsm.KindManagedKey)
	if len(users) == 0 {
		p.remove = []entity{k}
		return p, err
	}
	if mode == ModeRestrict {
		if err := c.checkKeystoreIsEmpty(k, users); err != nil {
			return nil, err
		}
		mode = ModeDisconnect
	}
	k.Closing, k.MustMarkKeys, p.put = mode, true, []entity{k}
	k.edited(c.change())
	return p, nil
}

// checkKeystoreIsEmpty returns ErrInUse if the keystore has one of these keys, or may get one.
func (c *call) checkKeystoreIsEmpty(k *Keystore, ids []fsm.ID) error {
	for some := range slices.Chunk(ids, 64) { // usually the first key decides
		keys, err := loadAll[Key](c, some)
		if err != nil {
			return err
		}
		for _, key := range keys {
			if held := key.CopyIn(k.ID); held != nil && !(key.State == Destroyed && held.InSync) {
				return ErrInUse.WithDetail("the keystore %q has keys, such as %q: choose the mode %s, %s or %s", k.Name, key.Name, ModeDisconnect, ModeDeactivate, ModeDestroy)
			}
		}
	}
	return nil
}

// Health says whether a keystore works. The values are those of the interface /api/v4.
type Health string

// Values of Health.
const (
	Healthy            Health = "ok"
	NotResponding      Health = "not_responding"
	ConfigurationError Health = "configuration_error"
)

// KeystoreHealth asks a keystore now, from this node, whether it works. message says why it does
// not.
func (s *Service) KeystoreHealth(ctx context.Context, caller kms.Caller, id string) (health Health, message string, err error) {
	var k *Keystore
	var credentials keystore.Credentials
	err = s.read(ctx, caller, kms.ActionReadVault, id, func(c *call) (err error) {
		if k, err = loadVisible[Keystore](c, id); err == nil {
			credentials, err = c.unseal(k.Entry, k.SealedCredentials)
		}
		return err
	})
	if err != nil {
		return "", "", err
	}
	switch failure := s.ping(ctx, pingQueue{k.Vault, false}, k.Connection, credentials, false); {
	case failure == nil:
		return Healthy, "", nil
	case errors.Is(failure, keystore.ErrConfiguration):
		return ConfigurationError, describeFailure(failure), nil
	default:
		return NotResponding, describeFailure(failure), nil
	}
}
