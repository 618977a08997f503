package node

import (
	"errors"
	"maps"
	"slices"
	"sync"

	"tumbler/fsm"
)

// damagedBlobs remembers the blobs that this node's crypto unit could not decrypt since the node started. So the metric for them stays above 0 until they are
// repaired, also if nobody uses them again. Its methods are safe for concurrent use.
type damagedBlobs struct {
	mu      sync.Mutex
	numbers map[uint64]bool
}

// maxDamagedBlobs limits the memory of damagedBlobs, and the time that count takes.
const maxDamagedBlobs = 1000

// add remembers a blob that may be damaged.
func (d *damagedBlobs) add(number uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.numbers == nil {
		d.numbers = map[uint64]bool{}
	}
	if len(d.numbers) < maxDamagedBlobs {
		d.numbers[number] = true
	}
}

// count tries the blobs again with check, and returns how many are still damaged. It forgets those that were repaired, purged or quarantined.
func (d *damagedBlobs) count(view *fsm.View, check func(blob []byte) error) (damaged int) {
	d.mu.Lock()
	numbers := slices.Collect(maps.Keys(d.numbers))
	d.mu.Unlock()
	for _, number := range numbers {
		record, err := view.Blob(view.CurrentEpoch(), number)
		gone := errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrQuarantined)
		if !gone && (err != nil || check(record.Blob) != nil) {
			damaged++
			continue
		}
		d.mu.Lock()
		delete(d.numbers, number)
		d.mu.Unlock()
	}
	return damaged
}

// countDamagedBlobs returns how many blobs this node cannot decrypt. That is not known while the crypto unit lacks the master key of the view: the unit may be new,
// or the view may be old, because the node is still applying its log after a start.
func (n *Node) countDamagedBlobs(view *fsm.View) (damaged int, known bool) {
	if n.unitNotReadyReason(view) != "" {
		return 0, false
	}
	return n.damaged.count(view, n.unit.Check), true
}
