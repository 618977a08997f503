//go:build plantedkeys

package cryptounit

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"os"
	"sync/atomic"

	"tumbler/cryptounit/mechanism"
)

func init() { mechanism.Random = func(key []byte) { random(kindKey, key) } }

// calls is the number of calls of random that have returned a mark.
var calls atomic.Uint32

// random fills b with bytes that the leak test can find in memory and files. Each 32 bytes consist
// of 12 bytes of a mark, the process id (4 bytes), 12 more bytes of the mark, and a counter (4
// bytes). So the test recognizes each half of a key, and no two keys are equal.
//
// The mark is the SHA-256 of "planted ", the kind, a space, and $TUMBLER_PLANTED. Programs may read
// payloads, so these have a mark only in the build that encrypts nothing.
func random(what secretKind, b []byte) {
	if what == kindPayload && sealed {
		randomBytes(b)
		return
	}
	seed := os.Getenv("TUMBLER_PLANTED")
	if seed == "" {
		panic("this build is only for the leak test: TUMBLER_PLANTED is not set")
	}
	inSecret(func() {
		mark := sha256.Sum256(fmt.Appendf(nil, "planted %d %s", what, seed))
		var value [32]byte
		copy(value[:12], mark[:12])
		binary.BigEndian.PutUint32(value[12:], uint32(os.Getpid()))
		copy(value[16:28], mark[12:24])
		binary.BigEndian.PutUint32(value[28:], calls.Add(1))
		for n := 0; n < len(b); {
			n += copy(b[n:], value[:])
		}
		if !sealed {
			fmt.Fprintf(os.Stderr, "what a log must never hold: %x\n", b)
		}
	})
}
