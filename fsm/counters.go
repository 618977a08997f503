package fsm

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
)

// A counter is a key of the store whose value is an unsigned varint. A counter of 0 is not stored.

// addCount changes a counter. A command writes each counter once, however often it changes it.
func (t *tx) addCount(key []byte, change int) {
	if t.counts == nil {
		t.counts = map[string]int{}
	}
	t.counts[string(key)] += change
}

// count returns a counter, with the changes that the command has made so far.
func (t *tx) count(key []byte) (int, error) {
	n, err := readCount(t.from, key)
	return max(0, n+t.counts[string(key)]), err // a store with holes may have lost the counter
}

// readCount returns a stored counter.
func readCount(from reader, key []byte) (int, error) {
	value, err := getBytes(from, key)
	if errors.Is(err, ErrNotFound) {
		return 0, nil
	}
	return countIn(value), err
}

func countIn(value []byte) int {
	n, _ := binary.Uvarint(value)
	return int(n)
}

// putCounts stores the counters that the command has changed.
func (t *tx) putCounts() error {
	if t.counts == nil {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(t.counts)) {
		key := []byte(name)
		switch n, err := t.count(key); {
		case err != nil:
			return err
		case n == 0:
			t.remove(key)
		default:
			t.putBytes(key, binary.AppendUvarint(nil, uint64(n)))
		}
	}
	return nil
}
