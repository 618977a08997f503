package app

import (
	"bytes"
	"context"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

const (
	readInterval = time.Second     // how often an open page reads the cluster
	readTimeout  = 5 * time.Second // how long the cluster has to answer
)

// situation is what decides which step is next.
type situation struct {
	problem  error           // why the fields below are old or empty
	overview client.Overview // what one node says, without signatures: it only decides what the page shows and proposes

	administrators *order.Administrators    // nil: the crypto units have none yet
	unknown        []order.UnitRef          // crypto units whose fingerprints nobody has compared on this workstation
	active         *ceremony.ActiveOrder    // order in progress, with its checked evidence; nil: there is none
	state          string                   // state of the active order
	keys           []workstation.SigKeyInfo // signature keys of administrators on this workstation, the current ones first
	parts          []workstation.KeyPartInfo
	loads          workstation.Loads
	cancelled      map[string]bool // digests of cancelled orders
	replaced       map[string]bool // verification patterns of the master keys that the instance has had

	activeVersion uint64 // version of the overview when active was read
	finishedBelow uint64 // the two maps above cover all orders with a lower number
}

// session is what the people at this workstation have done and chosen since the application
// started.
type session struct {
	attempts  int // number of steps that ran. A form is valid until the next step
	choice    choice
	loaded    map[uint32]loadedPart // by number; for the order loadedFor
	loadedFor order.Digest
	last      uint32 // number of the part that was loaded last on this workstation
	outcome   outcome
	running   bool                        // a step runs
	request   *signrequest.SigningRequest // order or approval that several workstations sign; nil: none
}

// loadedPart is a key part that crypto units have.
type loadedPart struct {
	custodian string
	units     []uint32
	pattern   string // verification pattern that the crypto units have signed; "": unknown here
}

// isLoadedAs reports whether crypto units have a key part of this workstation at a position of the
// active order's master key.
func (s *situation) isLoadedAs(part workstation.KeyPartInfo, number uint32) bool {
	return s.active != nil && slices.Contains(s.loads[part.ID()], workstation.Load{Order: s.active.Evidence.Digest.String(), Number: number})
}

// isUsed reports whether a key part was loaded for an order that was not cancelled. Loading the
// same parts again would bring back a replaced master key.
func (s *situation) isUsed(part workstation.KeyPartInfo) bool {
	return slices.ContainsFunc(s.loads[part.ID()], func(l workstation.Load) bool { return !s.cancelled[l.Order] })
}

// read returns the situation, which may be half of readInterval old. If fresh is true, it reads the
// cluster again. The caller must hold a.mu.
func (a *app) read(fresh bool) *situation {
	if !fresh && time.Since(a.readAt) < readInterval/2 {
		return &a.situation
	}
	ctx, cancel := context.WithTimeout(context.Background(), readTimeout) // other pages use the result too, so it does not depend on a request
	defer cancel()
	a.situation.problem = a.readCluster(ctx, &a.situation)
	a.readAt = time.Now()
	a.noteParts()
	if r := a.session.request; r != nil && a.situation.problem == nil && a.isStale(r) {
		a.session.request = nil
	}
	return &a.situation
}

func (a *app) readCluster(ctx context.Context, s *situation) error {
	overview, err := a.Admin.Overview(ctx)
	if err != nil {
		return err
	}
	s.overview = overview
	if err := a.readWorkstation(s); err != nil {
		return err
	}
	if err := a.Open(ctx); err != nil {
		return err
	}
	if err := a.readHistory(ctx, s); err != nil {
		return err
	}
	if s.administrators, err = a.readAdministrators(ctx); err != nil {
		return err
	}
	var list []order.Administrator
	if s.administrators != nil {
		list = s.administrators.List
	}
	all := s.keys
	s.keys = nil
	for _, k := range all {
		if i := slices.IndexFunc(list, func(one order.Administrator) bool { return bytes.Equal(one.Key, k.PublicKey) }); i >= 0 {
			k.Name = list[i].Name // crypto units report custodians by this name, and the workstation may have another one
			s.keys = append(s.keys, k)
		}
	}
	units, err := ceremony.InstanceUnits(a.Cluster)
	if err != nil {
		return err
	}
	if a.Cluster.Open == nil {
		s.active, s.state = nil, ""
		return a.findUnknown(s, units)
	}
	signed, o, err := a.DecodeActiveOrder()
	if err != nil {
		return err
	}
	s.state = a.Cluster.Open.State
	if err := a.findUnknown(s, append(units, o.Units...)); err != nil || len(s.unknown) > 0 {
		s.active = nil
		return err
	}
	if s.active != nil && s.active.Evidence.Digest == signed.Digest() && (overview.Version == s.activeVersion || s.activationApproved()) {
		return nil // the rest of the evidence is long, and changes nothing on the page
	}
	active := &ceremony.ActiveOrder{}
	if err := active.Refresh(ctx, a.Admin, signed.Digest()); err != nil {
		return err
	}
	s.active, s.activeVersion = active, overview.Version
	return nil
}

// readHistory reads which orders were cancelled and which master keys were replaced, if an order
// has ended since the last call.
func (a *app) readHistory(ctx context.Context, s *situation) error {
	below := a.Cluster.NextNumber
	if a.Cluster.Open != nil {
		below = a.Cluster.Open.Number
	}
	if below == s.finishedBelow {
		return nil
	}
	history, err := a.Admin.Rotations(ctx)
	if err != nil {
		return err
	}
	s.cancelled, s.replaced, s.finishedBelow = map[string]bool{}, map[string]bool{}, below
	for _, r := range history.Rotations {
		s.replaced[r.PatternBefore] = r.PatternBefore != ""
		if r.Order != nil && r.State == client.StateCancelled {
			s.cancelled[r.Order.Digest] = true
		}
	}
	return nil
}

// readWorkstation reads which signature keys and key parts there are.
func (a *app) readWorkstation(s *situation) (err error) {
	if s.keys, err = a.Dir.SigKeys(); err != nil {
		return err
	}
	current, err := a.Dir.SelectedSigKeys()
	if err != nil {
		return err
	}
	slices.SortStableFunc(s.keys, func(x, y workstation.SigKeyInfo) int {
		switch isX, isY := slices.Contains(current, x.KeyNum), slices.Contains(current, y.KeyNum); {
		case isX == isY:
			return 0
		case isX:
			return -1
		}
		return 1
	})
	if s.parts, err = a.Dir.KeyParts(); err != nil {
		return err
	}
	s.loads, err = a.Dir.Loads()
	return err
}

// readAdministrators returns the administrators, or nil if the crypto units have none. Before the
// first order only the units know them.
func (a *app) readAdministrators(ctx context.Context) (*order.Administrators, error) {
	if len(a.Cluster.Administrators) > 0 {
		return ceremony.Administrators(a.Cluster)
	}
	units, err := a.ReadInstanceUnits(ctx)
	if err != nil {
		return nil, err
	}
	for _, u := range units {
		if u.Err != nil || u.InImprintMode() {
			return nil, u.Err
		}
	}
	return units[0].Administrators, nil
}

// findUnknown sets s.unknown to those of the units that this workstation does not know yet.
func (a *app) findUnknown(s *situation, units []order.UnitRef) error {
	known, err := a.Dir.CheckIdentities(ceremony.IncarnationOf(a.Cluster), ceremony.Identities(units))
	s.unknown = nil
	for _, u := range units {
		if !known[u.Number] && !slices.Contains(s.unknown, u) {
			s.unknown = append(s.unknown, u)
		}
	}
	return err
}

// noteParts adds the key parts that crypto units report to those that were loaded here.
func (a *app) noteParts() {
	s, p := &a.situation, &a.session
	if s.active == nil {
		// The page goes on showing the result of the order that people here have followed, unless
		// it was cancelled, or another order came after it.
		if last := s.overview.Rotation; last == nil || last.Order == nil || s.cancelled[last.Order.Digest] || last.Order.Digest != p.loadedFor.String() {
			p.loaded = nil
		}
		return
	}
	p.choice.afterBreakIn = false // the choice is for one order
	if digest := s.active.Evidence.Digest; p.loadedFor != digest || p.loaded == nil {
		p.loaded, p.loadedFor, p.last = map[uint32]loadedPart{}, digest, 0
	}
	for _, u := range s.overview.Units {
		for _, part := range u.KeyParts {
			p.add(part.Number, loadedPart{custodian: part.Custodian, units: []uint32{u.Number}})
		}
	}
	for number := uint32(1); s.allLoaded() && number <= s.active.Order().Parts; number++ {
		p.add(number, loadedPart{units: s.active.Order().Loaders()})
	}
}

// add records what is known about a key part. Values that part has replace earlier ones, and its
// units are added to the earlier ones.
func (p *session) add(number uint32, part loadedPart) {
	known := p.loaded[number]
	if part.custodian != "" {
		known.custodian = part.custodian
	}
	if part.pattern != "" {
		known.pattern = part.pattern
	}
	known.units = append(slices.Clone(known.units), part.units...)
	slices.Sort(known.units)
	known.units = slices.Compact(known.units)
	p.loaded[number] = known
}

// needsQuorum reports whether several administrators must sign the next step, perhaps on several
// workstations.
func (s *situation) needsQuorum() bool {
	if s.problem != nil || s.administrators == nil || s.administrators.SignatureThreshold < 2 {
		return false
	}
	return s.active == nil || s.usesKeyParts() && s.allLoaded() && !s.active.CommitApproved()
}

// usesKeyParts reports whether the active order makes a master key from key parts.
func (s *situation) usesKeyParts() bool { return s.active != nil && s.active.Order().Parts > 0 }

// allLoaded reports whether every crypto unit has the new master key.
func (s *situation) allLoaded() bool { return s.active.WaitsOnlyForSignatures(order.StepCommit) }

// activationApproved reports whether an administrator has signed that the new master key becomes
// the current one, or does not need to.
func (s *situation) activationApproved() bool {
	step := order.StepActivate
	if s.active.Order().Kind == order.Init {
		step = order.StepSetImmediate
	}
	return s.active.Order().Activate == order.Automatic || s.active.Evidence.LatestApproval(step) != nil
}

// awaitedAndDown returns the crypto units that are down, and without which the active order cannot
// go on.
func (s *situation) awaitedAndDown() []uint32 {
	if s.active == nil || s.overview.Rotation == nil {
		return nil
	}
	return theme.AwaitedAndDown(*s.overview.Rotation)
}
