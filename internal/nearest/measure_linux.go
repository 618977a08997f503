package nearest

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// kernelRoundTrip returns the round trip that the kernel has measured (TCP_INFO, tcp(7)). A clock
// in this process would also count the wait for a processor, and make near nodes look far.
func kernelRoundTrip(conn *net.TCPConn) (roundTrip time.Duration, ok bool) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return 0, false
	}
	err = raw.Control(func(fd uintptr) {
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			roundTrip, ok = time.Duration(info.Rtt)*time.Microsecond, true
		}
	})
	return roundTrip, ok && err == nil
}
