package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/internal/retry"
	"tumbler/node/internal/sealing"
)

const (
	// renewInterval is the longest time between two renewals of the token for a transit engine, and
	// renewRetryInterval the longest after a failure.
	renewInterval, renewRetryInterval = time.Hour, time.Minute
)

// sealingToken keeps the token for a transit engine alive, and knows when it ends. Only one
// goroutine at a time may call renewIfDue. The other methods are safe for concurrent use.
type sealingToken struct {
	life atomic.Pointer[sealing.TokenLife]

	file    cluster.FileVersion // of the token that life describes
	next    time.Time           // of the next renewal
	failing bool
}

// keepAlive renews the token of c until ctx ends.
func (s *sealingToken) keepAlive(ctx context.Context, c Config, log hclog.Logger) {
	for {
		s.renewIfDue(c, time.Now(), log)
		if !retry.Sleep(ctx, startCheckInterval) {
			return
		}
	}
}

// renewIfDue renews the token after a third of its lease, and at once if its file has changed.
func (s *sealingToken) renewIfDue(c Config, now time.Time, log hclog.Logger) {
	if file := cluster.FileVersionOf(c.Sealing.Transit.TokenFile); file != s.file {
		s.file = file
		s.life.Store(nil)
	} else if now.Before(s.next) {
		return
	}
	life, err := c.transitEngine(nil).RenewToken(now)
	pause := renewInterval
	if err != nil {
		pause = renewRetryInterval
		if !s.failing {
			log.Warn("cannot renew the token for the transit engine: check that the engine runs, and that the token may "+
				"read auth/token/lookup-self and update auth/token/renew-self", "error", err)
		}
	}
	if s.failing = err != nil; err == nil || life.Lease > 0 { // otherwise the last answer still holds
		s.life.Store(&life)
	} else if last := s.known(); life.Problem != "" && last.Problem == "" {
		last.Problem = life.Problem
		s.life.Store(&last)
	}
	if lease := s.known().Lease; lease > 0 {
		pause = min(pause, lease/3)
	}
	s.next = now.Add(pause)
	if err == nil && life.IsDue(now) {
		log.Warn("the token for the transit engine ends soon, and then the node cannot start: put a new one into sealing.transit.token_file",
			"end", life.End.UTC().Format(time.RFC3339))
	}
}

func (s *sealingToken) known() sealing.TokenLife {
	if life := s.life.Load(); life != nil {
		return *life
	}
	return sealing.TokenLife{}
}

// dueEnd returns when the token ends if somebody should replace it now, and otherwise the zero
// time.
func (s *sealingToken) dueEnd(now time.Time) time.Time {
	if life := s.known(); life.IsDue(now) {
		return life.End.UTC().Truncate(time.Second)
	}
	return time.Time{}
}
