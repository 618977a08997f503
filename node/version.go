package node

import (
	"crypto/fips140"

	"tumbler/api/client"
	"tumbler/cryptounit"
)

// Version is the release of this program. The value here names the next release. `make build`
// replaces it with the exact version: see scripts/version.sh.
var Version = "0.9.0-dev"

// ErasesKeys reports whether this program erases keys from memory after use. One that a plain
// `go build` or `go install` has made does not.
func ErasesKeys() bool { return cryptounit.ErasesKeys() }

// ErasureAdvice returns a text that says how to get a program that erases keys.
func ErasureAdvice() string {
	return "for real keys, use the program of the package or of `make install`, on Linux with amd64 or arm64"
}

// validatedModule is the version of the Go Cryptographic Module that has certificate 5247.
const validatedModule = "v1.0.0"

// FIPS returns the cryptographic module of this process, and its mode.
func FIPS() client.FIPS {
	f := client.FIPS{Mode: "off", Validated: fips140.Enabled() && fips140.Version() == validatedModule}
	switch {
	case fips140.Enforced():
		f.Mode = "strict"
	case fips140.Enabled():
		f.Mode = "on"
	}
	if version := fips140.Version(); version != "latest" {
		f.Module = version
	}
	return f
}
