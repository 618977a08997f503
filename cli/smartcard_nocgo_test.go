//go:build !cgo

package cli

import (
	"testing"
)

func TestCardErrorWithoutCgo(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.mustFail("make cards", "", "tke", "sigkey-add", "--name", "Alice", "--card", "pkcs11:token=alice?module-path=/usr/lib/x.so")
}

func readersForCards(t *testing.T) []fileReader {
	t.Skip("smart cards need cgo")
	return nil
}
