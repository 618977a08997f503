package core

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"tumbler/fsm"
)

// A client that got no answer sends the same request again, with the same correlation id. If the
// first request has made its change, the repeated one must not make it again, but get the same
// answer. Two requests count as the same if their caller, correlation id, action, key and content
// are equal.

// requestDigest identifies a request. It is an HMAC of the caller, correlation id, action, key and
// content, and reveals none of them.
type requestDigest []byte

// number returns the part of the digest that the state stores with a change. It is never 0, which
// means "no request".
func (r requestDigest) number() uint64 { return binary.BigEndian.Uint64(r) | 1 }

// keyID returns the id of the i-th key that the request creates. Time is divided into periods of
// fsm.RepeatTime, and period is the number of one. The same request gets the same id in the same
// period, so a repeated request finds the key.
func (r requestDigest) keyID(period int64, i int) fsm.ID {
	id := fsm.ID(r[8:24])
	binary.BigEndian.PutUint64(id[:8], binary.BigEndian.Uint64(id[:8])+uint64(period)<<16)
	binary.BigEndian.PutUint64(id[8:], binary.BigEndian.Uint64(id[8:])+uint64(i))
	return asUUID(id)
}

// digestRequest returns the digest of the request of this call. content is everything in the
// request that the other parameters do not have. It may have secrets, so digestRequest erases its
// copy. A request without a correlation id gets a random digest, so it never counts as a repeated
// one.
func (c *call) digestRequest(action Action, key fsm.ID, content ...[]byte) (requestDigest, error) {
	if c.caller.CorrelationID == "" {
		random := make(requestDigest, 32)
		rand.Read(random)
		return random, nil
	}
	parts := [][]byte{[]byte("tumbler/v1/request"), []byte(c.apiKeyID()), []byte(c.caller.CorrelationID), []byte(action), key[:]}
	parts = append(parts, content...)
	size := 0
	for _, part := range parts {
		size += 4 + len(part)
	}
	message := make([]byte, 0, size) // with enough capacity for append, which would otherwise leave copies of secrets in memory
	for _, part := range parts {
		message = binary.BigEndian.AppendUint32(message, uint32(len(part)))
		message = append(message, part...)
	}
	defer clear(message)
	macs, err := c.mac(recordAuthenticationKey, message)
	if err != nil {
		return nil, TranslateError(err)
	}
	return macs[0], nil
}

// newChange returns who makes a change now, and with which request, as the state stores it.
func (c *call) newChange(r requestDigest) fsm.Change {
	return fsm.Change{At: fsm.TimeOf(c.now()), By: c.apiKeyID(), Request: r.number()}
}

// keyChange checks that the key allows a change, proposes the change, and returns the new record.
// request is the value for the command's field Request.
type keyChange func(key fsm.Key, request uint64) (fsm.Key, error)

// changeOnce changes a key, unless the same request has made the change before, perhaps on another
// node. Either way it returns the key after the change. Once the change is made, changeOnce returns
// no error that would say otherwise.
//
// If another call changes the key at the same time, changeOnce reads the key again, and calls
// change again, for at most Config.RetryTimeout. So programs can add several aliases at the same
// time, and one who keeps changing a key does not hold up its rotation or deletion.
func (c *call) changeOnce(action Action, key fsm.Key, content [][]byte, change keyChange) (fsm.Key, error) {
	r, err := c.digestRequest(action, key.ID, content...)
	for start := time.Now(); err == nil; {
		after, failed := c.tryChange(r, key, change)
		if !errors.Is(failed, ErrConflict) || time.Since(start) > c.service.cfg.RetryTimeout {
			return after, failed
		}
		key, err = c.authorizedKey(FormatID(key.ID)) // tryChange has refreshed the view
	}
	return key, err
}

// tryChange is one attempt of changeOnce.
func (c *call) tryChange(r requestDigest, key fsm.Key, change keyChange) (fsm.Key, error) {
	isDone := func(key fsm.Key) bool {
		changes := append(slices.Clone(key.RecentChanges), key.Updated)
		for _, v := range key.Versions {
			changes = append(changes, v.Created)
		}
		return slices.ContainsFunc(changes, c.newChange(r).SameRequest)
	}
	if isDone(key) {
		return key, nil
	}
	after, err := change(key, r.number())
	var rejection *fsm.CommandError
	if !errors.As(err, &rejection) {
		return after, TranslateError(err)
	}
	failed := c.refresh() // the state may have rejected the change because another node has made it for the same request
	if failed == nil {
		after, failed = c.lookupKey(FormatID(key.ID)) // authorizedKey would return an error if the caller's role has expired meanwhile
	}
	switch {
	case errors.Is(failed, ErrKeyNotFound):
	case failed != nil:
		return key, OutcomeUnknown(failed)
	case isDone(after):
		return after, nil
	}
	return key, TranslateError(err)
}

// OutcomeUnknown wraps err in ErrOutcomeUnknown. Use it for errors that occur when this call, or
// the same request on another node, may already have changed the state.
func OutcomeUnknown(err error) error {
	if err == nil {
		return nil
	}
	return ErrOutcomeUnknown.WithCause(err)
}

// createOnce calls create, which proposes new keys, unless the same request has created them
// before, perhaps on another node. In that case it returns one of those keys as earlier.
//
// ids has the ids that the client chose, and a zero id for each other key. createOnce replaces the
// zero ids before it calls create. The new ids depend on the request and on the period (see
// requestDigest.keyID), so that a repeated request finds the keys.
//
// If another node gets the same request at the same time, its clock may already be in the next
// period, or still in the previous one. So createOnce also looks for the ids of these two periods.
// create gets one id of each as otherIDs: the state rejects the new keys if a key with one of these
// ids exists.
func (c *call) createOnce(r requestDigest, created fsm.Change, ids []fsm.ID, create func(otherIDs []fsm.ID) error) (earlier fsm.Key, err error) {
	given, period := slices.Clone(ids), int64(created.At)/int64(fsm.RepeatTime)
	probe := max(0, slices.Index(ids, fsm.ID{})) // the key to look for: the first whose id depends on the period, if there is one
	setIDs := func(p int64) {
		for i := range ids {
			if given[i] == (fsm.ID{}) {
				ids[i] = r.keyID(p, i)
			}
		}
	}
	setIDs(period)
	own := ids[probe]
	var otherIDs []fsm.ID
	if given[probe] == (fsm.ID{}) {
		otherIDs = []fsm.ID{r.keyID(period-1, probe), r.keyID(period+1, probe)}
	}
	find := func() (fsm.Key, error) {
		if found, err := c.view.HasAnyKey(append(slices.Clip(otherIDs), own)...); !found || err != nil {
			return fsm.Key{}, TranslateError(err)
		}
		for _, p := range []int64{period - 1, period + 1, period} { // period comes last, since ids must keep the ids of this period
			setIDs(p)
			key, err := c.lookupKey(FormatID(ids[probe]))
			if err == nil && key.Created.SameRequest(created) {
				c.event.Target = FormatID(key.ID)
				return key, OutcomeUnknown(c.recordEvent())
			}
			if err != nil && !errors.Is(err, ErrKeyNotFound) {
				return fsm.Key{}, err
			}
		}
		return fsm.Key{}, nil
	}
	if earlier, err = find(); err != nil || earlier.ID != (fsm.ID{}) {
		return earlier, err
	}
	if err = create(otherIDs); !errors.Is(err, ErrKeyExists) {
		return earlier, err
	}
	failed := c.refresh() // another node may have created the keys for the same request
	if failed == nil {
		earlier, failed = find()
	}
	if failed != nil || earlier.ID != (fsm.ID{}) {
		return earlier, OutcomeUnknown(failed)
	}
	return earlier, err
}
