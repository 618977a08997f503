package testcluster

import (
	"fmt"
	"testing"
	"time"

	"tumbler/internal/fair"
	"tumbler/overload"
)

// WaitsForTurn reports whether a call waits while a team has begun as many scans as it may. The
// team is a key ring, or else what fair.Team.Other names. If the call waits, those scans end.
func WaitsForTurn(t testing.TB, limiter *overload.RequestLimiter, keyRing, other string, call func()) (waits bool) {
	t.Helper()
	scans := make([]*overload.Call, 2*max(4, overload.Processors()))
	for i := range scans {
		scans[i], _ = limiter.BeginOn(nil) // only a connection can be refused
		ctx := scans[i].Context(t.Context())
		fair.SetTeam(ctx, fair.Team{KeyRing: keyRing, Other: other})
		if err := scans[i].Admit(ctx, fmt.Sprint("colleague-", i), overload.Cost{Scan: true}); err != nil {
			t.Fatal(err)
		}
		fair.Pause(ctx)
	}
	answered, result := make(chan struct{}), make(chan bool)
	go func() {
		waiting := 0
		for isAnswered := false; waiting == 0 && !isAnswered; waiting, _ = limiter.ScanWaits() {
			select {
			case <-answered:
				isAnswered = true
			case <-time.After(time.Millisecond):
			}
		}
		for _, scan := range scans {
			scan.End()
		}
		result <- waiting > 0
	}()
	defer func() { close(answered); waits = <-result }()
	call()
	return false
}
