package core

import (
	"context"
	"errors"
	"time"

	"tumbler/cryptounit"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// ReplaceOwnKeys does what is left of the replacement of Tumbler's own keys after a cutover, and
// removes the old versions that nothing needs any more. While an order is open it removes nothing,
// and so cannot finish.
// Every step follows from the replicated state, so after an error any node can call it again.
//
// moves move the records of other packages to the new versions, see Call.ReplaceKEK.
func (s *Service) ReplaceOwnKeys(ctx context.Context, moves ...func(context.Context) error) error {
	// The state checks every command, so the local view will do.
	step := func(do func(*call) error) error {
		c, err := s.BeginOwn(ctx, false)
		if err != nil {
			return err
		}
		defer c.End()
		return c.Retry(func() error { return do(c.call) })
	}
	var r fsm.Retirement
	var sites fsm.Sites
	err := step(func(c *call) error {
		if c.view.ServiceState().Rotation != fsm.StateActivating {
			r, sites = c.view.Retirement(), c.view.Sites()
		}
		return nil
	})
	if err != nil || r.Cutover.Index == 0 {
		return err
	}
	if !r.Replacing() {
		return step((*call).removeOldSystemVersions)
	}
	err = step((*call).renewTokenKey)
	for more := true; more && err == nil; {
		err = step(func(c *call) error {
			if more = c.view.Retirement().IsRetagging(); !more {
				return nil
			}
			return c.retagNext()
		})
	}
	if sites.RefusesChanges() { // the moves are changes
		return err
	}
	for _, move := range moves {
		if err == nil {
			err = move(ctx)
		}
	}
	if err != nil {
		return err
	}
	return step(func(c *call) error {
		if err := c.removeOldSystemVersions(); err != nil || c.isOrderOpen() {
			return err
		}
		finish := &fsm.FinishReplacement{Order: r.Cutover.Order, At: fsm.TimeOf(c.now())}
		return failpoint.Step("own-keys-finish", func() error { return c.propose(finish) })
	})
}

func (c *call) isOrderOpen() bool { return c.view.ServiceState().Rotation != fsm.StateNone }

// renewOwnKey returns the record of an own key. If a cutover has retired its current version, it
// first gives the key a new one. So no call has to wait for ReplaceOwnKeys, or uses an old version
// for something new.
func (c *call) renewOwnKey(id fsm.ID, use cryptounit.Use) (key fsm.Key, err error) {
	err = c.retryWithFreshView(func() error {
		if key, err = c.view.Key(id); err != nil || !c.view.Retirement().MustReplace(&key) {
			return err
		}
		header := c.newBlobHeader(id, key.CurrentVersion().Number+1, use)
		header.Class, header.Owner = fsm.ClassSystem, ownerSystem
		state, blobs, err := c.makeKeys([]cryptounit.KeySpec{{Header: header, Size: generatedKeySize}})
		if err != nil {
			return err
		}
		replace := &fsm.ReplaceOwnKey{Key: id, Version: header.Version, Material: newMaterial(header, state, blobs[0]), At: fsm.TimeOf(c.now())}
		err = failpoint.Step("own-key-replace", func() error {
			_, err := c.service.cfg.Proposer.Propose(withoutValues{c.ctx}, replace) // it is no change of the caller
			return err
		})
		if errors.Is(err, ErrOutcomeUnknown) {
			return fsm.ErrOwnKeyChanged // the next view shows the outcome
		}
		if err == nil {
			err = c.refresh()
		}
		if err == nil {
			key, err = c.view.Key(id)
		}
		return err
	})
	return key, err
}

// renewTokenKey makes sure that the current version of the token key may sign. The record key comes
// first, so after a break-in no valid token is older than the new record key.
func (c *call) renewTokenKey() error {
	err := c.prepareSystemKeys()
	if err == nil {
		_, err = c.renewOwnKey(tokenSigningKey.id(), cryptounit.UseMAC)
	}
	return err
}

// currentTokenVersion returns the number of the version of the token key for new tokens and
// tickets.
func (c *call) currentTokenVersion() (uint32, error) {
	if err := c.renewTokenKey(); err != nil {
		return 0, err
	}
	key, err := c.view.Key(tokenSigningKey.id())
	return key.CurrentVersion().Number, err
}

// tokenVersionEnd returns when a version of the token key stops verifying, or zero if it is not
// retired. isValid reports whether it verifies now.
func (c *call) tokenVersionEnd(v fsm.KeyVersion) (end time.Time, isValid bool) {
	if v.Retired == 0 {
		return end, true
	}
	age := c.now().Sub(v.Retired.Time()).Abs() // if clocks were wrong, the cutover is far in the future
	return v.Retired.Time().Add(SessionLifetime), age < SessionLifetime && !c.view.Retirement().BreakIn.Exposes(v)
}

// tokenMAC returns the MAC of a message under a version of the token key, and the result of
// tokenVersionEnd. The MAC is nil if that version does not verify.
func (c *call) tokenMAC(number uint32, message []byte) (mac []byte, end time.Time, err error) {
	macs, version, err := c.macWithVersion(tokenSigningKey, max(1, number), message)
	if errors.Is(err, errNoSystemKey) {
		return nil, end, nil
	}
	end, isValid := c.tokenVersionEnd(version)
	if err != nil || !isValid {
		return nil, end, err
	}
	return macs[0], end, nil
}

// maxTokenVersions limits the versions of the token key. Each rotation adds one, and writes the
// record with all of them again. Without a limit, rotations in a row would cost ever more memory.
const maxTokenVersions = 250

// oldestTokenVersion returns the number of the oldest version of the token key that must stay.
func (c *call) oldestTokenVersion(key fsm.Key) (number uint32) {
	for _, v := range key.Versions[max(0, len(key.Versions)-maxTokenVersions):] {
		number = v.Number
		if _, isValid := c.tokenVersionEnd(v); isValid {
			break
		}
	}
	return number
}

// removeOldSystemVersions removes the versions of the token key that verify nothing any more or
// exceed maxTokenVersions, and those of the record key that no record needs.
func (c *call) removeOldSystemVersions() error {
	key, err := c.view.Key(tokenSigningKey.id())
	if err != nil {
		return err
	}
	if err := c.removeVersions(key, c.oldestTokenVersion(key)); err != nil {
		return err
	}
	if key, err = c.view.Key(recordAuthenticationKey.id()); err != nil {
		return err
	}
	return c.removeUnusedVersions(key)
}

func (c *call) removeUnusedVersions(key fsm.Key) error {
	below, err := c.view.OldestVersionInUse(&key)
	if err != nil {
		return err
	}
	return c.removeVersions(key, below)
}

func (c *call) removeVersions(key fsm.Key, below uint32) error {
	if _, hasOlder := key.Version(below - 1); !hasOlder || c.isOrderOpen() {
		return nil
	}
	return failpoint.Step("own-key-remove", func() error { return c.propose(&fsm.RemoveOwnVersions{Key: key.ID, Below: below}) })
}

// ReplaceKEK returns the record of a vault's key-encryption key, whose current version is newer
// than the last cutover. If necessary it makes that version. A quarantined KEK is not replaced.
func (c *Call) ReplaceKEK(vault fsm.ID) (fsm.Key, error) {
	key, err := c.View().Key(vault)
	if err != nil || !c.View().Retirement().MustReplace(&key) {
		return key, TranslateError(err)
	}
	if err = c.WithKEK(vault, func(cryptounit.KeyBlob) error { return nil }); err == nil {
		key, err = c.call.renewOwnKey(vault, cryptounit.UseKEK)
	}
	return key, TranslateError(err)
}

// RemoveOldKEKs removes the old versions of a key-encryption key that no record needs.
func (c *Call) RemoveOldKEKs(kek fsm.Key) error { return c.call.removeUnusedVersions(kek) }
