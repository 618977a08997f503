package admin

import (
	"context"
	"slices"
	"sync"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// overview returns the overview. See waitForChange for the query parameters.
func (s *Server) overview(ctx context.Context, r request) (client.Overview, error) {
	if err := s.waitForChange(ctx, r); err != nil {
		return client.Overview{}, err
	}
	return s.Overview(ctx)
}

// Overview returns a picture of the cluster as this node knows it. It calls no other node, so that
// it also works without a leader.
func (s *Server) Overview(context.Context) (out client.Overview, err error) {
	version, _ := s.backend.State.Watch() // before the view is opened, as in rotation
	err = s.viewLocal(func(v *fsm.View) error {
		rotation, err := s.lastRotation(v)
		if err != nil {
			return err
		}
		status := s.statusAt(v, rotation)
		out = client.Overview{Version: version, Node: status.Node, Cluster: status.Cluster, Service: status.Service, Warnings: status.Warnings,
			Keys: v.Cluster().KeyStates.NotDestroyed()}
		known := slices.Concat(clusterWarnings(status, v), ownWarning(client.Status{Node: status.Node})) // the overview has fields for these
		out.Warnings = slices.DeleteFunc(out.Warnings, func(text string) bool { return slices.Contains(known, text) })
		out.Warnings = append(out.Warnings, status.Advisories...)
		if rotation.Order != nil {
			rotation.Version = version
			out.Rotation = &rotation
		}
		out.Proposals, out.Sites = status.Proposals, status.Sites
		out.StandingOrder, out.Unsaved, out.Margin = status.StandingOrder, status.Unsaved, status.Margin
		out.Units = s.overviewUnits(v, rotation)
		if out.Signatures, err = signatureThreshold(v.Cluster().Administrators); err != nil {
			return err
		}
		if out.Notifications, err = recentNotifications(v); err != nil {
			return err
		}
		if out.HeldBlobs, out.PKCS11Tokens, err = ep11Use(v); err != nil {
			return err
		}
		if out.KMIPObjects, err = v.KMIPObjects(); err != nil {
			return err
		}
		out.History, err = s.recentRotations(v)
		return err
	})
	return out, s.explain(err)
}

// Watch returns a number that grows with each change that Overview shows, except changes of nodes
// and of the number of keys. The channel is closed at the next such change.
func (s *Server) Watch() (version uint64, changed <-chan struct{}) { return s.backend.State.Watch() }

// overviewUnits returns the crypto units in a view. rotation is the result of lastRotation.
func (s *Server) overviewUnits(v *fsm.View, rotation client.RotationStatus) []client.OverviewUnit {
	members := s.backend.Cluster.Members()
	hasLeader := slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader })
	out := []client.OverviewUnit{}
	for _, u := range v.Units() {
		if u.UnenrolledBy != (fsm.Digest{}) {
			continue
		}
		one := client.OverviewUnit{Number: u.Number, Role: u.Role.String(), Location: u.Location, APIAddress: u.APIAddress, Enrolled: u.IsEnrolled(),
			Fenced: u.IsFenced(), Registers: lastRegisters(u, rotation), KeyParts: []client.KeyPart{}}
		if at := slices.IndexFunc(members, func(m client.Member) bool { return m.Number == u.Number }); at >= 0 {
			m := members[at]
			one.Alive, one.Leader, one.NotReady, one.KeyParts = m.Alive, m.Leader, m.NotReady, append(one.KeyParts, m.KeyParts...)
			one.StartCommand = m.StartCommand
			one.Ready = m.Alive && m.NotReady == "" && hasLeader
		}
		out = append(out, one)
	}
	return out
}

// lastRegisters returns the registers of a unit after the newest of its last report, its last
// activation, and its last statement about the rotation.
func lastRegisters(u fsm.Unit, rotation client.RotationStatus) client.Registers {
	out := client.Registers{Current: newRegister("", ""), New: newRegister("", "")}
	generation := uint64(0)
	if report, err := verifyReport(u.Report, u); err == nil { // if the report is not valid, nobody knows the registers
		r := report.Report.Registers
		generation = report.Generation
		out.Current = client.Register{State: r.Current.String(), Pattern: hexText(r.CurrentPattern)}
		out.New = client.Register{State: r.New.String(), Pattern: hexText(r.NewPattern)}
	}
	for _, part := range rotation.Units {
		if part.Number == u.Number && part.Statement != nil && part.Statement.Generation > generation {
			return part.Registers
		}
	}
	if signed, err := order.DecodeSignedStatement(u.GenerationProof); err == nil && u.Generation > generation { // a later order need not name the unit
		if last, err := signed.Verify(u.Identity); err == nil && last.Kind == order.Activated {
			return client.Registers{Current: newRegister(client.RegisterValid, hexText(last.Pattern)), New: newRegister("", "")}
		}
	}
	return out
}

// signatureThreshold returns the thresholds and the names in a DER list of administrators. The list
// is empty before the first order.
func signatureThreshold(der []byte) (client.SignatureThreshold, error) {
	out := client.SignatureThreshold{Administrators: []string{}}
	if len(der) == 0 {
		return out, nil
	}
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		return out, err
	}
	out.Sign, out.Revoke = int(list.SignatureThreshold), int(list.RevocationThreshold)
	for _, a := range list.List {
		out.Administrators = append(out.Administrators, a.Name)
	}
	return out, nil
}

// recentRotationCount is how many rotations Overview.History has.
const recentRotationCount = 3

// historyCache has the result of recentRotations, since that decodes their evidence, and an
// overview is made every second while one is open.
type historyCache struct {
	mu        sync.Mutex
	last      fsm.Digest // the last order
	version   uint64     // version of the cluster's record; 0: the last order is open, and the rotations before it do not change
	rotations []client.RotationStatus
}

// recentRotations returns the last finished orders that made a master key current, newest first,
// without their partitions.
func (s *Server) recentRotations(v *fsm.View) ([]client.RotationStatus, error) {
	last, _ := v.Rotation()
	version := v.Cluster().Version
	if last.State.Open() {
		version = 0
	}
	s.history.mu.Lock()
	defer s.history.mu.Unlock()
	if s.history.rotations != nil && s.history.last == last.Order && s.history.version == version {
		return s.history.rotations, nil
	}
	var recent []fsm.Rotation
	err := v.EachRotation(func(r fsm.Rotation) bool {
		if r.State == fsm.StateComplete && r.Params.Kind != order.Recover.String() {
			recent = append(recent, r)
		}
		return len(recent) < recentRotationCount
	})
	if err != nil {
		return nil, err
	}
	out := []client.RotationStatus{}
	for _, r := range recent {
		status, err := s.rotationStatus(v, r)
		if err != nil {
			return nil, err
		}
		status.Partitions.List = []client.Partition{}
		out = append(out, status)
	}
	s.history.last, s.history.version, s.history.rotations = last.Order, version, out
	return out, nil
}
