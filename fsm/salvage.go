package fsm

import (
	"bytes"
	"errors"
	"iter"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/go-hclog"
)

// FindCommands returns each encoded command that is anywhere in data, with its request.
func FindCommands(data []byte) iter.Seq2[RequestID, []byte] {
	start := []byte{0x85, logCommandFormat} // a CBOR array of five elements
	return func(yield func(RequestID, []byte) bool) {
		for at := bytes.Index(data, start); at >= 0; at = bytes.Index(data, start) {
			var raw cbor.RawMessage
			data = data[at:]
			if _, err := decMode.UnmarshalFirst(data[:min(len(data), MaxCommandSize)], &raw); err == nil {
				if _, request, err := Decode(raw); err == nil {
					if data = data[len(raw):]; !yield(request, raw) {
						return
					}
					continue
				}
			}
			data = data[1:]
		}
	}
}

// CheckTables reads every block of the tables in a checkpoint, and returns an error if one is
// damaged.
func CheckTables(checkpoint string) error {
	db, err := openCheckpoint(vfs.Default, checkpoint, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	ranges, err := db.NewIter(&pebble.IterOptions{KeyTypes: pebble.IterKeyTypeRangesOnly}) // CheckLevels skips these
	if err == nil {
		for ranges.First(); ranges.Valid(); {
			ranges.Next()
		}
		err = ranges.Close()
	}
	return errors.Join(err, db.CheckLevels(nil), db.Close())
}
