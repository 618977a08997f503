package admin

import (
	"bytes"
	"context"
	"runtime/pprof"
	"time"

	"tumbler/api/client"
)

// profile samples which functions this process runs. Such a profile has addresses of code, and no
// data. Serve no other kind: dumps of goroutines show arguments, and dumps of the heap show keys.
func (s *Server) profile(ctx context.Context, r request) (client.Profile, error) {
	seconds, err := queryNumber(r, "seconds", client.DefaultProfileSeconds)
	if err != nil {
		return client.Profile{}, err
	}
	if seconds < 1 || seconds > client.MaxProfileSeconds {
		return client.Profile{}, invalid("seconds is %d: want 1 to %d", seconds, client.MaxProfileSeconds)
	}
	var data bytes.Buffer
	if pprof.StartCPUProfile(&data) != nil {
		return client.Profile{}, &client.Error{Code: client.CodeConflict,
			Message: "this node is already taking a profile", Hint: "try again when that one has ended"}
	}
	select {
	case <-ctx.Done():
		err = ctx.Err()
	case <-s.stopping.Done():
		err = &client.Error{Code: client.CodeConflict, Message: "this node is stopping", Hint: "take the profile when it runs again"}
	case <-time.After(time.Duration(seconds) * time.Second):
	}
	pprof.StopCPUProfile()
	return client.Profile{Node: s.backend.Node.Status().Number, Seconds: int(seconds), Data: data.Bytes()}, err
}
