package transit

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
	"tumbler/internal/service/core"
)

// Limits of a Batch, in bytes of data, context and additional data. A request has room for the
// ciphertext of the largest task. Tasks can share a large context, so their sum has a limit too.
const (
	maxTaskSize  = 16 << 20
	maxBatchSize = 64 << 20
)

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
	PublicKey []byte      // SubjectPublicKeyInfo of the derived key that has signed
	Refusal   *core.Error // why this task has failed, while others can succeed; nil: it has not
}

// Batch is an authorized call that does one action with one key, for several tasks. It is not safe
// for concurrent use.
type Batch struct {
	call   call
	key    fsm.Key
	action core.Action
	size   int // bytes of all tasks so far
}

// BeginBatch authorizes ActionWrap, ActionUnwrap, ActionRewrap, ActionKeySign, ActionKeyHMAC or
// ActionKeyVerify for a number of tasks. The caller must call End.
func (s *Service) BeginBatch(ctx context.Context, caller core.Caller, action core.Action, idOrAlias string, tasks int) (*Batch, error) {
	if !slices.Contains([]core.Action{core.ActionWrap, core.ActionUnwrap, core.ActionRewrap, core.ActionKeySign, core.ActionKeyHMAC, core.ActionKeyVerify}, action) {
		return nil, core.ErrInvalidField.WithDetail("%s is no action of a batch", action)
	}
	c, key, err := core.BeginBatch(ctx, s.core, caller, action, idOrAlias, tasks)
	if err != nil {
		return nil, err
	}
	if tasks > 1 {
		if err := c.AddDetail(fmt.Sprintf("%d items", tasks)); err != nil {
			c.End()
			return nil, err
		}
	}
	return &Batch{call: call{c}, key: key, action: action}, nil
}

// End ends the call.
func (b *Batch) End() { b.call.End() }

// Context says what the key does with a context. If it authenticates one, the caller must make it a
// part of Item.AAD.
func (b *Batch) Context() fsm.ContextUse { return b.key.Metadata.Transit.Context }

// IsRSA reports whether the key is an RSA key.
func (b *Batch) IsRSA() bool { return core.TypeOf(&b.key).IsRSA() }

// Do does the action for one task. After an error no other task can succeed.
func (b *Batch) Do(t Task) (TaskResult, error) {
	size := len(t.Data) + len(t.Context)
	for _, part := range t.AAD {
		size += len(part)
	}
	if b.size += size; b.size > maxBatchSize {
		return TaskResult{}, core.ErrBodyTooLarge.WithDetail("the items have more than %d MiB with their contexts", maxBatchSize>>20)
	}
	if err := cmp.Or(b.call.Context().Err(), b.checkKey(t)); err != nil {
		return TaskResult{}, core.TranslateError(err)
	}
	if size > maxTaskSize && b.makes() {
		return TaskResult{Refusal: tooLarge(size, maxTaskSize)}, nil
	}
	out, err := b.do(t)
	if err = core.TranslateError(err); errors.Is(err, core.ErrInvalidField) || errors.Is(err, core.ErrInvalidCiphertext) || errors.Is(err, core.ErrVersionDisabled) {
		refusal, _ := errors.AsType[*core.Error](err)
		return TaskResult{Refusal: refusal}, nil
	}
	return out, err
}

func tooLarge(size, limit int) *core.Error {
	return core.ErrInvalidField.WithDetail("the data has %d bytes with its context, and the limit is %d: use a data key, or sign a digest", size, limit)
}

// makes reports whether the action makes a ciphertext, signature or HMAC of new data.
func (b *Batch) makes() bool {
	return b.action == core.ActionWrap || b.action == core.ActionKeySign || b.action == core.ActionKeyHMAC
}

// checkKey returns an error if the key is of the wrong kind, or its state forbids the action.
func (b *Batch) checkKey(t Task) error {
	c, key := b.call, &b.key
	states := []core.State{core.Active, core.Deactivated}
	if b.makes() {
		states = states[:1]
	}
	switch usesCipher := b.action == core.ActionWrap || b.action == core.ActionUnwrap || b.action == core.ActionRewrap; {
	case usesCipher && !key.Metadata.Transit.IsTransitKey:
		return c.CheckRootKey(*key, states...)
	case (b.action == core.ActionKeySign || b.action == core.ActionKeyVerify && !t.IsHMAC) && !core.TypeOf(key).Signs():
		return core.ErrInvalidField.WithDetail("key %s is no signing key: create one with a type such as ecdsa-p256", core.FormatID(key.ID))
	case key.Metadata.Extractable:
		return core.ErrRootKeyRequired.WithDetail("key %s is a standard key, which the cluster only stores", core.FormatID(key.ID))
	case !slices.Contains(states, key.StateAt(fsm.TimeOf(c.Now()))):
		return c.StateError(*key)
	}
	return nil
}

func (b *Batch) do(t Task) (out TaskResult, err error) {
	switch b.action { //nolint:exhaustive // BeginBatch allows no others
	case core.ActionWrap:
		return b.encrypt(t)
	case core.ActionUnwrap:
		return b.decrypt(t)
	case core.ActionRewrap:
		if out, err = b.decrypt(t); err != nil {
			return out, err
		}
		defer clear(out.Data)
		t.Version, t.Data, t.Padding = t.NewVersion, out.Data, t.NewPadding
		return b.encrypt(t)
	case core.ActionKeyVerify:
		if !t.IsHMAC {
			return b.inUnit(transitkey.Verify, t)
		}
		out, err = b.hmac(t)
		return TaskResult{Item: Item{Version: out.Version, Valid: hmac.Equal(out.Data, t.Proof)}}, err
	}
	if err := b.checkMinEncryption(t.Version); err != nil {
		return out, err
	}
	if b.action == core.ActionKeySign {
		return b.inUnit(transitkey.Sign, t)
	}
	return b.hmac(t)
}

func (b *Batch) checkMinEncryption(version uint32) error {
	if lowest := b.key.Metadata.Transit.MinEncryption; version != 0 && version < lowest && version >= b.key.MinVersion {
		return core.ErrInvalidField.WithDetail("version %d is too old: min_encryption_version is %d", version, lowest)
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
	if err == nil && core.TypeOf(&b.key).IsCipher() {
		c.CountEncryption(b.key.ID, out.Version)
	}
	return out, err
}

func (b *Batch) decrypt(t Task) (out TaskResult, err error) {
	c := b.call
	if err := b.readPadding(&t); err != nil {
		return out, err
	}
	// Whoever learns which ciphertexts have this padding can compute signatures (Bleichenbacher).
	if t.Options.PKCS1 && !c.AllowsOn(core.ActionKeySign, b.key) {
		return out, core.ErrForbidden.WithDetail("to decrypt with pkcs1v15, the caller needs a role that may sign with the key, such as ReaderPlus")
	}
	if b.key.Metadata.Transit.IsTransitKey {
		out, err = b.inUnit(transitkey.Decrypt, t)
	} else {
		out.Version, err = b.withRootKey(t, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob, aad []byte) (err error) {
			n := min(core.IVSize, len(t.Data))
			out.Data, err = unit.Unwrap(blob, t.Data[:n], t.Data[n:], aad)
			return err
		})
	}
	if errors.Is(err, cryptounit.ErrNotAuthentic) {
		e := core.ErrInvalidCiphertext.WithDetail("message authentication failed: the ciphertext was changed, or made with another key, context or associated data")
		err = c.withReusedNumber(e.WithCause(err), b.key, out.Version)
	}
	return out, err
}

// withRootKey calls WithVersion for a task that encrypts or decrypts with a root key. Wrap and
// Unwrap use the same material, and only the additional data keeps their ciphertexts apart.
func (b *Batch) withRootKey(t Task, use func(unit *cryptounit.Unit, blob cryptounit.KeyBlob, aad []byte) error) (uint32, error) {
	return b.call.WithVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
		aad := slices.Concat(t.AAD...)
		if bytes.HasPrefix(aad, []byte(core.WrapLabel)) {
			return core.ErrInvalidField.WithDetail("associated_data must not begin with %q, which marks the ciphertexts of wrap", core.WrapLabel)
		}
		return use(unit, blob, aad)
	})
}

// readPadding checks Task.Padding, and sets the options for it.
func (b *Batch) readPadding(t *Task) error {
	t.Options = SignatureOptions{PKCS1: t.Padding == "pkcs1v15"}
	if t.Padding != "" && (t.Padding != "oaep" && !t.Options.PKCS1 || !core.TypeOf(&b.key).IsRSA()) {
		return core.ErrInvalidField.WithDetail("padding_scheme must be oaep or pkcs1v15, and is only for RSA")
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
	out.Version, err = b.call.WithVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) (err error) {
		out.Data, err = unit.HMAC(blob, t.Options.Hash, t.Data)
		return err
	})
	return out, err
}

// inUnit lets the crypto unit do an operation with a transit key or a signing key.
func (b *Batch) inUnit(operation transitkey.Operation, t Task) (out TaskResult, err error) {
	if core.TypeOf(&b.key).IsSlow() && operation != transitkey.MAC {
		release, err := b.call.AwaitProcessor(false)
		if err != nil {
			return out, err
		}
		defer release()
	}
	request := &transitkey.Request{
		Operation: operation, Data: t.Data, Context: t.Context, AssociatedData: slices.Concat(t.AAD...), Signature: t.Proof, Options: transitkey.Options(t.Options),
	}
	out.Version, err = b.call.WithVersion(b.key, t.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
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

// withReusedNumber is WithLoss for a ciphertext that a version cannot decrypt, if a lost version
// may have had the same number. That happens if a new key takes the name of a lost one, and if a
// key is rotated below fsm.VersionGapLevel.
func (c call) withReusedNumber(e *core.Error, key fsm.Key, number uint32) *core.Error {
	loss := c.View().Loss()
	if v, _ := key.Version(number); v.Created.At <= loss.At || number >= loss.FirstVersion {
		return e
	}
	return c.WithLoss(e.WithDetail("%s, or with a lost key that had this name and a version %d",
		e.Detail, number))
}
