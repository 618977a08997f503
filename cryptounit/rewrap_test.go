package cryptounit

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// newCommittedRotation returns a rotation in which every unit has committed the new master key, and
// blobs under the current one.
func newCommittedRotation(t testing.TB, keys int) (*orderRun, [][]byte) {
	t.Helper()
	c := newInitializedInstance(t, 3, 1)
	blobs := make([][]byte, keys)
	for i := range blobs {
		blobs[i] = c.generateBlob(1, c.keyHeader(i, UseRoot, order.KMS))
	}
	return c.rotateUntilCommitted(), blobs
}

func TestRewrapChangesThePatternAndNothingElse(t *testing.T) {
	s, blobs := newCommittedRotation(t, 20)
	next := s.rewrapPartition(1, 0, 1, blobs)
	for i := range next {
		was, err := ParseHeader(blobs[i])
		if err != nil {
			t.Fatal(err)
		}
		is, err := ParseHeader(next[i])
		if err != nil {
			t.Fatal(err)
		}
		if is.Pattern != s.unit(1).Status().Registers.NewPattern.Short() {
			t.Errorf("rewrapped blob %d names master key %x", i, is.Pattern)
		}
		is.Pattern = was.Pattern
		if fmt.Sprint(is) != fmt.Sprint(was) || len(next[i]) != len(blobs[i]) {
			t.Errorf("blob %d: rewrapping changed the header from %+v to %+v, or the length", i, was, is)
		}
		n, _ := headerLength(next[i])
		first, _ := headerLength(next[0])
		if !bytes.Equal(next[i][n:n+xaesHalfNonce], next[0][first:first+xaesHalfNonce]) {
			t.Errorf("blob %d has another derived key than the first one", i)
		}
	}
}

func TestRewrapBeforeCommitIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	s := c.startOrder(order.Rotate, nil).accept().generate().load()
	c.expectRejected(1, masterkey.ErrUncommitted, func(u *Unit) error { return u.BeginPartition(s.digest(), 0, 1) })
	c.expectRejected(1, masterkey.ErrUncommitted, func(u *Unit) error { _, err := u.Rewrap(s.digest(), 0, 1, [][]byte{blob}); return err })
	c.expectRejected(1, masterkey.ErrUncommitted, func(u *Unit) error { _, err := u.NewVerifier(s.digest(), 1, 0, 1); return err })
}

func TestRewrapNeedsBeginPartition(t *testing.T) {
	s, blobs := newCommittedRotation(t, 1)
	s.rewrapPartition(1, 0, 1, blobs)
	for _, other := range [][2]uint32{{1, 1}, {0, 2}} {
		s.expectRejected(1, ErrPartitionNotAllowed, func(u *Unit) error { _, err := u.Rewrap(s.digest(), other[0], other[1], blobs); return err })
	}
	s.expectRejected(1, ErrPartitionNotAllowed, func(u *Unit) error { return u.BeginPartition(s.digest(), order.MaxPartitions, 1) })
}

func TestRewrapReportsBlobsThatCannotBeDecrypted(t *testing.T) {
	s, blobs := newCommittedRotation(t, 5)
	next := s.rewrapPartition(1, 0, 1, blobs[:1])
	bad := [][]byte{blobs[0], invertBits(blobs[1]), blobs[2], nil, next[0]}
	damaged := bytes.Clone(blobs[3])
	damaged[len(damaged)-1] ^= 1
	bad = append(bad, damaged)
	result, err := s.unit(1).Rewrap(s.digest(), 0, 1, bad)
	if err != nil || fmt.Sprint(result.Failed) != "[1 3 4 5]" || result.Blobs[0] == nil || result.Blobs[2] == nil || result.Blobs[5] != nil {
		t.Errorf("the blobs %v failed, want 1, 3, 4 and 5 (%v)", result.Failed, err)
	}
	if want := (order.Counts{}).Add(order.KMS, 2); result.Counts != want {
		t.Errorf("the result counts %v blobs, want %v", result.Counts, want)
	}
}

func TestOwnerCannotVerifyItsPartition(t *testing.T) {
	s, blobs := newCommittedRotation(t, 3)
	next := s.rewrapPartition(1, 0, 1, blobs)
	for range 2 {
		s.expectRejected(1, ErrPartitionNotAllowed, func(u *Unit) error { _, err := s.verifyPartition(u, 3, 0, 1, blobs, next); return err })
		s.crash(1)
	}
	// Unit 1 may verify another pass, in which another unit rewrapped the partition.
	if _, err := s.verifyPartition(s.unit(1), 3, 0, 2, blobs, next); err != nil {
		t.Error(err)
	}
	// A unit that begins to rewrap the partition can no longer verify it.
	v, err := s.unit(2).NewVerifier(s.digest(), 3, 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.unit(2).BeginPartition(s.digest(), 0, 1); err != nil {
		t.Fatal(err)
	}
	if _, err := v.Finish(); !errors.Is(err, ErrPartitionNotAllowed) {
		t.Errorf("Finish returns error %v, want ErrPartitionNotAllowed", err)
	}
	s.expectRejected(3, ErrPartitionNotAllowed, func(u *Unit) error { _, err := u.NewVerifier(s.digest(), 3, 1, 1); return err })
}

func TestVerifierRejectsDifferentBlobs(t *testing.T) {
	s, blobs := newCommittedRotation(t, 2)
	next := s.rewrapPartition(1, 0, 1, blobs)
	a, b := s.currentPattern(1), s.unit(1).Status().Registers.NewPattern
	other, err := s.unit(1).GenerateKey(s.keyHeader(0, UseRoot, order.KMS), 32, a, b)
	if err != nil {
		t.Fatal(err)
	}
	damaged := bytes.Clone(next[0])
	damaged[len(damaged)-1] ^= 1
	renamed, err := s.unit(1).Rewrap(s.digest(), 0, 1, [][]byte{s.generateBlob(1, s.keyHeader(0, UseStandard, order.KMS))})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		current, next []byte
		want          error
	}{
		"another key in the blob":  {blobs[0], other[1], ErrContentMismatch},
		"the blob of another key":  {blobs[0], next[1], ErrContentMismatch},
		"another header":           {blobs[0], renamed.Blobs[0], ErrContentMismatch},
		"damaged":                  {blobs[0], damaged, ErrInvalidBlob},
		"no blob":                  {blobs[0], nil, ErrInvalidBlob},
		"twice the current blob":   {blobs[0], blobs[0], ErrInvalidBlob},
		"twice the rewrapped blob": {next[0], next[0], ErrInvalidBlob},
	} {
		v, err := s.unit(2).NewVerifier(s.digest(), 2, 0, 1)
		if err != nil {
			t.Fatal(err)
		}
		if err := v.Add(c.current, c.next); !errors.Is(err, c.want) {
			t.Errorf("%s: got error %v, want %v", name, err, c.want)
		}
		if err := v.Add(blobs[1], next[1]); !errors.Is(err, c.want) {
			t.Errorf("%s, and then a valid blob: got error %v", name, err)
		}
		if _, err := v.Finish(); !errors.Is(err, c.want) {
			t.Errorf("%s: Finish returns error %v", name, err)
		}
	}
}

func TestCannotDecryptRejectsGoodBlob(t *testing.T) {
	s, blobs := newCommittedRotation(t, 1)
	s.expectRejected(2, ErrCanDecrypt, func(u *Unit) error { _, err := u.CannotDecrypt(s.digest(), 1, blobs[0]); return err })
	for _, bad := range [][]byte{invertBits(blobs[0]), nil, blobs[0][:90]} {
		statement := s.takeStep(2, func(u *Unit) (order.SignedStatement, error) { return u.CannotDecrypt(s.digest(), 1, bad) })
		if statement.Kind != order.CannotDecrypt || statement.Blob.Number != 1 {
			t.Errorf("the statement does not say that the unit cannot decrypt blob 1: %+v", statement)
		}
	}
}

// TestWrapDuringRewrapAndActivation wraps and rewraps while the unit activates the new master key.
// It is for the race detector.
func TestWrapDuringRewrapAndActivation(t *testing.T) {
	s, blobs := newCommittedRotation(t, 64)
	u := s.unit(1)
	next := s.rewrapPartition(1, 0, 1, blobs)
	s.evidence.LastBlob, s.evidence.KeyCounts = 64, order.Counts{}.Add(order.KMS, 64)
	s.takeStep(2, func(u *Unit) (order.SignedStatement, error) { return s.verifyPartition(u, 64, 0, 1, blobs, next) })
	stop := make(chan struct{})
	var running sync.WaitGroup
	for range 2 {
		running.Go(func() {
			for done := false; !done; {
				select {
				case <-stop:
					done = true
				default:
				}
				if _, err := u.Rewrap(s.digest(), 0, 1, blobs); err != nil && !errors.Is(err, ErrOrderNotOpen) {
					t.Errorf("Rewrap: %v", err)
				}
				current := blobs[0]
				if _, _, err := u.Wrap(keyBlobFromHeader(current), []byte("x"), nil); errors.Is(err, ErrPatternUnknown) {
					current = next[0] // the blob that the caller would now read
					_, _, err = u.Wrap(keyBlobFromHeader(current), []byte("x"), nil)
					if err != nil {
						t.Errorf("Wrap with the rewrapped blob: %v", err)
					}
				}
			}
		})
	}
	s.activate()
	close(stop)
	running.Wait()
}

// BenchmarkRewrap measures how long it takes to rewrap a key: first with blobs that programs
// created one by one, and then with blobs that a rotation rewrapped in batches, which share a
// derived key.
func BenchmarkRewrap(b *testing.B) {
	s, blobs := newCommittedRotation(b, 4096)
	next := s.rewrapAll(blobs, order.Counts{}.Add(order.KMS, 4096))
	run := func(b *testing.B, s *orderRun, blobs [][]byte) {
		b.ReportAllocs()
		n := 0
		for b.Loop() {
			if _, err := s.unit(1).Rewrap(s.digest(), 0, 1, blobs); err != nil {
				b.Fatal(err)
			}
			n += len(blobs)
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n), "ns/key")
	}
	b.Run("created", func(b *testing.B) { run(b, s, blobs) })
	s.activate()
	again := s.rotateUntilCommitted()
	again.rewrapPartition(1, 0, 1, next)
	b.Run("rewrapped", func(b *testing.B) { run(b, again, next) })
}

func BenchmarkVerify(b *testing.B) {
	s, blobs := newCommittedRotation(b, 4096)
	next := s.rewrapPartition(1, 0, 1, blobs)
	b.ReportAllocs()
	n := 0
	for b.Loop() {
		v, err := s.unit(2).NewVerifier(s.digest(), 4096, 0, 1)
		if err != nil {
			b.Fatal(err)
		}
		for i := range blobs {
			if err := v.Add(blobs[i], next[i]); err != nil {
				b.Fatal(err)
			}
		}
		n += len(blobs)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n), "ns/key")
}

func BenchmarkWrap(b *testing.B) {
	c := newInitializedInstance(b, 1, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	b.ReportAllocs()
	for b.Loop() {
		if _, _, err := c.unit(1).Wrap(keyBlobFromHeader(blob), make([]byte, 32), nil); err != nil {
			b.Fatal(err)
		}
	}
}
