package admin

import (
	"bytes"
	"context"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// dryRun decrypts every key, and checks the preconditions of a rotation.
func (s *Server) dryRun(ctx context.Context, _ request, _ client.EmptyRequest) (client.DryRun, error) {
	problems, notEnrolled, err := s.checkPreconditions(ctx)
	if err != nil {
		return client.DryRun{}, err
	}
	out, err := s.backend.Checks.DryRun(ctx)
	if err != nil {
		return client.DryRun{}, err
	}
	out.Problems, out.NotEnrolled = append(out.Problems, problems...), notEnrolled
	if out.Undecryptable == nil {
		out.Undecryptable = []client.SuspectBlob{}
	}
	if out.Problems == nil {
		out.Problems = []client.Error{}
	}
	out.Ready = len(out.Undecryptable) == 0 && len(out.Problems) == 0
	if err := s.viewLocal(func(v *fsm.View) error {
		for i, blob := range out.Undecryptable {
			id, _ := order.ParseID(blob.Key) // no record has the id 0
			out.Undecryptable[i].Purpose = purposeOf(v, id)
		}
		return nil
	}); err != nil {
		return client.DryRun{}, err
	}
	out.Estimate, err = s.estimate(ctx, out)
	return out, err
}

const (
	// minMeasuredKeys is how many keys a rotation must have had, so that an estimate may use its
	// rate. With fewer keys, other steps take most of the time.
	minMeasuredKeys = 1000
	// cryptoOpsPerKey is how often a rotation decrypts or encrypts each key: the rewrap decrypts
	// the old blob and encrypts the new one, and the verification decrypts both.
	cryptoOpsPerKey = 4
)

// estimate returns how long a rotation would take. It uses the rate of the last rotation with at
// least minMeasuredKeys keys. If there is none, it uses the time in which the dry run has decrypted
// all keys, and assumes that all units share the work. It returns nil if neither is known.
func (s *Server) estimate(ctx context.Context, run client.DryRun) (*client.Estimate, error) {
	out := &client.Estimate{}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		err := v.EachRotation(func(r fsm.Rotation) bool {
			k := keyProgress(r, fsm.Counts{}, s.now())
			if r.State == fsm.StateComplete && !r.Params.SignedActivation && k.Rewrapped >= minMeasuredKeys && k.KeysPerSecond > 0 {
				*out = client.Estimate{KeysPerSecond: k.KeysPerSecond, Basis: client.EstimateRotation, Order: r.Number}
			}
			return out.Basis == ""
		})
		if err != nil {
			return err
		}
		enrolled := 0
		for _, u := range v.Units() {
			if u.IsEnrolled() && u.UnenrolledBy == (fsm.Digest{}) {
				enrolled++
			}
		}
		if out.Basis == "" && run.Decrypted > 0 && run.Seconds > 0 && enrolled > 0 {
			*out = client.Estimate{KeysPerSecond: float64(run.Decrypted) / run.Seconds * float64(enrolled) / cryptoOpsPerKey, Basis: client.EstimateDecryption}
		}
		return nil
	})
	if err != nil || out.Basis == "" {
		return nil, err
	}
	out.Seconds = float64(run.Keys.Total()) / out.KeysPerSecond
	return out, nil
}

// checkPreconditions returns what would prevent a rotation now. It also returns the numbers of the
// units that would not take part, since they are not enrolled.
func (s *Server) checkPreconditions(ctx context.Context) (problems []client.Error, notEnrolled []uint32, err error) {
	known, err := s.knownUnits()
	if err != nil {
		return nil, nil, err
	}
	var found []error
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		if v.Cluster().Pattern == (fsm.Pattern{}) {
			found = append(found, fsm.ErrNoMasterKey)
		} else {
			known = slices.DeleteFunc(known, func(u fsm.Unit) bool {
				if !u.IsEnrolled() {
					notEnrolled = append(notEnrolled, u.Number)
				}
				return !u.IsEnrolled()
			})
		}
		if r, ok := v.Rotation(); ok && r.State.Open() {
			found = append(found, fsm.ErrOrderOpen)
		}
		return nil
	})
	if err != nil {
		return nil, nil, err
	}
	found = append(found, rotationBlockers(s.liveUnits(ctx, known))...)
	out := make([]client.Error, len(found))
	for i, blocker := range found {
		out[i] = *s.clientError(blocker)
	}
	return out, notEnrolled, nil
}

// rotationBlockers returns what would prevent a rotation in which these units take part.
func rotationBlockers(units []client.Unit) []error {
	var found []*fsm.CommandError
	var unreachable []uint32
	unitsByCode := map[fsm.ErrorCode][]uint32{}
	add := func(err *fsm.CommandError, unit uint32) {
		if unitsByCode[err.Code] == nil {
			found = append(found, &fsm.CommandError{Code: err.Code})
		}
		unitsByCode[err.Code] = append(unitsByCode[err.Code], unit)
	}
	if len(units) < 2 {
		found = append(found, fsm.ErrOrderTooFewUnits)
	}
	var first *client.Unit
	for i := range units {
		u := &units[i]
		switch {
		case u.Report == nil:
			unreachable = append(unreachable, u.Number)
			continue
		case u.Fenced:
			add(fsm.ErrUnitFenced, u.Number)
		}
		if u.Administrators.ImprintMode() {
			add(fsm.ErrUnitImprint, u.Number)
		}
		if u.Registers.Current.State != client.RegisterValid || u.Stale {
			add(fsm.ErrCurrentRegister, u.Number)
		}
		if u.Registers.New.State != client.RegisterEmpty {
			add(fsm.ErrNewRegister, u.Number)
		}
		if first == nil {
			first = u
		} else if !sameAdministrators(first.Administrators, u.Administrators) {
			add(fsm.ErrAdministratorsMismatch, u.Number)
		}
	}
	out := make([]error, 0, len(found)+1)
	for _, err := range found {
		if units := unitsByCode[err.Code]; units != nil {
			err.Detail = "crypto units " + joinNumbers(units)
		}
		out = append(out, err)
	}
	if unreachable != nil {
		out = append(out, &client.Error{Code: client.CodeUnitUnreachable,
			Message: "no answer from the nodes of crypto units " + joinNumbers(unreachable), Hint: "start them"})
	}
	return out
}

func sameAdministrators(a, b client.Administrators) bool {
	return a.SignatureThreshold == b.SignatureThreshold && a.RevocationThreshold == b.RevocationThreshold &&
		slices.EqualFunc(a.List, b.List, func(a, b client.Administrator) bool { return bytes.Equal(a.PublicKey, b.PublicKey) })
}

// joinNumbers returns numbers as text such as "1, 2, 3".
func joinNumbers[N uint32 | uint64](numbers []N) string {
	texts := make([]string, len(numbers))
	for i, n := range numbers {
		texts[i] = strconv.FormatUint(uint64(n), 10)
	}
	return strings.Join(texts, ", ")
}
