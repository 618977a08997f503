package cryptounit

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// rogueAdministrator is an attacker: one of three administrators, of whom two must sign. He
// controls every host, can repeat all messages, and has one signature key. Units 1 and 3 have the
// master key. Unit 2 was zeroized. The other administrators want to recover unit 2, and sign orders
// for whatever identity it shows.
type rogueAdministrator struct {
	*testInstance
	files            [3]*powerLossDirFS                              // files of the units
	masterKey        masterkey.Pattern                               // master key of the instance
	ownList          order.Administrators                            // list with only him as administrator
	statements       []order.SignedStatement                         // all that the units have signed
	sentEnvelopes    []order.Envelope                                // all that the units have sent
	ordersByIdentity map[order.Identity]map[string]order.SignedOrder // orders about unit 2, by its identity
	exploredDepth    map[string]int                                  // by stateKey: how many further actions the search has tried from a state
	approvals        map[order.Approval][2]order.SignedApproval      // approvals with his signature, once and twice. They are kept, since signing takes long
}

func newRogueAdministrator(t *testing.T) *rogueAdministrator {
	t.Helper()
	c := newInitializedInstance(t, 2, 1)
	l := &rogueAdministrator{
		testInstance: c, masterKey: c.currentPattern(1), ownList: newAdministrators(1, 1, 1), exploredDepth: map[string]int{},
		ordersByIdentity: map[order.Identity]map[string]order.SignedOrder{}, approvals: map[order.Approval][2]order.SignedApproval{},
	}
	for i := range c.configs {
		l.files[i] = &powerLossDirFS{durable: map[string][]byte{stateFileName: mustReadFile(t, c.stateFilePath(uint32(i+1)))}}
		c.configs[i].DirFS = l.files[i]
		c.crash(uint32(i + 1))
	}
	s := c.unit(2).Status()
	wiped := c.signApproval(order.Approval{Step: order.StepZeroize, Unit: s.Identity, Generation: s.Generation}, 2)
	if err := c.unit(2).Zeroize(&wiped); err != nil {
		t.Fatal(err)
	}
	return l
}

// signAlone returns an approval with his signature only, once or twice.
func (l *rogueAdministrator) signAlone(a order.Approval, twice bool) order.SignedApproval {
	signed, known := l.approvals[a]
	if !known {
		signed = [2]order.SignedApproval{l.signApproval(a, 1), l.signApproval(a, 1)}
		signed[1].Signatures = slices.Concat(signed[0].Signatures, signed[1].Signatures)
		l.approvals[a] = signed
	}
	if twice {
		return signed[1]
	}
	return signed[0]
}

// orders returns the orders about unit 2 that he can use, by name: those that the quorum signed,
// the same orders with only one signature, and orders that he wrote himself. Some of his own name
// the administrators of the instance, others name only him.
func (l *rogueAdministrator) orders() map[string]order.SignedOrder {
	identity := l.unit(2).Status().Identity
	if l.ordersByIdentity[identity] == nil {
		known := map[string]order.SignedOrder{}
		for _, kind := range []order.Kind{order.Enroll, order.Recover} {
			subject := func(o *order.Order) {
				o.CurrentPattern, o.Subject.Units = l.masterKey, o.Units[1:2]
				if kind == order.Recover {
					o.Subject.Pattern = l.masterKey
				}
			}
			mine := func(o *order.Order) {
				subject(o)
				digest, err := l.ownList.Digest()
				if err != nil {
					l.t.Fatal(err)
				}
				o.Administrators = digest
			}
			quorum := l.startOrder(kind, subject).evidence.Order
			known["quorum's "+kind.String()] = quorum
			known["quorum's "+kind.String()+", with one signature"] = order.SignedOrder{Order: quorum.Order, Signatures: quorum.Signatures[:1]}
			known["quorum's "+kind.String()+", with one signature twice"] = order.SignedOrder{
				Order: quorum.Order, Signatures: slices.Concat(quorum.Signatures[:1], quorum.Signatures[:1]),
			}
			o := l.draftOrder(kind)
			subject(o)
			known["own "+kind.String()] = l.signOrder(o, 1)
			o = l.draftOrder(kind)
			mine(o)
			known["own "+kind.String()+" for himself"] = l.signOrder(o, 1)
		}
		l.ordersByIdentity[identity] = known
	}
	return l.ordersByIdentity[identity]
}

// evidence returns an order with all statements that units have ever signed about it.
func (l *rogueAdministrator) evidence(signed order.SignedOrder) *order.Evidence {
	list, err := l.administrators.Encode()
	if err != nil {
		l.t.Fatal(err)
	}
	e := &order.Evidence{Order: signed, Administrators: list}
	for _, s := range l.statements {
		if statement, err := s.Decode(); err == nil && statement.Order == signed.Digest() {
			e.Statements = append(e.Statements, s)
		}
	}
	return e
}

// keepStatement remembers a statement that a unit has signed.
func (l *rogueAdministrator) keepStatement(s order.SignedStatement, err error) error {
	if err == nil {
		l.statements = append(l.statements, s)
	}
	return err
}

// actions returns everything that he can try in the present state of the units, by name.
func (l *rogueAdministrator) actions() map[string]func() error {
	actions := map[string]func() error{}
	trueList, err := l.administrators.Encode()
	if err != nil {
		l.t.Fatal(err)
	}
	ownList, err := l.ownList.Encode()
	if err != nil {
		l.t.Fatal(err)
	}
	for n := uint32(1); n <= 3; n++ {
		u, s := l.unit(n), l.unit(n).Status()
		act := func(what string, do func() error) { actions[fmt.Sprintf("unit %d: %s", n, what)] = do }
		act("zeroize without a signature", func() error { return u.Zeroize(nil) })
		for _, twice := range []bool{false, true} {
			act(fmt.Sprintf("zeroize alone, signed twice: %v", twice), func() error {
				signed := l.signAlone(order.Approval{Step: order.StepZeroize, Unit: s.Identity, Generation: s.Generation}, twice)
				return u.Zeroize(&signed)
			})
			act(fmt.Sprintf("clear-current alone, signed twice: %v", twice), func() error {
				return u.ClearCurrent(l.signAlone(order.Approval{Step: order.StepClearCurrent, Unit: s.Identity, Generation: s.Generation}, twice))
			})
		}
		act("imprint with himself", func() error {
			signed := order.SignedAdministrators{Administrators: ownList}
			if err := signed.SignFor(s.Identity, administratorKeys()[0]); err != nil {
				return err
			}
			return u.SetAdministrators(l.ownList, signed.Signatures)
		})
		act("imprint with the others' list", func() error {
			return u.SetAdministrators(l.administrators, append(l.signAdministrators(u, 1), l.signAdministrators(u, 1)...))
		})
		act("administrators alone", func() error {
			o := l.draftOrder(order.ChangeAdministrators)
			o.CurrentPattern, o.Subject.Administrators = l.masterKey, ownList
			return u.ChangeAdministrators(l.signOrder(o, 1))
		})
		for name, signed := range l.orders() {
			if strings.Contains(name, order.Enroll.String()) {
				act(name, func() error { return u.Enroll(signed, trueList) })
				act(name+", with his list", func() error { return u.Enroll(signed, ownList) })
				continue
			}
			act("accept "+name, func() error { return l.keepStatement(u.Accept(signed)) })
			act("generate under "+name, func() error {
				statement, envelopes, err := u.Generate(l.evidence(signed))
				if err == nil {
					l.sentEnvelopes = append(l.sentEnvelopes, envelopes...)
				}
				return l.keepStatement(statement, err)
			})
			act("load under "+name, func() error {
				err := fmt.Errorf("no unit has sent an envelope")
				for _, e := range l.sentEnvelopes {
					if err = l.keepStatement(u.Load(l.evidence(signed), e)); err == nil {
						return nil
					}
				}
				return err
			})
			act("commit under "+name, func() error { return l.keepStatement(u.Commit(l.evidence(signed))) })
			act("activate under "+name, func() error { return l.keepStatement(u.Activate(l.evidence(signed))) })
		}
	}
	return actions
}

// violation returns a text if he has won, and otherwise "". He wins if a unit that needs only his
// signature has the master key or an envelope with it, or if unit 1 or 3 loses the master key or
// its administrators.
func (l *rogueAdministrator) violation() string {
	for _, n := range []uint32{1, 2, 3} {
		s := l.unit(n).Status()
		his := s.Administrators.InImprintMode() || len(s.Administrators.List) != len(l.administrators.List) ||
			s.Administrators.SignatureThreshold != l.administrators.SignatureThreshold
		holds := s.Registers.CurrentPattern == l.masterKey || s.Registers.NewPattern == l.masterKey
		switch {
		case his && holds:
			return fmt.Sprintf("crypto unit %d has the master key, and needs the signatures of %d of %d administrators",
				n, s.Administrators.SignatureThreshold, len(s.Administrators.List))
		case n != 2 && (his || s.Registers.CurrentPattern != l.masterKey):
			return fmt.Sprintf("crypto unit %d has the registers %v, and needs the signatures of %d of %d administrators",
				n, s.Registers, s.Administrators.SignatureThreshold, len(s.Administrators.List))
		case n == 2 && his && len(l.sentEnvelopes) > 0:
			return "a unit has sent the master key to crypto unit 2, which needs only his signature"
		}
	}
	return ""
}

// searchDepth is how many successful actions the search tries one after the other.
const searchDepth = 4

// explore tries every action in the present state, and continues from every new state. path has the
// names of the actions so far, and depth is how many more may follow. It returns how many actions
// it tried.
func (l *rogueAdministrator) explore(path []string, depth int) (tried int) {
	files, statements, sealed := l.snapshotFiles(), slices.Clip(l.statements), slices.Clip(l.sentEnvelopes)
	l.exploredDepth[l.stateKey()] = max(depth, l.exploredDepth[l.stateKey()])
	actions := l.actions()
	for _, name := range slices.Sorted(maps.Keys(actions)) {
		err := actions[name]()
		tried++
		now := append(slices.Clip(path), name)
		if gained := l.violation(); gained != "" {
			l.t.Fatalf("%s\nafter these actions: %s", gained, strings.Join(now, "\n    "))
		}
		if err != nil {
			continue
		}
		if depth > 1 && l.exploredDepth[l.stateKey()] < depth-1 {
			tried += l.explore(now, depth-1)
		}
		l.restoreFiles(files)
		l.statements, l.sentEnvelopes = statements, sealed
		actions = l.actions()
	}
	return tried
}

// stateKey returns a text that identifies the present state of the units. It ignores generations,
// and the identity of an empty unit.
func (l *rogueAdministrator) stateKey() string {
	var b strings.Builder
	for _, u := range l.units {
		s := u.Status()
		s.Generation = 0
		if s.Cluster.IsZero() && s.Administrators.InImprintMode() {
			s.Identity = order.Identity{}
		}
		fmt.Fprintf(&b, "%+v\n", s)
	}
	fmt.Fprint(&b, len(l.sentEnvelopes))
	return b.String()
}

func (l *rogueAdministrator) snapshotFiles() (files [3][]byte) {
	for i := range files {
		files[i] = l.files[i].durable[stateFileName]
	}
	return files
}

// restoreFiles returns the units to the state in which they had these files.
func (l *rogueAdministrator) restoreFiles(files [3][]byte) {
	l.t.Helper()
	for i, file := range files {
		if bytes.Equal(l.files[i].durable[stateFileName], file) {
			continue
		}
		l.files[i].durable[stateFileName] = file
		l.crash(uint32(i + 1))
	}
}

// TestRogueAdministratorCannotTakeOver lets the attacker try sequences of zeroize, imprint, enroll
// and recover. Afterwards a quorum can still recover unit 2.
func TestRogueAdministratorCannotTakeOver(t *testing.T) {
	level.CI(t)
	l := newRogueAdministrator(t)
	tried := l.explore(nil, searchDepth)
	t.Logf("the search tried %d actions", tried)
	if tried < 1000 {
		t.Errorf("the search tried only %d actions", tried)
	}
	if t.Failed() {
		return
	}
	if err := l.actions()["unit 2: imprint with himself"](); err != nil {
		t.Fatal(err)
	}
	s := l.unit(2).Status()
	signed := l.signAlone(order.Approval{Step: order.StepZeroize, Unit: s.Identity, Generation: s.Generation}, false)
	if err := l.unit(2).Zeroize(&signed); err != nil { // he zeroizes the unit again, so that the quorum can use it
		t.Fatal(err)
	}
	for _, name := range []string{
		"unit 2: quorum's enroll", "unit 2: accept quorum's recover", "unit 3: accept quorum's recover", "unit 3: generate under quorum's recover",
		"unit 2: load under quorum's recover", "unit 2: commit under quorum's recover", "unit 2: activate under quorum's recover",
	} {
		if err := l.actions()[name](); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
	}
	if now := l.unit(2).Status(); now.Registers.CurrentPattern != l.masterKey || now.Administrators.SignatureThreshold != l.administrators.SignatureThreshold {
		t.Errorf("after the recovery, crypto unit 2 has the registers %v and the signature threshold %d", now.Registers, now.Administrators.SignatureThreshold)
	}
}
