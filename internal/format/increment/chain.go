package increment

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/backup"
)

const (
	// FolderSuffix takes the place of backup.Suffix in the name of the folder of a chain.
	FolderSuffix = ".increments"
	fileSuffix   = ".increment"

	parallelReads = 8
)

// FolderOf returns the path of the chain of the backup at a path.
func FolderOf(path string) string { return strings.TrimSuffix(path, backup.Suffix) + FolderSuffix }

// Chain is the increments of one backup in one place.
type Chain struct {
	Place  Place
	Folder string
}

// Beside returns the chain of the backup in a file.
func Beside(path string) Chain { return Chain{Files{}, FolderOf(path)} }

// Path returns the path of an increment.
func (c Chain) Path(number uint32) string {
	return fmt.Sprintf("%s/%06d%s", c.Folder, number, fileSuffix)
}

// Numbers returns the numbers of the increments in the folder, in ascending order.
func (c Chain) Numbers(ctx context.Context) (numbers []uint32, err error) {
	names, err := c.Place.Names(ctx, c.Folder)
	for _, name := range names {
		if n, _ := strconv.ParseUint(strings.TrimSuffix(name, fileSuffix), 10, 32); n > 0 && c.Path(uint32(n)) == c.Folder+"/"+name {
			numbers = append(numbers, uint32(n))
		}
	}
	slices.Sort(numbers)
	return numbers, err
}

// Unbroken returns how many of these numbers come before the first gap.
func Unbroken(numbers []uint32) uint32 {
	return uint32(sort.Search(len(numbers), func(i int) bool { return numbers[i] != uint32(i+1) }))
}

// ErrMissing says that a chain lacks an increment.
const ErrMissing = Broken("it is missing")

// Blame adds the place of an increment to an error, unless that is nil.
func (c Chain) Blame(number uint32, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", c.Place.URL(c.Path(number)), err)
}

// Read returns one increment.
func (c Chain) Read(ctx context.Context, number uint32) (i Increment, err error) {
	file, err := c.Place.Read(ctx, c.Path(number))
	if err == nil {
		if i, err = Decode(file); err == nil && i.Number != number {
			i, err = Increment{}, Broken("it has another number")
		}
	} else if errors.Is(err, fs.ErrNotExist) {
		err = ErrMissing
	}
	return i, c.Blame(number, err)
}

// End says how far a chain reaches. For an empty chain only Digest is set, to that of the backup.
type End struct {
	Header
	Digest backup.Digest
	Size   int64 // bytes of changes in all increments
}

// Add returns the end after one more increment.
func (e End) Add(i Increment) End { return End{i.Header, i.Digest, e.Size + int64(len(i.Changes))} }

// IsBefore reports whether a state that is dated with this second has no change from a time or
// later. Every state is before the zero time.
func IsBefore(createdAt int64, t time.Time) bool { return t.IsZero() || createdAt < t.Unix() }

// Walk calls visit for the increments of a backup from before a time, in order. It returns how far
// it has come, also with an error. That has backup.ErrDamaged if the chain is broken there.
func (c Chain) Walk(ctx context.Context, of backup.Digest, before time.Time, visit func(Increment) error) (End, error) {
	end := End{Digest: of}
	numbers, err := c.Numbers(ctx)
	for batch := range slices.Chunk(numbers, parallelReads) {
		read, errs := make([]Increment, len(batch)), make([]error, len(batch))
		var reads sync.WaitGroup
		for at := range batch {
			reads.Go(func() { read[at], errs[at] = c.Read(ctx, end.Number+1+uint32(at)) })
		}
		reads.Wait()
		for at, i := range read {
			switch {
			case errs[at] != nil:
				return end, errs[at]
			case i.Previous != end.Digest:
				return end, c.Blame(end.Number+1, Broken("it belongs to another chain"))
			case !IsBefore(i.CreatedAt, before):
				return end, nil
			}
			if err := visit(i); err != nil {
				return end, c.Blame(i.Number, err)
			}
			end = end.Add(i)
		}
	}
	return end, err
}

// Last predicts the end of Walk from a few increments.
func (c Chain) Last(ctx context.Context, of backup.Digest, before time.Time) (last Header, err error) {
	numbers, err := c.Numbers(ctx)
	isBeyond := func(at int) bool {
		i, failed := c.Read(ctx, numbers[at])
		if failed == nil && i.Backup == of && IsBefore(i.CreatedAt, before) {
			last = i.Header
			return false
		}
		if err == nil && !errors.Is(failed, backup.ErrDamaged) {
			err = failed
		}
		return true
	}
	if n := int(Unbroken(numbers)); n > 0 && isBeyond(n-1) {
		_ = sort.Search(n-1, isBeyond) // the last increment that passes is the latest
	}
	return last, err
}

// Highest returns the increment with the highest number, also behind a gap. Its header is zero if
// there is none.
func (c Chain) Highest(ctx context.Context) (Header, error) {
	numbers, err := c.Numbers(ctx)
	if len(numbers) == 0 {
		return Header{}, err
	}
	i, err := c.Read(ctx, numbers[len(numbers)-1])
	return i.Header, err
}

// CopyTo copies the files of a chain into a new folder, as they are.
func (c Chain) CopyTo(ctx context.Context, to Chain) error {
	numbers, err := c.Numbers(ctx)
	for done := 0; done < len(numbers) && err == nil; done += parallelReads {
		var errs [parallelReads]error
		var copies sync.WaitGroup
		for at, n := range numbers[done:min(done+parallelReads, len(numbers))] {
			copies.Go(func() {
				file, err := c.Place.Read(ctx, c.Path(n))
				if errs[at] = c.Blame(n, err); err == nil {
					errs[at] = to.Place.Write(ctx, to.Path(n), file)
				}
			})
		}
		copies.Wait()
		err = cmp.Or(errs[:]...)
	}
	return err
}

// Delete removes the increments, and what a crash has left of one. The last one goes last, since it
// shows whose chain this is.
func (c Chain) Delete(ctx context.Context) error {
	names, err := c.Place.Names(ctx, c.Folder)
	for _, name := range slices.Sorted(slices.Values(names)) {
		if err == nil && strings.Contains(name, fileSuffix) {
			err = c.Place.Delete(ctx, c.Folder+"/"+name)
		}
	}
	if err != nil {
		return fmt.Errorf("deleting %s: %w", c.Place.URL(c.Folder), err)
	}
	return nil
}
