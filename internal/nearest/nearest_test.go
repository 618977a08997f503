package nearest

import (
	"context"
	"errors"
	"net"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The states of a simulated node.
const (
	serving    = iota
	leaderless // it refuses calls at once
	hanging    // it accepts connections, and answers no call
	busy       // it refuses calls at once, and has a leader
	overloaded // it refuses calls after three seconds
	vanished
)

var (
	errNoService = errors.New("no service")
	errBusy      = errors.New("busy")
)

// network has nodes in simulated time.
type network struct {
	*Nodes
	state, calls [5]atomic.Int32
	running      atomic.Int32
}

func simulate(t *testing.T, milliseconds []time.Duration, test func(*testing.T, *network)) {
	synctest.Test(t, func(t *testing.T) {
		w := new(network)
		w.Nodes = New([]string{"0", "1", "2", "3", "4"}[:len(milliseconds)], func(address string) (time.Duration, error) {
			i, _ := strconv.Atoi(address)
			if w.state[i].Load() == vanished {
				<-time.After(measureTimeout)
				return 0, errNoService
			}
			<-time.After(milliseconds[i] * time.Millisecond)
			return milliseconds[i] * time.Millisecond, nil
		})
		defer func() { <-time.After(time.Second) }() // until all measurements have ended
		test(t, w)
	})
}

func (w *network) call(t *testing.T, kind Kind) (_ Answer[bool], took time.Duration) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	answer := w.hedge(ctx, kind)
	require.Zero(t, w.running.Load(), "the caller may free the request now")
	return answer, time.Since(start)
}

func (w *network) hedge(ctx context.Context, kind Kind) Answer[bool] {
	return Hedge(ctx, w.Nodes, w.Order(ctx)[0], kind, Call[bool]{
		Send:         w.send,
		IsFinal:      func(error) bool { return false },
		IsResponse:   func(err error) bool { return errors.Is(err, errBusy) },
		IsLeaderless: func(err error) bool { return errors.Is(err, errNoService) },
	})
}

func (w *network) send(ctx context.Context, i int) (bool, error) {
	w.calls[i].Add(1)
	w.running.Add(1)
	defer w.running.Add(-1)
	switch w.state[i].Load() {
	case serving:
		return true, nil
	case leaderless:
		return false, errNoService
	case overloaded:
		<-time.After(3 * time.Second)
		return false, errBusy
	case busy:
		return false, errBusy
	}
	<-ctx.Done()
	<-time.After(time.Duration(i) * time.Millisecond)
	return false, ctx.Err()
}

func TestNearNodesComeFirst(t *testing.T) {
	simulate(t, []time.Duration{30, 80, 2, 1}, func(t *testing.T, w *network) {
		start := time.Now()
		require.Equal(t, []int{2, 3, 0, 1}, w.Order(t.Context()))
		require.Equal(t, 30*time.Millisecond, time.Since(start))
		require.Equal(t, w.Rank(2, start), w.Rank(3, start))
		require.Less(t, w.Rank(2, start), w.Rank(0, start))
	})
}

func TestEquallyNearNodesKeepTheirOrder(t *testing.T) {
	for _, milliseconds := range [][]time.Duration{{4, 0, 2}, {95, 80, 90}} {
		simulate(t, milliseconds, func(t *testing.T, w *network) {
			require.Equal(t, []int{0, 1, 2}, w.Order(t.Context()))
			w.Failed(0)
			w.Answered(2)
			require.Equal(t, []int{2, 0, 1}, w.Order(t.Context()))
			<-time.After(time.Hour)
			require.Equal(t, []int{2, 0, 1}, w.Order(t.Context()))
		})
	}
}

func TestAClientReturnsToANearNode(t *testing.T) {
	for _, fault := range []int32{hanging, vanished} {
		simulate(t, []time.Duration{1, 1, 80}, func(t *testing.T, w *network) {
			run := func(state int32, seconds int) (last int, waited time.Duration) {
				w.state[0].Store(state)
				w.state[1].Store(state)
				for range seconds {
					answer, took := w.call(t, Quick)
					require.NoError(t, answer.Err)
					require.Less(t, took, 2*time.Second)
					last, waited = answer.Node, waited+took
					<-time.After(time.Second)
				}
				return last, waited
			}
			run(serving, 1)
			last, waited := run(fault, 300)
			require.Equal(t, 2, last)
			require.Less(t, waited, map[int32]time.Duration{hanging: 20 * time.Second, vanished: 2 * time.Second}[fault])
			last, _ = run(serving, 32)
			require.Less(t, last, 2)
		})
	}
}

func TestWhichCallsGoToASecondNode(t *testing.T) {
	for _, c := range []struct {
		kind  Kind
		state int32
		moves bool
	}{{Quick, hanging, true}, {Quick, vanished, true}, {Long, hanging, false}, {Long, vanished, true}, {Once, hanging, false}, {Once, vanished, false}} {
		simulate(t, []time.Duration{1, 80}, func(t *testing.T, w *network) {
			w.call(t, c.kind)
			w.state[0].Store(c.state)
			w.state[1].Store(leaderless)
			time.AfterFunc(2*time.Second, func() { w.state[1].Store(serving) })
			answer, took := w.call(t, c.kind)
			require.Equal(t, c.moves, answer.Value && took < 3*time.Second, "%+v", c)
			require.Equal(t, c.moves, w.calls[1].Load() > 0, "%+v", c)
		})
	}
}

func TestABusyNodeKeepsItsCalls(t *testing.T) {
	simulate(t, []time.Duration{1, 1}, func(t *testing.T, w *network) {
		w.state[0].Store(hanging)
		for n := range 60 {
			time.AfterFunc(time.Duration(n)*patience/2, func() { w.Answered(0) })
		}
		w.call(t, Quick)
		require.Zero(t, w.calls[1].Load())
	})
}

func TestARefusalIsASignOfLife(t *testing.T) {
	for state, moves := range map[int32]bool{busy: false, leaderless: true} {
		simulate(t, []time.Duration{1, 1}, func(t *testing.T, w *network) {
			w.state[0].Store(hanging)
			for n := range 59 {
				defer time.AfterFunc(time.Duration(n+1)*patience/2, func() {
					w.state[0].Store(state)
					w.hedge(t.Context(), Once)
				}).Stop()
			}
			answer, _ := w.call(t, Quick)
			require.Equal(t, moves, answer.Value)
		})
	}
}

func TestANodeThatHasFailedOnceServesTheCall(t *testing.T) {
	simulate(t, []time.Duration{1, 1}, func(t *testing.T, w *network) {
		w.call(t, Quick)
		w.state[0].Store(hanging)
		w.state[1].Store(busy)
		defer time.AfterFunc(2*time.Second, func() { w.state[1].Store(serving) }).Stop()
		answer, took := w.call(t, Quick)
		require.NoError(t, answer.Err)
		require.Less(t, took, 4*time.Second)
	})
}

func TestBusyNodesAreAskedSeldom(t *testing.T) {
	for fault, calls := range map[int32]int32{hanging: 4, vanished: 1} { // in 30 s
		simulate(t, []time.Duration{1, 1, 1}, func(t *testing.T, w *network) {
			w.call(t, Quick)
			w.state[0].Store(fault)
			w.state[1].Store(busy)
			w.state[2].Store(busy)
			_, took := w.call(t, Quick)
			require.Equal(t, []int32{calls, calls}, []int32{w.calls[1].Load(), w.calls[2].Load()})
			require.Equal(t, fault == vanished, took < 2*time.Second, "only an unreachable node is given up")
		})
	}
}

func TestANodeThatRefusesLateGetsItsPause(t *testing.T) {
	simulate(t, []time.Duration{1, 1}, func(t *testing.T, w *network) {
		w.call(t, Quick)
		w.state[0].Store(vanished)
		w.state[1].Store(overloaded)
		w.call(t, Quick)
		require.EqualValues(t, 1, w.calls[1].Load())
	})
}

func TestALongCallRunsAtOneSoundNode(t *testing.T) {
	simulate(t, []time.Duration{1, 1, 1}, func(t *testing.T, w *network) {
		w.call(t, Long)
		<-time.After(time.Second)
		w.state[0].Store(vanished)
		w.state[1].Store(hanging)
		defer time.AfterFunc(10*time.Second, func() { w.state[1].Store(vanished) }).Stop()
		answer, took := w.call(t, Long)
		require.Equal(t, 2, answer.Node)
		require.InDelta(t, 11, took.Seconds(), 1)
	})
}

func TestASilentNodeIsNotUnreachable(t *testing.T) {
	for _, fault := range []int32{hanging, vanished} {
		simulate(t, []time.Duration{1, 1}, func(t *testing.T, w *network) {
			w.call(t, Quick)
			w.state[0].Store(fault)
			w.call(t, Quick)
			require.Equal(t, fault == vanished, w.IsUnreachable(0))
		})
	}
}

func TestConnect(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	roundTrip, err := Connect(l.Addr().String())
	require.NoError(t, err)
	require.Less(t, roundTrip, measureTimeout)
	require.NoError(t, l.Close())
	_, err = Connect(l.Addr().String())
	require.Error(t, err)
}
