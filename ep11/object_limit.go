package ep11

import (
	"math"

	lru "github.com/hashicorp/golang-lru/v2"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
)

// maxObjects is the largest number of objects in a token. Calls that run at the same time can each
// take the last place.
const maxObjects = 100_000

// objectLimit returns the limit of the token with this label. Tests replace it.
var objectLimit = func(string) int { return maxObjects }

// objectCounts remembers how many objects tokens had. Until the state has its counters
// (fsm.IndexLevel), counting reads a token's whole index.
var objectCounts, _ = lru.New[countedToken, objectCount](MaxTokens) // it fails only for a size below 1

// countedToken tells a token from an earlier one with its id.
type countedToken struct {
	id      fsm.ID
	created fsm.Time
}

type objectCount struct {
	objects int
	index   uint64 // fsm.View.VisibleIndex of the state that was counted
}

// checkRoom returns an error unless the token has room for more objects. An entry of the log adds
// at most maxNewObjects, so it counts only if the entries since the last count could have filled
// the token.
func (s session) checkRoom(more int) error {
	key, index, limit := countedToken{s.token.ID, s.token.Content.Created.At}, s.View().VisibleIndex(), objectLimit(s.token.Name)
	last, isKnown := objectCounts.Get(key)
	if isKnown && index >= last.index && uint64(last.objects+more)+maxNewObjects*(index-last.index) <= uint64(limit) {
		return nil
	}
	count, err := s.View().CountRecords(objectList(s.token.ID), math.MaxInt)
	if err != nil {
		return err
	}
	objectCounts.Add(key, objectCount{count, index})
	if count+more > limit {
		return ck.CKR_DEVICE_MEMORY.With("the token %q has %d objects, and at most %d are allowed: destroy some, or use another token", s.token.Name, count, limit)
	}
	return nil
}
