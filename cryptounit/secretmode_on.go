//go:build goexperiment.runtimesecret && !(plantedkeys && unsealed)

package cryptounit

import (
	"runtime"
	runtimesecret "runtime/secret"
)

// canErase is false on the platforms where runtime/secret does nothing.
const canErase = runtime.GOOS == "linux" && (runtime.GOARCH == "amd64" || runtime.GOARCH == "arm64")

// inSecret runs f. Then it erases the registers and the stack that f used. The garbage collector
// erases the heap memory that f used.
func inSecret(f func()) { runtimesecret.Do(f) }
