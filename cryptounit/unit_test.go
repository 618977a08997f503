package cryptounit

import (
	"bytes"
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

// keyedSealer encrypts with the first of its keys, and decrypts with any of them. A key is one
// byte, which is combined with each byte of the text by XOR.
type keyedSealer struct{ keys []byte }

func (s *keyedSealer) Seal(b []byte) ([]byte, error) {
	out := append([]byte{s.keys[0]}, b...)
	for i := range b {
		out[i+1] ^= s.keys[0]
	}
	return out, nil
}

func (s *keyedSealer) Open(b []byte) ([]byte, error) {
	if len(b) == 0 || !bytes.Contains(s.keys, b[:1]) {
		return nil, errors.New("sealed with another key")
	}
	out := bytes.Clone(b[1:])
	for i := range out {
		out[i] ^= b[0]
	}
	return out, nil
}

func TestReseal(t *testing.T) {
	sealer := &keyedSealer{keys: []byte{1}}
	config := Config{Dir: t.TempDir(), Number: 1, Role: 1, Sealer: sealer}
	u, err := Open(config)
	if err != nil {
		t.Fatal(err)
	}
	before, file := u.Status(), mustReadFile(t, u.file.path)

	// The sealer cannot open the present file.
	sealer.keys = []byte{2}
	if err := u.Reseal(); !errors.Is(err, ErrStateFile) {
		t.Errorf("Reseal without the old sealing key: got error %v, want ErrStateFile", err)
	}
	if !bytes.Equal(file, mustReadFile(t, u.file.path)) || u.Status().Generation != before.Generation {
		t.Error("a failed Reseal changed the file or the generation")
	}

	sealer.keys = []byte{2, 1}
	if err := u.Reseal(); err != nil {
		t.Fatal(err)
	}
	if err := u.Close(); err != nil {
		t.Fatal(err)
	}
	if err := u.Reseal(); !errors.Is(err, ErrClosed) {
		t.Errorf("Reseal after Close: got error %v, want ErrClosed", err)
	}
	sealer.keys = []byte{1}
	if _, err := Open(config); !errors.Is(err, ErrStateFile) {
		t.Errorf("Open with only the old sealing key: got error %v, want ErrStateFile", err)
	}
	sealer.keys = []byte{2}
	again, err := Open(config)
	if err != nil {
		t.Fatal(err)
	}
	if s := again.Status(); s.Identity != before.Identity || s.Generation != before.Generation+1 {
		t.Errorf("Reseal changed the unit from %+v to %+v", before, s)
	}
	if err := again.Close(); err != nil {
		t.Error(err)
	}
}

// TestAuditHeadIsStored checks that the audit head survives a restart, does not change the
// generation, and is erased by Zeroize.
func TestAuditHeadIsStored(t *testing.T) {
	config := Config{Dir: t.TempDir(), Number: 1, Role: 1, Sealer: &keyedSealer{keys: []byte{1}}}
	u, err := Open(config)
	if err != nil {
		t.Fatal(err)
	}
	generation, head := u.Status().Generation, order.AuditHead{File: 2, Line: 3, Hash: order.Digest{4}}
	if err := u.KeepAuditHead(head); err != nil || u.Status().Generation != generation {
		t.Errorf("KeepAuditHead returns %v, and the generation was %d and is %d", err, generation, u.Status().Generation)
	}
	if err := u.Close(); err != nil {
		t.Fatal(err)
	}
	if u, err = Open(config); err != nil {
		t.Fatal(err)
	}
	if u.AuditHead() != head {
		t.Errorf("after a restart the audit head is %+v, want %+v", u.AuditHead(), head)
	}
	if err := u.Zeroize(nil); err != nil || u.AuditHead() != (order.AuditHead{}) {
		t.Errorf("Zeroize returns %v, and the audit head is %+v, want zero", err, u.AuditHead())
	}
	if err := u.Close(); err != nil {
		t.Error(err)
	}
}
