// Package ep11 serves the programs that call GREP11 or use the PKCS #11 module. It authorizes their
// calls of the crypto unit, and stores PKCS #11 tokens with their PINs and objects. It uses package
// kms for API keys, roles, the audit log and tags. Package api/grep11 is its adapter.
//
// A program has a key in one of two forms. It holds a blob, which the cluster does not store. Or it
// has a reference to an object of a token, which the cluster stores and rewraps like every other
// key.
//
// The package promises:
//
//   - A rotation with the policy online interrupts nothing. The cluster keeps the EP11 subkey of
//     each master key, so held blobs go on working.
//   - While a rotation with the policy restricted rewraps keys, calls return
//     kms.ErrRotationInProgress, except Rewrap and the lists of tokens and objects. With key parts
//     that begins only when an administrator approves the activation.
//     Afterwards older blobs give CKR_IBM_WKID_MISMATCH until the program rewraps them.
//   - Held blobs are lost only by a rotation that destroys the replaced master key, or by the
//     restore of a backup that is older than their master key.
//   - Every use of a stored key checks again that the key exists, and that the caller's login is
//     valid.
//   - Every attempt with a PIN is in the replicated log before the caller learns whether the PIN is
//     right.
//   - A request about a token can be sent again: its change is made once, and its wrong PIN is
//     counted once. Repeating a deletion gives "not found".
//   - ResetToken and DeleteToken take several commands. If one fails, call it again. Until then the
//     token is unusable after a reset, and has fewer objects after a deletion.
//
// Every error wraps a *kms.Error, or has a cryptoki.Code, or both.
package ep11

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// Errors about tokens.
var (
	ErrTokenNotFound = &kms.Error{Code: "PKCS11_TOKEN_NOT_FOUND_ERR"}
	ErrLabelTaken    = &kms.Error{Code: "PKCS11_LABEL_NOT_UNIQUE_ERR"}
	ErrTokenNotEmpty = &kms.Error{Code: "PKCS11_TOKEN_NOT_EMPTY_ERR"}
	ErrTooManyTokens = &kms.Error{Code: "TOO_MANY_PKCS11_TOKENS_ERR"}
)

var errRestricted = kms.ErrRotationInProgress.WithDetail("the master key is being rotated with the policy restricted, which rejects GREP11 and PKCS #11 until it ends. " +
	"Try again then, and ask the administrators to rotate with --policy online")

// Service serves GREP11 and PKCS #11 for one instance. Its methods are safe for concurrent use.
type Service struct {
	kms         *kms.Service
	references  *lru.Cache[referenceKey, storedKey]
	storedEpoch atomic.Uint64 // the last epoch whose EP11 subkey this node has seen in the state

	recent *recentCalls
}

// maxCachedReferences is the largest number of entries in Service.references.
const maxCachedReferences = 4096

// New returns a Service.
func New(keys *kms.Service) *Service {
	references, _ := lru.New[referenceKey, storedKey](maxCachedReferences) // it fails only for a size below 1
	return &Service{kms: keys, references: references, recent: newRecentCalls()}
}

// call is one call of a method of Service.
type call struct {
	*kms.Call
	service *Service
	action  kms.Action
	used    []fsm.ID // the keys that the crypto unit has used for the call
	// loginEnd is when the last ticket ends that the call has checked; zero: not known yet.
	loginEnd time.Time
}

// actionsInEveryRotation are those that a rotation with the policy restricted does not reject.
var actionsInEveryRotation = []kms.Action{kms.ActionRewrapBlob, kms.ActionListTokens, kms.ActionListObjects, kms.ActionCheckMechanisms}

// do authorizes a call, and runs step. It runs step again if the master key or a record changes
// meanwhile.
func (s *Service) do(ctx context.Context, caller kms.Caller, action kms.Action, step func(*call) error) error {
	begun, err := s.kms.Begin(ctx, caller, action, "")
	if err != nil {
		return err
	}
	defer begun.End()
	c := &call{Call: begun, service: s, action: action}
	err = c.Retry(func() error {
		if c.View().ServiceState().MasterKeyRotationInProgress && !slices.Contains(actionsInEveryRotation, action) {
			return errRestricted
		}
		return step(c)
	})
	if rejection, ok := errors.AsType[*ck.Error](err); ok && errors.Is(err, kms.ErrInternal) { // package kms does not know return codes
		return rejection
	}
	return err
}

// Use authorizes a call of GREP11, and lets use work with the crypto unit. It may call use more
// than once. detail is for the audit log.
func (s *Service) Use(ctx context.Context, caller kms.Caller, action kms.Action, detail string, use func(cryptounit.EP11) error) error {
	return s.do(ctx, caller, action, func(c *call) error { return c.use(c.unit(), detail, use) })
}

// unit returns the crypto unit, which seals under sealingPattern. There is a master key, since the
// caller's bearer token was authenticated with it.
func (c *call) unit() cryptounit.EP11 {
	return cryptounit.EP11{
		Unit: c.Unit(), Source: c, Under: c.sealingPattern(), Policy: c.Mechanisms(), Recorder: c,
		IsUpgraded: c.View().Cluster().FeatureLevel >= fsm.MechanismLevel,
	}
}

// use calls f, and adds the keys that it has used to the audit log: the first as the entry's key,
// and the others after the detail.
func (c *call) use(unit cryptounit.EP11, detail string, f func(cryptounit.EP11) error) error {
	c.used = c.used[:0]
	err := f(unit)
	var first fsm.ID
	for i, id := range c.used {
		if i == 0 {
			first = id
		} else {
			detail += ", key " + kms.FormatID(id)
		}
	}
	return cmp.Or(c.Audit(first, strings.TrimPrefix(detail, ", ")), err)
}

// RecordKeyUse implements cryptounit.EP11Source.
func (c *call) RecordKeyUse(key fsm.ID) {
	if key != (fsm.ID{}) && !slices.Contains(c.used, key) {
		c.used = append(c.used, key)
	}
}

// stamp returns who makes a change, and when.
func (c *call) stamp() fsm.Change { return record.ByCaller(c.Call) }

// commit proposes a change of records.
func (c *call) commit(change *fsm.ChangeVaults) error {
	if c.View().Sites().Policy.SecondSite == fsm.SecondSiteOff { // the cluster may be below fsm.SiteLevel
		change.Bookkeeping = false
	}
	return record.Commit(c.Call, c.stamp(), change)
}
