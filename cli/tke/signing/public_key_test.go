package signing

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"strings"
	"testing"

	"tumbler/cli/workstation"
)

func FuzzPublicKeyLine(f *testing.F) {
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		f.Fatal(err)
	}
	info, err := workstation.NewSigKeyInfo("Zoë O'Neil, a:b", &key.PublicKey)
	if err != nil {
		f.Fatal(err)
	}
	line := formatPublicKey(info.Administrator())
	if read, err := ParsePublicKey(line[:70] + "\r\n " + line[70:]); err != nil || read.String() != info.String() || strings.ContainsAny(line, " ',") {
		f.Fatalf("%s is read as %v: %v", line, read, err)
	}
	for at := strings.LastIndex(line, ":"); at < len(line); at++ {
		if _, err := ParsePublicKey(line[:at] + "A" + line[at+1:]); err == nil && line[at] != 'A' {
			f.Errorf("a wrong character at %d of %s is not noticed", at, line)
		}
	}
	f.Add(line)
	f.Fuzz(func(t *testing.T, line string) {
		if info, err := ParsePublicKey(line); err == nil && formatPublicKey(info.Administrator()) != strings.Join(strings.Fields(line), "") {
			t.Errorf("%q is read as %v", line, info)
		}
	})
}
