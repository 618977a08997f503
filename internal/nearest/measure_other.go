//go:build !linux

package nearest

import (
	"net"
	"time"
)

func kernelRoundTrip(*net.TCPConn) (time.Duration, bool) { return 0, false }
