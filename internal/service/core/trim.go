package core

import (
	"cmp"
	"context"
	"fmt"

	"tumbler/fsm"
)

// Trim deletes the versions of a key below a number, and returns the new record. Call it inside
// ChangeOnce.
func (k KeyCall) Trim(key fsm.Key, below uint32, request uint64) (fsm.Key, error) {
	c := k.call
	if err := cmp.Or(c.recordDetail(fmt.Sprintf("below version %d", below)), c.checkTrim(key, below)); err != nil {
		return key, err
	}
	return c.proposeTrim(key, below, c.apiKeyID(), request)
}

func (c *call) checkTrim(key fsm.Key, below uint32) error {
	s := key.Metadata.Transit
	least, most := max(s.MinAvailable, 1), min(s.MinEncryption, max(key.MinVersion, 1))
	switch {
	case !c.hasAuthorityLevel(): // earlier releases would remove the versions at once
		return UpgradeNotFinal("keys can be trimmed")
	case key.Created.By == ByOrchestrator:
		return ErrKeyState.WithDetail("key %s belongs to a managed key, which decides about its versions", FormatID(key.ID))
	case s.MinEncryption == 0:
		return ErrInvalidField.WithDetail("first set min_encryption_version and min_decryption_version: only lower versions can be trimmed")
	case below < least && key.Versions[0].Number < least:
		return ErrInvalidField.WithDetail("the versions below %d are trimmed already: `tumbler kms key min-version` restores them", least)
	case below < least || below > most:
		return ErrInvalidField.WithDetail("min_available_version must be from %d to %d, the lowest version that encrypts or decrypts", least, most)
	case key.AvailableVersions()[0].Number >= below:
		return nil
	}
	return c.checkMayDestroy(key, destruction{below: below})
}

func (c *call) proposeTrim(key fsm.Key, below uint32, by string, request uint64) (fsm.Key, error) {
	trim := &fsm.TrimKey{Key: key.ID, ExpectedRevision: key.Revision, Below: below, By: by, At: fsm.TimeOf(c.now()), Request: request}
	trim.KeepUntil = trim.At + fsm.Time(max(c.service.cfg.RestoreUntil, c.service.cfg.PurgeAfter))
	return c.proposeChange(key, trim, &trim.Tag)
}

// KeysWithEndedTrims is like KeysDueForRotation, for RemoveTrimmedVersions.
func (s *Service) KeysWithEndedTrims(limit int, skip map[fsm.ID]bool) ([]fsm.ID, error) {
	return s.dueKeys(limit, skip, func(view *fsm.View, now fsm.Time, f func(fsm.ID) bool) error {
		if now < view.Loss().At+fsm.Time(s.cfg.RestoreUntil) { // the restore may have lost the call that undid a trim
			return nil
		}
		return view.KeysWithEndedTrims(now, f)
	})
}

// RemoveTrimmedVersions removes the trimmed versions that a key has kept long enough, and reports
// whether there were any. The authority is the time in the key's authentic record.
func (s *Service) RemoveTrimmedVersions(ctx context.Context, id fsm.ID) (bool, error) {
	return s.changeIfDue(ctx, id, func(c *call, key fsm.Key) (fsm.Key, error) {
		if v := key.Versions[0]; v.Number >= key.Metadata.Transit.MinAvailable || c.now().Before(v.KeptUntil.Time()) || key.State == Destroyed {
			return key, errUnchanged
		}
		return c.proposeTrim(key, key.Metadata.Transit.MinAvailable, "end of a trim", 0)
	})
}
