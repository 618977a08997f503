// Command backend is the Go half of the PKCS #11 module, a shared library that pkcs11/front
// contains and loads. It converts between the C types of PKCS #11 and package module. Each function
// goName is C_Name of the standard.
//
// Its conversions panic with a cryptoki.Code if an argument is malformed. The function run returns
// that code, so the application never sees a panic.
package main

/*
#include <stdlib.h>
#include "../front/cryptoki.h"
*/
import "C"

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"runtime/coverage"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"
	"unsafe"

	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

func main() {}

func init() { debug.SetGCPercent(400) } // the heap is small, and each call leaves garbage

// makeRoomForThreads lets a thread of the application run Go code for each session. Otherwise
// threads that wait for the cluster keep others from starting their calls, until the runtime
// notices.
func makeRoomForThreads(sessions int) {
	const spare, most = 2, 128
	if now := runtime.GOMAXPROCS(0); now < min(sessions+spare, most) {
		runtime.GOMAXPROCS(min(2*now+spare, most))
	}
}

// defaultPath is where the configuration is, unless $TUMBLER_PKCS11_CONFIG names another file.
const defaultPath = "/etc/tumbler-pkcs11.yaml"

// initialized is the module from C_Initialize to C_Finalize.
type initialized struct {
	*module.Module
	log      string       // see client.Config.Log
	lastLine atomic.Int64 // Unix time of the last line about a problem
}

var current atomic.Pointer[initialized]

// hasReadFiles is set once this process has read the configuration itself. It is false in a child,
// which loads a backend of its own. The front's lock guards it.
var hasReadFiles bool

// goInitialize reads the configuration, and keeps it in *kept for children of this process. A child
// that cannot read the files uses what *kept has.
//
//export goInitialize
func goInitialize(path *C.char, kept **C.char) C.CK_ULONG {
	config, err := client.ReadConfig(cmp.Or(C.GoString(path), defaultPath))
	hasReadFiles = hasReadFiles || err == nil
	if *kept != nil && !hasReadFiles && (errors.Is(err, fs.ErrPermission) || errors.Is(err, fs.ErrNotExist)) {
		config, err = client.ParseConfig([]byte(C.GoString(*kept)))
	}
	var text []byte
	var m *module.Module
	if err == nil {
		text, err = config.Encode()
	}
	if err == nil {
		m, err = module.New(config, func(problem string) {
			if config.Log != client.LogOff {
				fmt.Fprintln(os.Stderr, "tumbler-pkcs11:", problem)
			}
		})
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "tumbler-pkcs11: %v. $TUMBLER_PKCS11_CONFIG names the configuration, and `tumbler pkcs11 config` writes one\n", err)
		return C.CK_ULONG(ck.CKR_FUNCTION_FAILED)
	}
	C.free(unsafe.Pointer(*kept))
	*kept = C.CString(string(text))
	current.Store(&initialized{Module: m, log: config.Log})
	return C.CK_ULONG(ck.CKR_OK)
}

//export goFinalize
func goFinalize() C.CK_ULONG {
	current.Swap(nil).Close()
	writeCoverage()
	return C.CK_ULONG(ck.CKR_OK)
}

// writeCoverage does what a Go program does when it exits, and a library never does. It writes
// nothing unless the module was built with -cover -covermode=atomic.
func writeCoverage() {
	if dir := os.Getenv("GOCOVERDIR"); dir != "" {
		_ = coverage.WriteCountersDir(dir) // fails in every other build
	}
}

// run returns the code of what f returns, or panics with.
func run(f func(*module.Module) error) (code C.CK_ULONG) {
	m := current.Load()
	if m == nil {
		return C.CK_ULONG(ck.CKR_CRYPTOKI_NOT_INITIALIZED)
	}
	defer func() {
		if cause := recover(); cause != nil {
			err, ok := cause.(ck.Code)
			if code = C.CK_ULONG(err); !ok {
				code = m.explain(fmt.Errorf("panic: %v\n%s", cause, debug.Stack()))
			}
		}
	}()
	return m.explain(f(m.Module))
}

func inSession(handle C.CK_ULONG, f func(*module.Session) error) C.CK_ULONG {
	return run(func(m *module.Module) error { return m.InSession(uint64(handle), f) })
}

// problems are the codes of the standard that the application has not caused. Those of IBM are
// problems too.
var problems = []ck.Code{ck.CKR_GENERAL_ERROR, ck.CKR_DEVICE_ERROR, ck.CKR_FUNCTION_REJECTED, ck.CKR_PIN_LOCKED}

// explain returns the code of an error. An application shows at most that code, so explain writes
// the rest to standard error: for problems once a second.
func (m *initialized) explain(err error) C.CK_ULONG {
	code := ck.CodeOf(err)
	if err == nil || m.log == client.LogOff {
		return C.CK_ULONG(code)
	}
	isProblem, now := slices.Contains(problems, code) || code >= ck.CKR_IBM_WKID_MISMATCH, time.Now().Unix()
	if m.log == client.LogAll || isProblem && m.lastLine.Swap(now) != now {
		fmt.Fprintf(os.Stderr, "tumbler-pkcs11: %v\n", err)
	}
	return C.CK_ULONG(code)
}
