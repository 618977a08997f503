package transit

import (
	"context"
	"crypto"

	"tumbler/internal/service/core"
)

// The methods in this file are short forms of a Batch: all items have the same options, and if one
// fails, the whole call does.

// MaxItems is the largest number of items in one call of Encrypt and the like.
const MaxItems = 1000

// MaxItemSize is the most bytes of data and additional data in an item of Encrypt, Sign or HMAC.
const MaxItemSize = 64 << 10

// Item is one piece of data in a call, or in its result. Unlike Wrap and Unwrap, these calls name
// versions by their numbers.
type Item struct {
	Version uint32   // of the key. To encrypt or sign, 0 means the current one
	Data    []byte   // a ciphertext is the iv, followed by the output of AES-GCM
	AAD     [][]byte // additional authenticated data of a ciphertext, in parts: items can share a large part without a copy
	Proof   []byte   // the signature or HMAC that a call verifies
	Valid   bool     // the result of verifying it
}

func (s *Service) eachItem(ctx context.Context, caller core.Caller, action core.Action, idOrAlias string, items []Item, t Task) ([]Item, error) {
	b, err := s.BeginBatch(ctx, caller, action, idOrAlias, len(items))
	if err != nil {
		return nil, err
	}
	defer b.End()
	if len(items) == 0 || len(items) > MaxItems {
		return nil, core.ErrInvalidField.WithDetail("batch_input: %d items; want 1 to %d", len(items), MaxItems)
	}
	results := make([]Item, len(items))
	for i, item := range items {
		t.Item = item
		before := b.size
		out, err := b.Do(t)
		if size := b.size - before; size > MaxItemSize && b.makes() {
			out.Refusal = tooLarge(size, MaxItemSize)
		}
		switch {
		case err != nil:
			return nil, err
		case out.Refusal != nil && len(items) > 1:
			return nil, out.Refusal.WithDetail("batch_input[%d]: %s", i, out.Refusal.Detail)
		case out.Refusal != nil:
			return nil, out.Refusal
		}
		results[i] = out.Item
	}
	return results, nil
}

// Encrypt encrypts each item. It is the action ActionWrap.
func (s *Service) Encrypt(ctx context.Context, caller core.Caller, idOrAlias string, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionWrap, idOrAlias, items, Task{})
}

// Decrypt decrypts what Encrypt has returned. It is the action ActionUnwrap.
func (s *Service) Decrypt(ctx context.Context, caller core.Caller, idOrAlias string, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionUnwrap, idOrAlias, items, Task{})
}

// Reencrypt moves each ciphertext to a version of its key, or to the current one if that is 0. It
// is the action ActionRewrap.
func (s *Service) Reencrypt(ctx context.Context, caller core.Caller, idOrAlias string, version uint32, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionRewrap, idOrAlias, items, Task{NewVersion: version})
}

// Sign returns the signature of each item.
func (s *Service) Sign(ctx context.Context, caller core.Caller, idOrAlias string, o SignatureOptions, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionKeySign, idOrAlias, items, Task{Options: o})
}

// Verify reports for each item whether its proof is a signature of its data.
func (s *Service) Verify(ctx context.Context, caller core.Caller, idOrAlias string, o SignatureOptions, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionKeyVerify, idOrAlias, items, Task{Options: o})
}

// HMAC returns the HMAC of each item, made with any key but a standard key.
func (s *Service) HMAC(ctx context.Context, caller core.Caller, idOrAlias string, hash crypto.Hash, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionKeyHMAC, idOrAlias, items, Task{Options: SignatureOptions{Hash: hash}})
}

// VerifyHMAC reports for each item whether its proof is the HMAC of its data.
func (s *Service) VerifyHMAC(ctx context.Context, caller core.Caller, idOrAlias string, hash crypto.Hash, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, core.ActionKeyVerify, idOrAlias, items, Task{Options: SignatureOptions{Hash: hash}, IsHMAC: true})
}
