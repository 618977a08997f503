package kms

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
)

// Limits of a Batch, in bytes of data, context and additional data. A request has room for the
// ciphertext of the largest task. Tasks can share a large context, so their sum has a limit too.
const (
	maxTaskSize  = 16 << 20
	maxBatchSize = 64 << 20
)

// ivSize is the size of the iv that cryptounit.Unit.Wrap returns, in bytes.
const ivSize = 12

// Task is an item of a Batch, with its options.
type Task struct {
	Item
	Context []byte // a derived key needs it, and all others ignore it: see Batch.Context
	Options SignatureOptions
	IsHMAC  bool // to verify: Proof is an HMAC

	// Padding is that of a ciphertext of RSA: "oaep", "pkcs1v15", or "" for the first. The next two
	// are for the new ciphertext of ActionRewrap.
	Padding, NewPadding string
	NewVersion          uint32
}

// TaskResult is the outcome of a Task.
type TaskResult struct {
	Item
	PublicKey []byte // SubjectPublicKeyInfo of the derived key that has signed
	Refusal   *Error // why this task has failed, while others can succeed; nil: it has not
}

// Batch is an authorized call that does one action with one key, for several tasks. It is not safe
// for concurrent use.
type Batch struct {
	call   *call
	key    fsm.Key
	action Action
	size   int // bytes of all tasks so far
}

// BeginBatch authorizes ActionWrap, ActionUnwrap, ActionRewrap, ActionKeySign, ActionKeyHMAC or
// ActionKeyVerify for a number of tasks. The caller must call End.
func (s *Service) BeginBatch(ctx context.Context, caller Caller, action Action, idOrAlias string, tasks int) (*Batch, error) {
	if !slices.Contains([]Action{ActionWrap, ActionUnwrap, ActionRewrap, ActionKeySign, ActionKeyHMAC, ActionKeyVerify}, action) {
		return nil, ErrInvalidField.WithDetail("%s is no action of a batch", action)
	}
	c, err := s.begin(ctx, caller, action, idOrAlias)
	if err != nil {
		return nil, err
	}
	key, err := c.usedKey(idOrAlias)
	if err == nil && tasks > 1 {
		err = c.addDetail(fmt.Sprintf("%d items", tasks))
	}
	if err != nil {
		c.end()
		return nil, err
	}
	return &Batch{call: c, key: key, action: action}, nil
}

// End ends the call.
func (b *Batch) End() { b.call.end() }

// Context says what the key does with a context. If it authenticates one, the caller must make it a
// part of Item.AAD.
func (b *Batch) Context() fsm.ContextUse { return b.key.Metadata.Transit.Context }

// IsRSA reports whether the key is an RSA key.
func (b *Batch) IsRSA() bool { return typeOf(&b.key).IsRSA() }

// Do does the action for one task. After an error no other task can succeed.
func (b *Batch) Do(t Task) (TaskResult, error) {
	size := len(t.Data) + len(t.Context)
	for _, part := range t.AAD {
		size += len(part)
	}
	if b.size += size; b.size > maxBatchSize {
		return TaskResult{}, ErrBodyTooLarge.WithDetail("the items have more than %d MiB with their contexts", maxBatchSize>>20)
	}
	if err := cmp.Or(b.call.ctx.Err(), b.checkKey(t)); err != nil {
		return TaskResult{}, translateError(err)
	}
	if size > maxTaskSize && b.makes() {
		return TaskResult{Refusal: tooLarge(size, maxTaskSize)}, nil
	}
	out, err := b.do(t)
	if err = translateError(err); errors.Is(err, ErrInvalidField) || errors.Is(err, ErrInvalidCiphertext) || errors.Is(err, ErrVersionDisabled) {
		refusal, _ := errors.AsType[*Error](err)
		return TaskResult{Refusal: refusal}, nil
	}
	return out, err
}

func tooLarge(size, limit int) *Error {
	return ErrInvalidField.WithDetail("the data has %d bytes with its context, and the limit is %d: use a data key, or sign a digest", size, limit)
}

// makes reports whether the action makes a ciphertext, signature or HMAC of new data.
func (b *Batch) makes() bool {
	return b.action == ActionWrap || b.action == ActionKeySign || b.action == ActionKeyHMAC
}

// checkKey returns an error if the key is of the wrong kind, or its state forbids the action.
func (b *Batch) checkKey(t Task) error {
	c, key := b.call, &b.key
	states := []State{Active, Deactivated}
	if b.makes() {
		states = states[:1]
	}
	switch usesCipher := b.action == ActionWrap || b.action == ActionUnwrap || b.action == ActionRewrap; {
	case usesCipher && !key.Metadata.Transit.IsTransitKey:
		return c.checkRootKey(*key, states...)
	case (b.action == ActionKeySign || b.action == ActionKeyVerify && !t.IsHMAC) && !typeOf(key).Signs():
		return ErrInvalidField.WithDetail("key %s is no signing key: create one with a type such as ecdsa-p256", FormatID(key.ID))
	case key.Metadata.Extractable:
		return ErrRootKeyRequired.WithDetail("key %s is a standard key, which the cluster only stores", FormatID(key.ID))
	case !slices.Contains(states, key.StateAt(fsm.TimeOf(c.now()))):
		return c.keyStateError(*key)
	}
	return nil
}

func (b *Batch) do(t Task) (out TaskResult, err error) {
	switch b.action { //nolint:exhaustive // BeginBatch allows no others
	case ActionWrap:
		return b.encrypt(t)
	case ActionUnwrap:
		return b.decrypt(t)
	case ActionRewrap:
		if out, err = b.decrypt(t); err != nil {
			return out, err
		}
		defer clear(out.Data)
		t.Version, t.Data, t.Padding = t.NewVersion, out.Data, t.NewPadding
		return b.encrypt(t)
	case ActionKeyVerify:
		if !t.IsHMAC {
			return b.inUnit(transitkey.Verify, t)
		}
		out, err = b.hmac(t)
		return TaskResult{Item: Item{Version: out.Version, Valid: hmac.Equal(out.Data, t.Proof)}}, err
	}
	if err := b.checkMinEncryption(t.Version); err != nil {
		return out, err
	}
	if b.action == ActionKeySign {
		return b.inUnit(transitkey.Sign, t)
	}
	return b.hmac(t)
}

func (b *Batch) checkMinEncryption(version uint32) error {
	if lowest := b.key.Metadata.Transit.MinEncryption; version != 0 && version < lowest && version >= b.key.MinVersion {
		return ErrInvalidField.WithDetail("version %d is too old: min_encryption_version is %d", version, lowest)
	}
	return nil
}

func (b *Batch) encrypt(t Task) (out TaskResult, err error) {
	c := b.call
	if err := cmp.Or(b.checkMinEncryption(t.Version), b.readPadding(&t)); err != nil {
		return out, err
	}
	if b.key.Metadata.Transit.IsTransitKey {
		out, err = b.inUnit(transitkey.Encrypt, t)
	} else {
		out.Version, err = b.withRootKey(t, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob, aad []byte) error {
			iv, ciphertext, err := unit.Wrap(blob, t.Data, aad)
			out.Data = append(iv, ciphertext...)
			return err
		})
	}
	if err == nil && typeOf(&b.key).IsCipher() {
		c.service.encryptions.count(b.key.ID, out.Version)
	}
	return out, err
}

func (b *Batch) decrypt(t Task) (out TaskResult, err error) {
	c := b.call
	if err := b.readPadding(&t); err != nil {
		return out, err
	}
	// Whoever learns which ciphertexts have this padding can compute signatures (Bleichenbacher).
	if t.Options.PKCS1 && !c.isAllowedOn(ActionKeySign, b.key) {
		return out, ErrForbidden.WithDetail("to decrypt with pkcs1v15, the caller needs a role that may sign with the key, such as ReaderPlus")
	}
	if b.key.Metadata.Transit.IsTransitKey {
		out, err = b.inUnit(transitkey.Decrypt, t)
	} else {
		out.Version, err = b.withRootKey(t, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob, aad []byte) (err error) {
			n := min(ivSize, len(t.Data))
			out.Data, err = unit.Unwrap(blob, t.Data[:n], t.Data[n:], aad)
			return err
		})
	}
	if errors.Is(err, cryptounit.ErrNotAuthentic) {
		e := ErrInvalidCiphertext.WithDetail("message authentication failed: the ciphertext was changed, or made with another key, context or associated data")
		err = c.withReusedNumber(e.WithCause(err), b.key, out.Version)
	}
	return out, err
}

// withRootKey calls withVersion for a task that encrypts or decrypts with a root key. Wrap and
// Unwrap use the same material, and only the additional data keeps their ciphertexts apart.
func (b *Batch) withRootKey(t Task, use func(unit *cryptounit.Unit, blob cryptounit.KeyBlob, aad []byte) error) (uint32, error) {
	return b.call.withVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
		aad := slices.Concat(t.AAD...)
		if bytes.HasPrefix(aad, []byte(wrapLabel)) {
			return ErrInvalidField.WithDetail("associated_data must not begin with %q, which marks the ciphertexts of wrap", wrapLabel)
		}
		return use(unit, blob, aad)
	})
}

// readPadding checks Task.Padding, and sets the options for it.
func (b *Batch) readPadding(t *Task) error {
	t.Options = SignatureOptions{PKCS1: t.Padding == "pkcs1v15"}
	if t.Padding != "" && (t.Padding != "oaep" && !t.Options.PKCS1 || !typeOf(&b.key).IsRSA()) {
		return ErrInvalidField.WithDetail("padding_scheme must be oaep or pkcs1v15, and is only for RSA")
	}
	return nil
}

func (b *Batch) hmac(t Task) (out TaskResult, err error) {
	if b.key.Metadata.Transit.IsTransitKey {
		return b.inUnit(transitkey.MAC, t)
	}
	if err := transitkey.CheckHash(t.Options.Hash); err != nil {
		return out, err
	}
	out.Version, err = b.call.withVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) (err error) {
		out.Data, err = unit.HMAC(blob, t.Options.Hash, t.Data)
		return err
	})
	return out, err
}

// inUnit lets the crypto unit do an operation with a transit key or a signing key.
func (b *Batch) inUnit(operation transitkey.Operation, t Task) (out TaskResult, err error) {
	if typeOf(&b.key).IsSlow() && operation != transitkey.MAC {
		if err := signingSlots.Acquire(b.call.ctx, 1); err != nil {
			return out, err
		}
		defer signingSlots.Release(1)
	}
	request := &transitkey.Request{
		Operation: operation, Data: t.Data, Context: t.Context, AssociatedData: slices.Concat(t.AAD...), Signature: t.Proof, Options: transitkey.Options(t.Options),
	}
	out.Version, err = b.call.withVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
		result, err := unit.Transit(blob, request)
		out.Data, out.Valid, out.PublicKey = result.Data, result.Valid, result.Public
		return err
	})
	return out, err
}

// SignatureOptions say how data is signed. Ed25519 needs none of them.
type SignatureOptions struct {
	Hash      crypto.Hash // SHA-1, SHA-2 or SHA-3. 0 only with Prehashed and PKCS1: the signature then has no DigestInfo
	Prehashed bool        // the data is a digest
	PKCS1     bool        // RSA: PKCS #1 v1.5 instead of PSS
	OrPKCS1   bool        // RSA with PSS, only to verify: a signature with PKCS #1 v1.5 is valid too
	Salt      int         // RSA with PSS: bytes of salt, or one of the constants PSSSaltLength… of package rsa
	Plain     bool        // ECDSA: r and s side by side as in JWS, instead of DER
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
