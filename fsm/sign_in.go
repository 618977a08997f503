package fsm

import (
	"crypto/sha256"
	"errors"
)

// SignInRecord is an issuer or a sign-in rule. Exactly one of Issuer and Rule is set.
type SignInRecord struct {
	Name    string      `cbor:"1,keyasint"`
	Serial  ID          `cbor:"2,keyasint"` // tells the record from earlier ones with its name
	Issuer  *Issuer     `cbor:"3,keyasint,omitzero"`
	Rule    *SignInRule `cbor:"4,keyasint,omitzero"`
	Created Change      `cbor:"5,keyasint"`
	Tag     AuthTag     `cbor:"6,keyasint"`
}

// Issuer signs the JWTs or the client certificates with which workloads sign in.
type Issuer struct {
	// ClientCA is set only for an issuer of certificates. It has CAs, or the certificates
	// themselves, in PEM.
	ClientCA string `cbor:"1,keyasint,omitempty"`
	// Kind says which of the two ClientCA has; "": nobody has said it. It needs AuthorityLevel.
	Kind IssuerKind `cbor:"6,keyasint,omitzero"`

	URL      string `cbor:"2,keyasint,omitempty"` // the claim iss; "": the JWTs have none
	Keys     string `cbor:"3,keyasint,omitempty"` // public keys as JWKS or PEM; "": nodes fetch them
	KeysURL  string `cbor:"4,keyasint,omitempty"` // of a JWKS; "": found by discovery at URL
	ServerCA string `cbor:"5,keyasint,omitempty"` // verifies the issuer's servers; "": the system's CAs
}

// IssuerKind says what the certificates of an issuer are.
type IssuerKind string

// Values of IssuerKind.
const (
	IssuerCA     IssuerKind = "ca"     // they sign the certificates of workloads
	IssuerPinned IssuerKind = "pinned" // they are the certificates of workloads, and sign nothing
)

// SignInRule gives the workloads that it describes the roles of an API key.
type SignInRule struct {
	Issuer   string            `cbor:"1,keyasint"`           // name of an issuer
	Subject  string            `cbor:"2,keyasint"`           // may end in *
	Audience string            `cbor:"3,keyasint,omitempty"` // "" for certificates
	Claims   map[string]string `cbor:"4,keyasint,omitempty"` // further claims; a value may end in *
	APIKey   ID                `cbor:"5,keyasint"`
}

// The first byte of the id of a SignInRecord. The rest is a hash of the name, so that a sign-in
// reads no other record.
const (
	issuerMark byte = 1
	ruleMark   byte = 2
)

func signInID(mark byte, name string) (id ID) {
	digest := sha256.Sum256([]byte(name))
	id[0] = mark
	copy(id[1:], digest[:])
	return id
}

// ID returns the id of the record, which follows from its kind and its name.
func (r SignInRecord) ID() ID {
	if r.Rule != nil {
		return signInID(ruleMark, r.Name)
	}
	return signInID(issuerMark, r.Name)
}

// AuthenticatedData returns the bytes that the tag of the record covers: all other fields.
func (r SignInRecord) AuthenticatedData() []byte {
	r.Tag = AuthTag{}
	return append([]byte("tumbler/v1/sign-in-record\x00"), must(encMode.Marshal(&r))...)
}

func signInKey(id ID) []byte { return dbKey(prefixSignIn, id[:]) }

// Issuer returns the issuer with this name, or ErrNotFound.
func (v *View) Issuer(name string) (SignInRecord, error) {
	return getCached(v, signInKey(signInID(issuerMark, name)), asRecord[SignInRecord])
}

// SignInRule returns the rule with this name, or ErrNotFound.
func (v *View) SignInRule(name string) (SignInRecord, error) {
	return getCached(v, signInKey(signInID(ruleMark, name)), asRecord[SignInRecord])
}

// Issuers returns all issuers, by id.
func (v *View) Issuers() ([]SignInRecord, error) { return signInRecords(v.snap.get(), issuerMark) }

// SignInRules returns all rules, by id.
func (v *View) SignInRules() ([]SignInRecord, error) { return signInRecords(v.snap.get(), ruleMark) }

// signInRecords leaves out a record that is not of its kind. Only a changed disk has one.
func signInRecords(from reader, mark byte) (found []SignInRecord, err error) {
	all, err := getRecords[SignInRecord](from, []byte{prefixSignIn, mark})
	for _, r := range all {
		if (r.Issuer == nil) != (r.Rule == nil) && r.ID()[0] == mark {
			found = append(found, r)
		}
	}
	return found, err
}

// rulesWhere returns the rules that match.
func (t *tx) rulesWhere(matches func(*SignInRule) bool) (found []SignInRecord, err error) {
	all, err := signInRecords(t.from, ruleMark)
	for _, r := range all {
		if matches(r.Rule) {
			found = append(found, r)
		}
	}
	return found, err
}

// rulesOfIssuer calls listedRules.
func (t *tx) rulesOfIssuer(name string, limit int) ([]SignInRecord, error) {
	return t.listedRules(AccessRules.list(groupIssuer, name), limit, func(rule *SignInRule) bool { return rule.Issuer == name })
}

// checkSerial returns the record with this id, or ErrSignInChanged unless it has this serial. A
// zero serial means that there must be no such record.
func (t *tx) checkSerial(id, serial ID) (r SignInRecord, err error) {
	if err := getRecord(t.from, signInKey(id), &r); err != nil && !errors.Is(err, ErrNotFound) {
		return r, err
	}
	if r.Serial != serial {
		return r, ErrSignInChanged
	}
	return r, nil
}

// PutSignIn adds a rule or an issuer, or replaces an issuer.
type PutSignIn struct {
	TagVersion
	Record   SignInRecord `cbor:"1,keyasint"`
	Replaces ID           `cbor:"2,keyasint,omitzero"` // serial of the present issuer; zero: none
}

func (c *PutSignIn) changedKeys() []ID { return []ID{c.Record.Serial} }

func (c *PutSignIn) levelOfContent() uint32 {
	return levelIf(c.Record.Issuer != nil && c.Record.Issuer.Kind != "", AuthorityLevel)
}

func (c *PutSignIn) apply(t *tx) error {
	r := c.Record
	if r.Name == "" || r.Serial == (ID{}) || (r.Issuer == nil) == (r.Rule == nil) || r.Rule != nil && c.Replaces != (ID{}) {
		return ErrInvalid.with("a record needs a name, a serial, and either an issuer or a new rule")
	}
	if _, err := t.checkSerial(r.ID(), c.Replaces); err != nil {
		return err
	}
	item := AccessItem{SignIn: r}
	if r.Rule != nil {
		err := t.checkRule(r.Rule)
		if err == nil {
			item.APIKey, err = apiKeyOrID(t.from, r.Rule.APIKey)
		}
		if err != nil {
			return err
		}
	}
	if c.Replaces != (ID{}) {
		t.removeAccess(indexOfSignIns, signInKey(r.ID()))
	}
	t.putAccess(item, r)
	t.advanceLockout(func(l *lockoutChange) { l.inheritSignIn(r) })
	return t.checkCaller(r.Created.By)
}

// checkRule returns ErrSignInChanged unless the issuer and the API key of a rule exist.
func (t *tx) checkRule(rule *SignInRule) error {
	for _, key := range [][]byte{signInKey(signInID(issuerMark, rule.Issuer)), dbKey(prefixAPIKey, rule.APIKey[:])} {
		if found, err := t.exists(key); err != nil {
			return err
		} else if !found {
			return ErrSignInChanged
		}
	}
	return nil
}

// DeleteSignIn removes a rule, or an issuer that no rule names.
type DeleteSignIn struct {
	ID     ID     `cbor:"1,keyasint"`
	Serial ID     `cbor:"2,keyasint"`
	By     string `cbor:"3,keyasint"` // id of the caller's API key
}

func (c *DeleteSignIn) changedKeys() []ID { return []ID{c.Serial} }

func (c *DeleteSignIn) apply(t *tx) error {
	r, err := t.checkSerial(c.ID, c.Serial)
	if err != nil {
		return err
	}
	if r.Issuer != nil {
		if rules, err := t.rulesOfIssuer(r.Name, 1); err != nil {
			return err
		} else if len(rules) > 0 {
			return ErrIssuerInUse.with("rule %s", rules[0].Name)
		}
		t.advanceLockout(func(l *lockoutChange) { l.forgetIssuer(r.Name) })
	}
	t.removeAccess(indexOfSignIns, signInKey(c.ID))
	return t.checkCaller(c.By)
}
