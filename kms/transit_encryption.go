package kms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// This file and transit_signing.go have the calls of the transit interface. Unlike Wrap and Unwrap,
// they name versions by their numbers, and take several items at once.

// MaxItems is the largest number of items in one call.
const MaxItems = 1000

// MaxItemSize is the most bytes of data and additional data in an item that is encrypted, signed or
// authenticated. It leaves room in a request, so that each result on its own can be sent back to be
// decrypted or verified.
const MaxItemSize = 64 << 10

// ivSize is the size of the iv that cryptounit.Unit.Wrap returns, in bytes.
const ivSize = 12

// Item is one piece of data in a call, or in its result.
type Item struct {
	Version uint32   // of the key. To encrypt or sign, 0 means the current one
	Data    []byte   // a ciphertext is the iv, followed by the output of AES-GCM
	AAD     [][]byte // additional authenticated data of a ciphertext, in parts: items can share a large part without a copy
	Proof   []byte   // the signature or HMAC that a call verifies
	Valid   bool     // the result of verifying it
}

// checkSize returns an error if the item is too large for an action.
func (in Item) checkSize(action Action) error {
	size := len(in.Data)
	for _, part := range in.AAD {
		size += len(part)
	}
	if size > MaxItemSize && slices.Contains([]Action{ActionWrap, ActionKeySign, ActionKeyHMAC}, action) {
		return ErrInvalidField.WithDetail("the data has %d bytes with its context, and the limit is %d: use a data key, or sign a digest", size, MaxItemSize)
	}
	return nil
}

// eachItem authorizes a call with one key, and returns what do returns for each item. If one item
// fails, the whole call does. check says whether the key fits.
func (s *Service) eachItem(
	ctx context.Context, caller Caller, action Action, idOrAlias string, items []Item, check func(*call, fsm.Key) error, do func(*call, fsm.Key, Item) (Item, error),
) ([]Item, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return nil, err
	}
	defer c.end()
	if len(items) == 0 || len(items) > MaxItems {
		return nil, ErrInvalidField.WithDetail("batch_input: %d items; want 1 to %d", len(items), MaxItems)
	}
	if err = check(c, key); err == nil && len(items) > 1 {
		err = c.recordDetail(fmt.Sprintf("%d items", len(items)))
	}
	results := make([]Item, len(items))
	for i := 0; err == nil && i < len(items); i++ {
		if err = cmp.Or(ctx.Err(), items[i].checkSize(action)); err == nil {
			results[i], err = do(c, key, items[i])
		}
		if e, ok := errors.AsType[*Error](err); ok && len(items) > 1 && (errors.Is(e, ErrInvalidField) || errors.Is(e, ErrInvalidCiphertext) || errors.Is(e, ErrVersionDisabled)) {
			err = e.WithDetail("batch_input[%d]: %s", i, e.Detail)
		}
	}
	if err != nil {
		return nil, translateError(err)
	}
	return results, nil
}

// withVersion calls use with the blob of a key's version, and returns the number of the version.
// The number 0 means the current one. Every use of a version that a caller chooses goes through it,
// so only it enforces MinVersion.
func (c *call) withVersion(key fsm.Key, number uint32, use func(*cryptounit.Unit, cryptounit.KeyBlob) error) (uint32, error) {
	i := len(key.Versions) - 1
	if number != 0 {
		i = slices.IndexFunc(key.Versions, func(v fsm.KeyVersion) bool { return v.Number == number })
	}
	if i < 0 {
		return 0, c.withLoss(ErrInvalidField.WithDetail("key %s has no version %d", FormatID(key.ID), number))
	}
	if key.Versions[i].Number < key.MinVersion {
		return 0, ErrVersionDisabled.WithDetail("version %d of key %s is switched off, like all below %d",
			number, FormatID(key.ID), key.MinVersion)
	}
	return key.Versions[i].Number, c.withMaterial(key, key.Versions[i], func(blob cryptounit.KeyBlob) error { return use(c.service.cfg.Unit, blob) })
}

func canEncrypt(c *call, key fsm.Key) error { return c.checkRootKey(key, Active) }
func canDecrypt(c *call, key fsm.Key) error { return c.checkRootKey(key, Active, Deactivated) }

// Encrypt encrypts each item with a root key. It is the action ActionWrap.
func (s *Service) Encrypt(ctx context.Context, caller Caller, idOrAlias string, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionWrap, idOrAlias, items, canEncrypt, (*call).encryptItem)
}

// Decrypt decrypts what Encrypt has returned. It is the action ActionUnwrap.
func (s *Service) Decrypt(ctx context.Context, caller Caller, idOrAlias string, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionUnwrap, idOrAlias, items, canDecrypt, (*call).decryptItem)
}

// Reencrypt moves each ciphertext to a version of its key, or to the current one if that is 0. It
// is the action ActionRewrap.
func (s *Service) Reencrypt(ctx context.Context, caller Caller, idOrAlias string, version uint32, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionRewrap, idOrAlias, items, canDecrypt, func(c *call, key fsm.Key, in Item) (Item, error) {
		plain, err := c.decryptItem(key, in)
		if err != nil {
			return Item{}, err
		}
		defer clear(plain.Data)
		return c.encryptItem(key, Item{Version: version, Data: plain.Data, AAD: in.AAD})
	})
}

func (c *call) encryptItem(key fsm.Key, in Item) (out Item, err error) {
	out.Version, err = c.withVersion(key, in.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
		iv, ciphertext, err := unit.Wrap(blob, in.Data, slices.Concat(in.AAD...))
		out.Data = append(iv, ciphertext...)
		return err
	})
	if err == nil {
		c.service.encryptions.count(key.ID, out.Version)
	}
	return out, err
}

func (c *call) decryptItem(key fsm.Key, in Item) (out Item, err error) {
	out.Version, err = c.withVersion(key, in.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) (err error) {
		n := min(ivSize, len(in.Data))
		out.Data, err = unit.Unwrap(blob, in.Data[:n], in.Data[n:], slices.Concat(in.AAD...))
		return err
	})
	if errors.Is(err, cryptounit.ErrNotAuthentic) {
		e := ErrInvalidCiphertext.WithDetail("the ciphertext was changed, or made with another key, context or associated data")
		err = c.withReusedNumber(e.WithCause(err), key, out.Version)
	}
	return out, err
}
