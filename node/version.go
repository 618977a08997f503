package node

import "tumbler/cryptounit"

// Version is the release of this program. The value here names the next release. `make build`
// replaces it with the exact version: see scripts/version.sh.
var Version = "0.4.0-dev"

// ErasesKeys reports whether this program erases keys from memory after use. One that a plain
// `go build` or `go install` has made does not.
func ErasesKeys() bool { return cryptounit.ErasesKeys() }

// ErasureAdvice returns a text that says how to get a program that erases keys.
func ErasureAdvice() string {
	return "for real keys, use the program of the package or of `make install`, on Linux with amd64 or arm64"
}
