package certificate

import (
	"bytes"
	"os"
	"testing"

	"tumbler/tests/fixtures/authority"
)

// FuzzAuthorities checks that ParseAuthorities ignores no part of the data that it accepts: it must
// reject the same data without the end of the last certificate.
func FuzzAuthorities(f *testing.F) {
	var both []byte
	for range 2 {
		one, err := os.ReadFile(authority.New(f).File)
		if err != nil {
			f.Fatal(err)
		}
		both = append(append(both, "an authority\n"...), one...)
	}
	if _, err := ParseAuthorities(both); err != nil {
		f.Error(err)
	}
	f.Add(both)
	f.Fuzz(func(t *testing.T, data []byte) {
		if _, err := ParseAuthorities(data); err != nil {
			return
		}
		if _, err := ParseAuthorities(data[:bytes.LastIndex(data, []byte("-----END "))]); err == nil {
			t.Errorf("ParseAuthorities ignores a part of a certificate: %q", data)
		}
	})
}
