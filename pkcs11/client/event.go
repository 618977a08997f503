package client

import (
	"math"
	"sync/atomic"
	"syscall"
	"unsafe"
)

// event lets threads wait until something has happened. A channel would do the same, but the
// threads are those of a C application, and Go wakes each of them through a thread of its own. That
// costs more than a signature. One futex(2) wakes all of them directly.
type event struct{ isSet atomic.Uint32 }

const (
	futexWait = 128 // FUTEX_WAIT_PRIVATE
	futexWake = 129 // FUTEX_WAKE_PRIVATE
)

func (e *event) wait() {
	for e.isSet.Load() == 0 { // the call also returns for a signal, and if the event is set already
		_, _, _ = syscall.Syscall6(syscall.SYS_FUTEX, uintptr(unsafe.Pointer(&e.isSet)), futexWait, 0, 0, 0, 0)
	}
}

func (e *event) set() {
	e.isSet.Store(1)
	_, _, _ = syscall.Syscall(syscall.SYS_FUTEX, uintptr(unsafe.Pointer(&e.isSet)), futexWake, math.MaxInt32) // it cannot fail
}
