package reads

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
)

// TestReadersNeverShareAnEarlierRound: the result of a round that started before the read can be
// too old. At most maxRounds run at the same time, and waiting reads share the next one.
func TestReadersNeverShareAnEarlierRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const waiting = 50
		finish, answers := make(chan struct{}), make(chan uint64, maxRounds+waiting)
		finishAll := sync.OnceFunc(func() { close(finish) })
		defer finishAll()
		var rounds atomic.Uint64
		b := batcher{limit: maxRounds, round: func() (uint64, error) {
			number := rounds.Add(1)
			<-finish
			return number, nil
		}}
		ask := func() {
			number, err := b.join(context.WithoutCancel(t.Context()))
			if err != nil {
				t.Error(err)
			}
			answers <- number
		}
		for number := range uint64(maxRounds) {
			go ask()
			synctest.Wait()
			if rounds.Load() != number+1 {
				t.Fatalf("%d rounds run for %d reads that started one after the other", rounds.Load(), number+1)
			}
		}
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := b.join(canceled); !errors.Is(err, context.Canceled) {
			t.Errorf("a read whose context has ended: %v", err)
		}
		for range waiting {
			go ask()
		}
		synctest.Wait()
		if rounds.Load() != maxRounds {
			t.Fatalf("%d rounds run at the same time, want %d", rounds.Load(), maxRounds)
		}
		finish <- struct{}{}
		if number := <-answers; number > maxRounds {
			t.Errorf("one of the first reads has the result of round %d", number)
		}
		synctest.Wait()
		if rounds.Load() != maxRounds+1 {
			t.Errorf("%d rounds started, want %d: the waiting reads must share one", rounds.Load(), maxRounds+1)
		}
		finishAll()
		shared := 0
		for range maxRounds - 1 + waiting {
			if <-answers == maxRounds+1 {
				shared++
			}
		}
		if shared != waiting {
			t.Errorf("%d reads have the result of the last round, want %d", shared, waiting)
		}
	})
}
