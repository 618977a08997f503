package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/fsm"
)

// byRotationPolicy is the author of the versions that a rotation policy makes.
const byRotationPolicy = "rotation policy"

// AutoRotatePeriod returns the period of rotations in the settings of a key; 0: none.
func AutoRotatePeriod(s fsm.TransitSettings) time.Duration {
	return time.Duration(s.RotationSeconds) * time.Second
}

// rotationPeriod returns the age of a version at which a key gets the next one, by its policy or by
// its setting in the transit interface; 0: never.
func (c *call) rotationPeriod(key fsm.Key) time.Duration {
	period := AutoRotatePeriod(key.Metadata.Transit)
	if policy := key.Metadata.Policies.Rotation; policy.Enabled {
		byPolicy := time.Duration(policy.Months) * c.service.cfg.PolicyMonth
		return min(byPolicy, cmp.Or(period, byPolicy))
	}
	return period
}

// nextRotation returns when a key is due for a new version, or the zero time if it never is. The
// time may have passed.
func (c *call) nextRotation(key fsm.Key) time.Time {
	period := c.rotationPeriod(key)
	if period == 0 || c.checkRotatable(key, nil) != nil {
		return time.Time{}
	}
	return key.PeriodBegins().Time().Add(period)
}

// KeysDueForRotation returns the ids of at most limit keys that their policies may have to rotate
// now, without those in skip. It returns none while a master key rotation allows no new versions.
// The node calls it, and then RotateIfDue for each key.
func (s *Service) KeysDueForRotation(limit int, skip map[fsm.ID]bool) (ids []fsm.ID, err error) {
	return s.dueKeys(limit, skip, func(view *fsm.View, now fsm.Time, f func(fsm.ID) bool) error {
		if view.ServiceState().MasterKeyRotationInProgress {
			return nil
		}
		return view.KeysDueForRotation(now, fsm.Time(s.cfg.PolicyMonth), f)
	})
}

// dueKeys returns at most limit of the ids that scan finds, without those in skip.
func (s *Service) dueKeys(limit int, skip map[fsm.ID]bool, scan func(*fsm.View, fsm.Time, func(fsm.ID) bool) error) (ids []fsm.ID, err error) {
	view, err := s.cfg.Reader.LocalView()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	if view.Sites().RefusesChanges() {
		return nil, nil
	}
	err = scan(view, fsm.TimeOf(s.cfg.Now()), func(id fsm.ID) bool {
		if !skip[id] && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
		return len(ids) < limit
	})
	return ids, err
}

// RotateIfDue gives a key a new version if its rotation policy asks for one now, and reports
// whether it did. The authority is the policy in the key's authentic record. If two nodes call it
// at the same time, the key gets one version, and one node gets ErrConflict.
func (s *Service) RotateIfDue(ctx context.Context, id fsm.ID) (bool, error) {
	return s.changeIfDue(ctx, id, func(c *call, key fsm.Key) (fsm.Key, error) {
		if advice := fullKeyAdvice(&key); advice != "" && c.rotationPeriod(key) != 0 {
			return key, ErrKeyState.WithDetail("%s", advice) // for the log of the node
		}
		if next := c.nextRotation(key); next.IsZero() || c.now().Before(next) {
			return key, errUnchanged
		}
		return c.proposeVersion(key, nil, nil, fsm.Change{By: byRotationPolicy})
	})
}

// changeIfDue calls change with the current record of a key, without a caller. It reports false if
// change returns errUnchanged.
func (s *Service) changeIfDue(ctx context.Context, id fsm.ID, change func(*call, fsm.Key) (fsm.Key, error)) (bool, error) {
	c := &call{service: s, ctx: ctx}
	defer c.end()
	if err := c.refresh(); err != nil {
		return false, err
	}
	key, err := c.lookupKey(FormatID(id))
	if err != nil {
		return false, err
	}
	if _, err = change(c, key); errors.Is(err, errUnchanged) {
		return false, nil
	}
	return err == nil, TranslateError(err)
}
