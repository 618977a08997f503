package core

import (
	"errors"
	"time"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/retry"
)

// withMaterial calls use with the blob of one version of a key. If the master key changes
// meanwhile, it calls use again with the new blob.
func (c *call) withMaterial(key fsm.Key, version fsm.KeyVersion, use func(cryptounit.KeyBlob) error) error {
	if err := c.checkConfirmed(key, version); err != nil {
		return err
	}
	return c.retryWithFreshView(func() error {
		material, err := c.currentBlob(key.ID, version)
		if err != nil {
			return err
		}
		return c.reportDamage(version, use(material))
	})
}

// reportDamage calls Config.OnDamagedBlob if err can mean that the blob of this version is damaged.
// It returns err.
func (c *call) reportDamage(version fsm.KeyVersion, err error) error {
	if report := c.service.cfg.OnDamagedBlob; report != nil && (errors.Is(err, cryptounit.ErrInvalidBlob) || errors.Is(err, cryptounit.ErrPatternUnknown)) {
		report(version.BlobNumber)
	}
	return err
}

// currentBlob returns the blob of one version of a key in the current epoch.
func (c *call) currentBlob(key fsm.ID, version fsm.KeyVersion) (cryptounit.KeyBlob, error) {
	blob, err := c.view.CurrentBlob(version.BlobNumber)
	return cryptounit.KeyBlob{Blob: blob, Key: key, Version: version.Number, Attributes: version.MaterialID[:]}, err
}

// retryWithFreshView runs step. If step fails because the view or this node's crypto unit does not
// have the current master key, administrators or settings yet, it refreshes the view and runs step
// again, until Config.RetryTimeout is over.
func (c *call) retryWithFreshView(step func() error) error {
	start := time.Now()
	backoff := retry.Backoff{First: time.Millisecond, Longest: 100 * time.Millisecond}
	for retries := 0; ; retries++ { // the first retry needs no pause
		err := step()
		if !isOutdated(err) {
			return err
		}
		if retries > 0 && time.Since(start) > c.service.cfg.RetryTimeout {
			return TranslateError(err)
		}
		if !retry.Sleep(c.ctx, backoff.Pause(retries)) {
			return TranslateError(err)
		}
		if err := c.refresh(); err != nil {
			return err
		}
	}
}

// isOutdated reports whether err means that the view or this node's crypto unit does not have the
// current master key, administrators or settings of the instance yet.
func isOutdated(err error) bool {
	return errors.Is(err, cryptounit.ErrPatternUnknown) || errors.Is(err, cryptounit.ErrImprint) ||
		errors.Is(err, fsm.ErrMasterKeyChanged) || errors.Is(err, order.ErrAdministratorsMismatch) || errors.Is(err, fsm.ErrInstanceChanged) ||
		errors.Is(err, fsm.ErrRecordChanged) || errors.Is(err, fsm.ErrOwnKeyChanged)
}

// makeKeyAndPropose does what makeKeysAndPropose does, for one key. materialOf explains the
// parameters.
func (c *call) makeKeyAndPropose(h cryptounit.Header, m *fsm.KeyMetadata, payload []byte, e *Encryption, command func(fsm.Material) (fsm.Command, error)) error {
	spec, err := c.materialOf(h, m, payload, e)
	if err != nil {
		return err
	}
	return c.proposeMaterialWith(spec, command)
}

// materialOf describes new material for the crypto unit. payload is the material to import, or nil.
// e is nil unless the payload is encrypted. If m is not nil and has an algorithm, the key has that
// type, whatever use the header has.
func (c *call) materialOf(h cryptounit.Header, m *fsm.KeyMetadata, payload []byte, e *Encryption) (spec cryptounit.KeySpec, err error) {
	if m == nil || m.Algorithm == "" {
		return c.newKeySpec(h, m, payload, e)
	}
	spec.Header = h
	spec.Hidden, spec.Header.Use, err = generateMaterial(c.ctx, m)
	if err == nil && SpecOf(m).Type.IsRSA() {
		c.renewDeadline()
	}
	return spec, err
}

// proposeMaterialWith calls makeKeysAndPropose for one key, and erases its hidden material.
func (c *call) proposeMaterialWith(spec cryptounit.KeySpec, command func(fsm.Material) (fsm.Command, error)) error {
	defer spec.Hidden.Erase()
	return c.makeKeysAndPropose([]cryptounit.KeySpec{spec}, func(state fsm.ServiceState, blobs [][][]byte) (fsm.Command, error) {
		return command(newMaterial(spec.Header, state, blobs[0]))
	})
}

// newMaterial returns the blobs that makeKeys has made for the key with the header h, as a command
// takes them.
func newMaterial(h cryptounit.Header, state fsm.ServiceState, blobs [][]byte) fsm.Material {
	m := fsm.Material{Order: state.Order, ID: fsm.ID(h.Attributes)}
	for i, blob := range blobs {
		m.Blobs = append(m.Blobs, fsm.PatternBlob{Pattern: state.Patterns[i], Blob: blob})
	}
	return m
}

// makeKeys lets the crypto unit make keys. blobs[i][j] has key i under the master key
// state.Patterns[j].
func (c *call) makeKeys(keys []cryptounit.KeySpec) (state fsm.ServiceState, blobs [][][]byte, err error) {
	if state = c.view.ServiceState(); len(state.Patterns) == 0 {
		return state, nil, ErrNoMasterKey
	}
	blobs, err = c.service.cfg.Unit.MakeKeys(keys, state.Patterns...)
	if errors.Is(err, cryptounit.ErrPatternUnknown) && state.MasterKeyRotationInProgress {
		err = fsm.ErrMasterKeyRotationInProgress // the state would reject the command with this error
	}
	return state, blobs, err
}

// makeKeysAndPropose lets the crypto unit make keys. Then it calls command with their blobs, and
// proposes the command that it returns. During a rotation each key has two blobs, one for each
// master key. If the master key or the settings of the instance change before the command is
// applied, makeKeysAndPropose starts over: it makes new keys and calls command again.
func (c *call) makeKeysAndPropose(keys []cryptounit.KeySpec, command func(state fsm.ServiceState, blobs [][][]byte) (fsm.Command, error)) error {
	return TranslateError(c.retryWithFreshView(func() error {
		state, blobs, err := c.makeKeys(keys)
		if err != nil {
			return err
		}
		proposed, err := command(state, blobs)
		if err != nil {
			return err
		}
		return c.propose(proposed)
	}))
}

// withVersion calls use with the blob of a key's version, and returns the number of the version.
// The number 0 means the current one. Every use of a version that a caller chooses goes through it,
// so only it enforces MinVersion.
func (c *call) withVersion(key fsm.Key, number uint32, use func(*cryptounit.Unit, cryptounit.KeyBlob) error) (uint32, error) {
	version, found := key.CurrentVersion(), true
	if number != 0 {
		version, found = key.Version(number)
	}
	switch {
	case !found && number < key.Metadata.Transit.MinAvailable:
		return 0, ErrInvalidField.WithDetail("version %d of key %s is disallowed by policy (too old): it was trimmed", number, FormatID(key.ID))
	case !found:
		return 0, c.withLoss(ErrInvalidField.WithDetail("key %s has no version %d", FormatID(key.ID), number))
	case version.Number < key.MinVersion:
		return 0, ErrVersionDisabled.WithDetail("version %d of key %s is switched off, like all below %d",
			number, FormatID(key.ID), key.MinVersion)
	}
	return version.Number, c.withMaterial(key, version, func(blob cryptounit.KeyBlob) error { return use(c.service.cfg.Unit, blob) })
}
