package admin

import (
	"context"
	"encoding/hex"
	"fmt"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// reportTimeout is how long a unit has to answer with a report.
const reportTimeout = 3 * time.Second

// units lists all crypto units, with a new report of each one that answers.
func (s *Server) units(ctx context.Context, _ request) (client.Units, error) {
	s.catchUp(ctx)
	known, err := s.knownUnits()
	if err != nil {
		return client.Units{}, err
	}
	return client.Units{Units: s.liveUnits(ctx, known)}, nil
}

// knownUnits returns the records of all crypto units that were not unenrolled, from what this node
// has applied so far.
func (s *Server) knownUnits() (known []fsm.Unit, err error) {
	err = s.viewLocal(func(v *fsm.View) error {
		for _, u := range v.Units() {
			if u.UnenrolledBy == (fsm.Digest{}) {
				known = append(known, u)
			}
		}
		return nil
	})
	return known, err
}

// liveUnits calls liveUnit for all units at the same time, and returns the results in the order of
// known.
func (s *Server) liveUnits(ctx context.Context, known []fsm.Unit) []client.Unit {
	alive := s.aliveNodes()
	var pattern fsm.Pattern
	_ = s.viewLocal(func(v *fsm.View) error { pattern = v.Cluster().Pattern; return nil })
	out := make([]client.Unit, len(known))
	var all sync.WaitGroup
	for i, u := range known {
		all.Go(func() { out[i] = s.liveUnit(ctx, u, alive[u.Number], pattern) })
	}
	all.Wait()
	return out
}

// liveUnit asks a unit for a new report, and returns the unit's description. If the unit does not
// answer, the description is made from the unit's last report in the state. pattern is the
// verification pattern of the current master key.
func (s *Server) liveUnit(ctx context.Context, u fsm.Unit, alive bool, pattern fsm.Pattern) client.Unit {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	out := client.Unit{Number: u.Number, Role: u.Role.String(), Location: u.Location, APIAddress: u.APIAddress,
		Identity: hex.EncodeToString(u.Identity[:]), Enrolled: u.IsEnrolled(), Alive: alive, Fenced: u.IsFenced(), Generation: u.Generation}
	out.Administrators.List = []client.Administrator{}
	live, err := s.backend.Units.Report(ctx, u.Number)
	if err != nil {
		out.Error = s.clientError(err).Message
		if seen, err := verifyReport(u.Report, u); err == nil {
			_ = fillReportedFields(&out, seen, pattern)
		}
		return out
	}
	out.Alive = true
	seen, err := verifyReport(live, u)
	if err == nil {
		err = fillReportedFields(&out, seen, pattern)
	}
	if err != nil {
		out.Error, out.Replacement = "the report of this unit cannot be trusted: "+err.Error(), live
		return out
	}
	out.Report = live
	return out
}

// aliveNodes returns for the number of each member whether the member answers, as far as this node
// knows.
func (s *Server) aliveNodes() map[uint32]bool {
	alive := map[uint32]bool{}
	for _, m := range s.backend.Cluster.Members() {
		alive[m.Number] = m.Alive
	}
	return alive
}

// lowOnDisk returns the numbers of the members that had too little free disk space when this node
// last heard from them.
func lowOnDisk(members []client.Member) (numbers []uint32) {
	for _, m := range members {
		if m.DiskLow {
			numbers = append(numbers, m.Number)
		}
	}
	return numbers
}

// setAdministrators gives a unit in imprint mode its first administrators. Once the unit has a
// signature threshold, only an order can change its administrators.
func (s *Server) setAdministrators(ctx context.Context, r request, in client.SetAdministratorsRequest) (client.UnitResult, error) {
	number, err := pathNumber(r)
	if err != nil {
		return client.UnitResult{}, err
	}
	signed, err := parseAdministrators(in.Administrators, in.Signatures)
	if err != nil {
		return client.UnitResult{}, err
	}
	known, err := s.findUnit(ctx, number)
	if err != nil {
		return client.UnitResult{}, err
	}
	if _, err := signed.VerifyFor(known.Identity); err != nil {
		return client.UnitResult{}, err
	}
	if err := s.backend.Units.SetAdministrators(ctx, number, in.Administrators, in.Signatures); err != nil {
		return client.UnitResult{}, err
	}
	return client.UnitResult{Unit: s.liveUnits(ctx, []fsm.Unit{known})[0]}, nil
}

// parseAdministrators decodes the first administrators of a unit and their signatures (DER).
func parseAdministrators(list []byte, signatures [][]byte) (*order.SignedAdministrators, error) {
	if _, err := order.DecodeAdministrators(list); err != nil {
		return nil, fmt.Errorf("decoding the list of administrators: %w", err)
	}
	if len(signatures) > order.MaxSignatures {
		return nil, fmt.Errorf("%w: the request has %d signatures, and at most %d are allowed", order.ErrMalformed, len(signatures), order.MaxSignatures)
	}
	out := &order.SignedAdministrators{Administrators: list}
	for i, der := range signatures {
		signature, err := order.DecodeSignature(der)
		if err != nil {
			return nil, fmt.Errorf("decoding signature %d: %w", i+1, err)
		}
		out.Signatures = append(out.Signatures, *signature)
	}
	return out, nil
}

// findUnit returns the record of the crypto unit with this number. It returns fsm.ErrUnitUnknown if
// there is no such unit, or if the unit was unenrolled.
func (s *Server) findUnit(ctx context.Context, number uint32) (found fsm.Unit, err error) {
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		u, ok := v.Unit(number)
		if !ok || u.UnenrolledBy != (fsm.Digest{}) {
			return fsm.ErrUnitUnknown
		}
		found = u
		return nil
	})
	return found, err
}

func verifyReport(der []byte, u fsm.Unit) (*order.Statement, error) {
	return order.VerifyReport(der, u.Number, u.Identity)
}

// fillReportedFields copies the report in a unit's statement to the description of the unit.
// current is the verification pattern of the current master key.
func fillReportedFields(out *client.Unit, statement *order.Statement, current fsm.Pattern) error {
	report := statement.Report
	administrators, err := order.DecodeAdministrators(report.Administrators)
	if err != nil {
		return fmt.Errorf("decoding the administrators of crypto unit %d: %w", out.Number, err)
	}
	if out.Administrators, err = administratorsOf(administrators); err != nil {
		return err
	}
	r := report.Registers
	out.Registers = client.Registers{
		Current: client.Register{State: r.Current.String(), Pattern: hexText(r.CurrentPattern)},
		New:     client.Register{State: r.New.String(), Pattern: hexText(r.NewPattern)},
	}
	out.Stale = current != (fsm.Pattern{}) && current != r.CurrentPattern && current != r.NewPattern
	out.Generation, out.LastOrder, out.OpenOrder, out.RetiredKeys = statement.Generation, report.LastOrder, hexText(report.OpenOrder), int(report.Retired)
	return nil
}

func administratorsOf(list *order.Administrators) (client.Administrators, error) {
	out := client.Administrators{
		SignatureThreshold: int(list.SignatureThreshold), RevocationThreshold: int(list.RevocationThreshold), List: []client.Administrator{},
	}
	for _, a := range list.List {
		ski, err := a.SKI()
		if err != nil {
			return out, err
		}
		out.List = append(out.List, client.Administrator{Name: a.Name, SubjectKeyIdentifier: hex.EncodeToString(ski[:]), PublicKey: a.Key})
	}
	return out, nil
}
