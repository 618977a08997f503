package cli

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// fakeCluster is a fakeNode with all crypto units of an instance. It checks the signatures that a
// command makes, as crypto units do. The status of the rotation is what the test has set.
// Use it for forged answers, for units that join or leave, and for fingerprints in golden files.
// Otherwise use realCluster.
type fakeCluster struct {
	submitResponse func() any // if set, its result is the response to every order
	*fakeNode
	mu           sync.Mutex
	units        []*fakeUnit
	pattern      masterkey.Pattern // verification pattern of the current master key
	open         *client.OpenOrder
	rotation     client.RotationStatus
	retired      []client.RetiredKey
	clockOffset  time.Duration                              // how far the node's clock is ahead
	onContext    func(contextCalls int)                     // called when a command reads the order context
	unregistered func(number uint32, contextCalls int) bool // reports whether a unit has not registered yet
	contextCalls int
	removed      []uint32 // numbers of units that were removed
	forgeContext func(*client.OrderContext)
}

type fakeUnit struct {
	number         uint32
	role           order.Role
	key            ed25519.PrivateKey
	alive          bool
	unenrolled     bool // the unit has joined the cluster, but is not enrolled
	instance       order.ID
	administrators []byte
	registers      masterkey.Registers
	retired        uint32
}

// newFakeCluster returns a cluster whose units are in imprint mode.
func newFakeCluster(t *testing.T, operational, recovery int) *fakeCluster {
	t.Helper()
	f := &fakeCluster{fakeNode: newFakeNode(t)}
	for n := range operational + recovery {
		role := order.Operational
		if n >= operational {
			role = order.Recovery
		}
		f.units = append(f.units, newFakeUnit(uint32(n+1), role, "unit"))
	}
	f.answer("GET /orders/context", f.orderContext)
	f.answer("GET /members", f.members)
	f.answer("GET /units", f.listUnits)
	f.answer("POST /units/{number}/administrators", f.setAdministrators)
	f.answer("POST /orders", f.submit)
	f.answer("GET /apikeys", f.apiKeys)
	f.answer("GET /rotation", func(*http.Request) any { f.mu.Lock(); defer f.mu.Unlock(); return f.rotation })
	f.answer("GET /status", func(*http.Request) any {
		f.mu.Lock()
		defer f.mu.Unlock()
		return client.Status{RetiredKeys: f.retired}
	})
	f.answer("GET /rotations", func(*http.Request) any {
		f.mu.Lock()
		defer f.mu.Unlock()
		return client.Rotations{Rotations: []client.RotationStatus{f.rotation}}
	})
	return f
}

func newFakeUnit(number uint32, role order.Role, seed string) *fakeUnit {
	s := sha256.Sum256([]byte{byte(number), seed[0]})
	return &fakeUnit{number: number, role: role, key: ed25519.NewKeyFromSeed(s[:]), alive: true, registers: masterkey.Empty()}
}

func (u *fakeUnit) identity() order.Identity {
	return order.Identity(u.key.Public().(ed25519.PublicKey))
}

func mustDecodeAdministrators(der []byte) *order.Administrators {
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		panic(err)
	}
	return list
}

func (u *fakeUnit) clientUnit(t *testing.T) client.Unit {
	statement := order.Statement{Kind: order.ReportOnly, Unit: u.number, Generation: 3,
		Report: &order.Report{Role: u.role, Instance: u.instance, Registers: u.registers, Administrators: u.administrators, Retired: u.retired}}
	signed, err := order.SignStatement(&statement, u.identity(), func(b []byte) []byte { return ed25519.Sign(u.key, b) })
	if err != nil {
		t.Error(err)
	}
	return client.Unit{Number: u.number, Role: u.role.String(), Identity: u.identity().String(), Alive: u.alive, Report: cryptounittest.Encode(signed)}
}

func (f *fakeCluster) orderContext(*http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.contextCalls++
	if f.onContext != nil {
		f.onContext(f.contextCalls)
	}
	c := client.OrderContext{Cluster: "11111111-1111-4111-8111-111111111111", Incarnation: 1, Instance: testInstance, NextNumber: uint64(len(f.orders)) + 1,
		CurrentPattern: ceremony.FormatPattern(f.pattern), Administrators: f.units[0].administrators, Open: f.open, Now: time.Now().Add(f.clockOffset)}
	for _, u := range f.units {
		if f.unregistered != nil && f.unregistered(u.number, f.contextCalls) {
			continue
		}
		identity := u.identity()
		c.Units = append(c.Units, client.OrderUnit{Number: u.number, Role: u.role.String(), Identity: identity[:], Alive: u.alive, Enrolled: !f.pattern.IsZero() && !u.unenrolled})
	}
	if f.forgeContext != nil {
		f.forgeContext(&c)
	}
	return c
}

func (f *fakeCluster) members(*http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	m := client.Members{Removed: f.removed}
	for _, u := range f.units {
		m.Members = append(m.Members, client.Member{Number: u.number, Alive: u.alive, Voter: true})
	}
	return m
}

func (f *fakeCluster) listUnits(*http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	var all client.Units
	for _, u := range f.units {
		shown := u.clientUnit(f.t)
		if !u.alive {
			shown.Report, shown.Error = nil, "its node does not answer"
		}
		all.Units = append(all.Units, shown)
	}
	return all
}

func (f *fakeCluster) setAdministrators(r *http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	body := decodeBody[client.SetAdministratorsRequest](f.t, r)
	u := f.units[r.PathValue("number")[0]-'1']
	signed := order.SignedAdministrators{Administrators: body.Administrators}
	for _, s := range body.Signatures {
		signature, err := order.DecodeSignature(s)
		if err != nil {
			f.t.Error(err)
			continue
		}
		signed.Signatures = append(signed.Signatures, *signature)
	}
	if _, err := signed.VerifyFor(u.identity()); err != nil {
		return &client.Error{Code: client.CodeInvalidSignature, Message: err.Error(), ReturnCode: 192, Status: http.StatusForbidden}
	}
	if current, err := order.DecodeAdministrators(u.administrators); err == nil && !current.InImprintMode() && string(body.Administrators) != string(u.administrators) {
		return &client.Error{Code: client.CodeConflict, Message: "the unit is not in imprint mode", Status: http.StatusConflict}
	}
	u.administrators = body.Administrators
	return client.UnitResult{Unit: u.clientUnit(f.t)}
}

func (f *fakeCluster) submit(r *http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.submitResponse != nil {
		return f.submitResponse()
	}
	signed, err := order.DecodeSignedOrder(decodeBody[client.SubmitOrderRequest](f.t, r).Order)
	if err != nil {
		return &client.Error{Code: client.CodeInvalidOrder, Message: err.Error(), Status: http.StatusBadRequest}
	}
	o, err := signed.Verify(mustDecodeAdministrators(f.units[0].administrators))
	if err != nil {
		return &client.Error{Code: client.CodeTooFewSignatures, Message: err.Error(), ReturnCode: 208, Status: http.StatusForbidden}
	}
	var named []*fakeUnit
	for _, u := range f.units {
		if !u.unenrolled || slices.ContainsFunc(o.Subject.Units, func(s order.UnitRef) bool { return s.Number == u.number }) {
			named = append(named, u)
		}
	}
	for n, u := range named {
		if len(o.Units) != len(named) || o.Units[n].Identity != u.identity() || o.Units[n].Role != u.role {
			f.t.Errorf("the order names the crypto units %+v, without the current identity or role of unit %d", o.Units, u.number)
			return nil
		}
	}
	f.orders = append(f.orders, o)
	f.applyOrder(o)
	if f.rotation.Order == nil || o.Kind.StaysOpen() {
		f.rotation.Order = &client.RotationOrder{Digest: signed.Digest().String(), Number: o.Number, Kind: o.Kind.String(), Generator: o.Generator, Activate: o.Activate.String()}
	}
	if o.Kind == order.Cancel {
		f.rotation.State, f.open = client.StateCancelled, nil
	}
	return client.SubmittedOrder{Digest: signed.Digest().String(), Number: o.Number, Kind: o.Kind.String(), State: client.StatePreparing}
}

// applyOrder applies an order of a kind that takes effect as soon as the cluster accepts it.
func (f *fakeCluster) applyOrder(o *order.Order) {
	about := func(u *fakeUnit) bool {
		return slices.ContainsFunc(o.Subject.Units, func(s order.UnitRef) bool { return s.Number == u.number })
	}
	switch o.Kind { //nolint:exhaustive // the others change nothing at once
	case order.Enroll:
		for _, u := range f.units {
			if about(u) {
				u.unenrolled, u.instance, u.administrators = false, o.Instance, f.units[0].administrators
			}
		}
	case order.Unenroll:
		f.units = slices.DeleteFunc(f.units, about)
		for _, u := range o.Subject.Units {
			f.removed = append(f.removed, u.Number)
		}
	case order.ChangeAdministrators:
		for _, u := range f.units {
			if u.alive {
				u.administrators = o.Subject.Administrators
			}
		}
	case order.DestroyRetiredKey:
		f.retired = slices.DeleteFunc(f.retired, func(k client.RetiredKey) bool { return k.Pattern == o.Subject.Pattern.String() })
	}
}

// testPassword protects signature keys and key parts.
const testPassword = "correct horse"

// mustInit runs mustAutoInit, and gives the units a master key.
func (f *fakeCluster) mustInit() {
	f.t.Helper()
	f.rotation = client.RotationStatus{State: client.StateComplete}
	f.mustAutoInit()
	f.setMasterKey()
	f.rotation = client.RotationStatus{}
}

// setOpenOrder makes the cluster report an order in progress. The order is a rotation whose
// activation needs an approval; change can modify it.
func (f *fakeCluster) setOpenOrder(kind, state string, change ...func(*order.Order)) {
	f.t.Helper()
	c, ok := f.orderContext(nil).(client.OrderContext)
	if !ok {
		f.t.Fatal("orderContext returned no client.OrderContext")
	}
	o, err := ceremony.DraftOrder(order.Rotate, c, time.Now())
	if err != nil {
		f.t.Fatal(err)
	}
	list, err := ceremony.Administrators(c)
	if err != nil {
		f.t.Fatal(err)
	}
	o.Generator, o.Activate = uint32(len(f.units)), order.NeedsApproval
	if o.Administrators, err = list.Digest(); err != nil {
		f.t.Fatal(err)
	}
	for _, each := range change {
		each(&o)
	}
	signed := order.SignedOrder{Order: cryptounittest.Encode(&o)}
	digest := signed.Digest().String()
	f.open = &client.OpenOrder{Digest: digest, Number: o.Number, Kind: kind, State: state, Pattern: strings.Repeat("2", 56) + "00000000", Order: cryptounittest.Encode(&signed)}
	f.rotation = newRotationStatus(1, state, 1000, 1000)
	f.rotation.Order.Digest, f.rotation.Order.Number, f.rotation.Hold = digest, o.Number, true
}

// writeFingerprints writes a file with the fingerprints of all units.
func (f *fakeCluster) writeFingerprints() string {
	f.t.Helper()
	var b strings.Builder
	b.WriteString("# read from each unit by its operator\n")
	for _, u := range f.units {
		identity := u.identity()
		b.WriteString(string(rune('0'+u.number)) + " " + hex.EncodeToString(identity[:]) + "\n")
	}
	path := filepath.Join(f.t.TempDir(), "fingerprints.txt")
	mustWrite(f.t, path, b.String())
	return path
}

// setMasterKey gives every unit a master key.
func (f *fakeCluster) setMasterKey() {
	f.pattern = masterkey.PatternOf(make([]byte, masterkey.Size))
	for _, u := range f.units {
		u.registers = masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: f.pattern, New: masterkey.NewRegisterEmpty}
	}
}

// mustPinIdentities stores the identities of the units on the workstation, as if somebody had
// compared the fingerprints.
func (f *fakeCluster) mustPinIdentities() {
	f.t.Helper()
	identities := map[uint32]order.Identity{}
	for _, u := range f.units {
		identities[u.number] = u.identity()
	}
	if err := f.workstationDir().PinIdentities(ceremony.IncarnationOf(client.OrderContext{Instance: testInstance, Incarnation: 1}), identities); err != nil {
		f.t.Fatal(err)
	}
}

// apiKeys lists the API keys that orders have created.
func (f *fakeCluster) apiKeys(*http.Request) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	var list client.APIKeys
	for _, o := range f.orders {
		if key, err := order.DecodeAPIKey(o.Subject.APIKey); o.Kind == order.GrantAPIKey && err == nil {
			list.APIKeys = append(list.APIKeys, client.APIKey{ID: key.ID.String(), Name: key.Name, Grants: []client.Grant{{Role: "Manager"}}})
		}
	}
	return list
}
