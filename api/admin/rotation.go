package admin

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

const (
	maxWait        = time.Minute     // largest value of the query parameter wait
	catchUpTimeout = 2 * time.Second // how long catchUp waits for the current state
)

// rotation returns the open rotation, or the last one. See waitForChange for the query parameters.
func (s *Server) rotation(ctx context.Context, r request) (client.RotationStatus, error) {
	if err := s.waitForChange(ctx, r); err != nil {
		return client.RotationStatus{}, err
	}
	// Call Watch before the view is opened. If the state changes in between, the client's next call
	// returns at once instead of missing the change.
	now, _ := s.backend.State.Watch()
	var out client.RotationStatus
	err := s.viewLocal(func(v *fsm.View) (err error) {
		out, err = s.lastRotation(v)
		return err
	})
	out.Version = now
	members := s.backend.Cluster.Members()
	if len(members) > 0 && !slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader }) {
		out.Warning = "the cluster has no leader now: " + staleDataNote
	}
	return out, err
}

// lastRotation returns the status of the open rotation, or of the last one.
func (s *Server) lastRotation(v *fsm.View) (client.RotationStatus, error) {
	rotation, ok := v.Rotation()
	if !ok {
		return noRotation(), nil
	}
	out, err := s.rotationStatus(v, rotation)
	if err == nil {
		out.Retirement, err = s.retirement(v)
	}
	return out, err
}

// waitForChange waits until this node has applied everything that is committed. If the request has
// the query parameter wait, it waits instead until State.Watch returns a higher number than the
// query parameter version.
func (s *Server) waitForChange(ctx context.Context, r request) error {
	version, err := queryNumber(r, "version", 0)
	if err != nil {
		return err
	}
	wait, err := queryWait(r)
	if err != nil {
		return err
	}
	if wait > 0 {
		s.waitForVersion(ctx, version, wait)
	} else {
		s.catchUp(ctx)
	}
	return nil
}

func queryWait(r request) (time.Duration, error) {
	text := r.URL.Query().Get("wait")
	if text == "" {
		return 0, nil
	}
	wait, err := time.ParseDuration(text)
	if err != nil || wait < 0 || wait > maxWait {
		return 0, invalid("wait=%q is not a duration of at most %s, such as 10s", text, maxWait)
	}
	return wait, nil
}

// waitForVersion returns when State.Watch returns a higher number than version, when wait is over,
// when ctx is done, or when the node stops.
func (s *Server) waitForVersion(ctx context.Context, version uint64, wait time.Duration) {
	timer := time.NewTimer(wait)
	defer timer.Stop()
	for {
		now, changed := s.backend.State.Watch()
		if now > version {
			return
		}
		select {
		case <-changed:
		case <-timer.C:
			return
		case <-s.stopping.Done():
			return
		case <-ctx.Done():
			return
		}
	}
}

// catchUp waits until this node has applied everything that is committed. Callers use it before
// they read the local state. It gives up after catchUpTimeout, so that they also work without a
// leader.
func (s *Server) catchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if v, err := s.backend.State.Read(ctx); err == nil {
		_ = v.Close()
	}
}

// noRotation is the status before the first rotation.
func noRotation() client.RotationStatus {
	return client.RotationStatus{State: client.StateNone, Units: []client.RotationUnit{}, Fenced: []uint32{},
		SuspectBlobs: []client.SuspectBlob{}, Times: []client.StateTime{}, Partitions: client.PartitionProgress{List: []client.Partition{}}}
}

// setThrottle pauses, resumes or slows down the open rotation. It needs no signatures of
// administrators, since it can only delay the rotation.
func (s *Server) setThrottle(ctx context.Context, r request, in client.SetThrottleRequest) (client.RotationStatus, error) {
	none := client.RotationStatus{}
	if in.Paused == nil && in.KeysPerSecond == nil {
		return none, invalid("the request changes nothing: give paused, keys_per_second, or both")
	}
	if in.KeysPerSecond != nil && *in.KeysPerSecond > fsm.MaxThrottleRate {
		return none, invalid("keys_per_second is %d: give 0 (no limit) to %d", *in.KeysPerSecond, uint64(fsm.MaxThrottleRate))
	}
	command := &fsm.SetThrottle{Paused: in.Paused, Rate: in.KeysPerSecond, By: r.ClientName}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		rotation, ok := v.Rotation()
		if !ok || !rotation.State.Open() {
			return &client.Error{Code: client.CodeConflict, Message: "no rotation is open", Hint: "`tumbler tke auto-mk-rotate` starts one"}
		}
		command.Order, command.At = rotation.Order, fsm.TimeOf(s.now())
		return nil
	})
	if err != nil {
		return none, err
	}
	if _, err := s.backend.Proposer.Propose(ctx, command); err != nil {
		return none, err
	}
	return s.rotation(ctx, r)
}

func (s *Server) receipt(ctx context.Context, r request) (client.Receipt, error) {
	return s.readReceipt(ctx, r.PathValue("digest"))
}

// Receipt returns the evidence of the order with this digest, in hex.
func (s *Server) Receipt(ctx context.Context, digest string) (client.Receipt, error) {
	out, err := s.readReceipt(ctx, digest)
	return out, s.explain(err)
}

func (s *Server) readReceipt(ctx context.Context, hexDigest string) (client.Receipt, error) {
	digest, err := parseDigest(hexDigest)
	if err != nil {
		return client.Receipt{}, err
	}
	out := client.Receipt{Digest: hexText(digest)}
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		rotation, err := v.RotationOf(digest)
		if errors.Is(err, fsm.ErrNotFound) {
			return fsm.ErrOrderUnknown
		}
		if err != nil {
			return err
		}
		receipt, err := v.Receipt(digest)
		if err != nil {
			return err
		}
		evidence, err := receipt.Evidence(rotation)
		if err != nil {
			return err
		}
		out.State = rotation.State.String()
		out.Evidence, err = evidence.Encode()
		return err
	})
	return out, err
}
