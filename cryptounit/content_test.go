package cryptounit

import (
	"bytes"
	"encoding/binary"
	"strings"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// TestInconsistentContentIsRejected changes one field of a valid content. The result can neither be
// written nor read.
func TestInconsistentContentIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.rotateUntilCommitted().activate()
	s := c.startOrder(order.Rotate, nil).accept().generate()
	u, other := c.unit(1).content, masterkey.PatternOf([]byte("another"))
	for name, change := range map[string]func(*content){
		"no generation":                         func(c *content) { c.Generation = 0 },
		"a generation out of range":             func(c *content) { c.Generation = 1 << 63 },
		"no number":                             func(c *content) { c.Number = 0 },
		"an unknown role":                       func(c *content) { c.Role = 9 },
		"no identity":                           func(c *content) { c.identitySeed = nil },
		"a register with another pattern":       func(c *content) { c.Registers.CurrentPattern = other },
		"a register without its key":            func(c *content) { c.currentKey = nil },
		"a new key without an order":            func(c *content) { c.newKey = c.identitySeed },
		"no importer key":                       func(c *content) { c.importerSecret = nil },
		"only the secret of an importer key":    func(c *content) { c.OpenOrder.ImporterKey = nil },
		"an importer key for a cancelled order": func(c *content) { c.OpenOrder.Cleared = true },
		"a key part without a number":           func(c *content) { c.keyParts = []*secret{c.identitySeed} },
		"a number without a key part":           func(c *content) { c.OpenOrder.PartNumbers = []uint32{1} },
		"a key part that is nil":                func(c *content) { c.OpenOrder.PartNumbers, c.keyParts = []uint32{1}, []*secret{nil} },
		"a custodian without a key part":        func(c *content) { c.OpenOrder.PartSources = []order.SKI{{1}} },
		"no order":                              func(c *content) { c.OpenOrder = nil },
		"an order with another digest":          func(c *content) { c.OpenOrder.Digest[3] ^= 1 },
		"an order that cannot be decoded":       func(c *content) { c.OpenOrder.Order = c.OpenOrder.Order[:40] },
		"no administrators":                     func(c *content) { c.Administrators = nil },
		"a retired key in an operational unit": func(c *content) {
			c.Retired, c.retiredKeys = []retiredKeyInfo{{Pattern: c.Registers.CurrentPattern}}, []*secret{c.currentKey}
		},
		"a retired key without a pattern": func(c *content) { c.retiredKeys = []*secret{c.currentKey} },
	} {
		t.Run(name, func(t *testing.T) {
			bad := u.clone()
			change(bad)
			if err := bad.check(); err == nil {
				t.Fatal("check returns no error")
			}
			file := stateFile{sealer: c.sealer} // without a directory, so a write would panic
			if err := file.write(bad); err == nil {
				t.Error("write returns no error")
			}
			plain, err := bad.marshal()
			if err != nil {
				t.Fatal(err)
			}
			if read, err := unmarshalContent(plain); err == nil {
				t.Error("unmarshalContent returns no error")
				freeAll(read.secrets())
			}
		})
	}
	if recovery := c.unit(2).content.clone(); recovery.check() != nil || len(recovery.Retired) != 1 {
		t.Fatal("the recovery unit does not have a valid content with one retired key")
	} else if recovery.Retired[0].Pattern = other; recovery.check() == nil {
		t.Error("check accepts a retired key with another pattern")
	}
	s.load().commit().activate() // the changes above had no effect on the units
}

// TestContentEncodingIsCanonical checks that unmarshalContent accepts only the bytes that marshal
// returns.
func TestContentEncodingIsCanonical(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	plain, err := c.unit(1).content.marshal()
	if err != nil {
		t.Fatal(err)
	}
	n := binary.BigEndian.Uint32(plain)
	publicJSON, secrets := string(plain[4:4+n]), plain[4+n:]
	for name, change := range map[string]func() ([]byte, []byte){
		"an unknown field":         func() ([]byte, []byte) { return []byte(strings.Replace(publicJSON, "{", `{"More":1,`, 1)), secrets },
		"a field twice":            func() ([]byte, []byte) { return []byte(strings.Replace(publicJSON, "{", `{"Number":7,`, 1)), secrets },
		"a missing field":          func() ([]byte, []byte) { return []byte(strings.Replace(publicJSON, `"Number":1,`, "", 1)), secrets },
		"a name in lower case":     func() ([]byte, []byte) { return []byte(strings.Replace(publicJSON, "Number", "number", 1)), secrets },
		"a space after the JSON":   func() ([]byte, []byte) { return []byte(publicJSON + " "), secrets },
		"no JSON":                  func() ([]byte, []byte) { return nil, secrets },
		"one more secret":          func() ([]byte, []byte) { return []byte(publicJSON), append(bytes.Clone(secrets), secrets[:33]...) },
		"a missing secret":         func() ([]byte, []byte) { return []byte(publicJSON), secrets[:3*33] },
		"no secrets":               func() ([]byte, []byte) { return []byte(publicJSON), nil },
		"half a secret":            func() ([]byte, []byte) { return []byte(publicJSON), secrets[:len(secrets)-1] },
		"a secret with the mark 2": func() ([]byte, []byte) { return []byte(publicJSON), append([]byte{2}, secrets[1:]...) },
		"a secret with the mark 0": func() ([]byte, []byte) { return []byte(publicJSON), append([]byte{0}, secrets[1:]...) },
	} {
		t.Run(name, func(t *testing.T) {
			w, s := change()
			b := append(binary.BigEndian.AppendUint32(nil, uint32(len(w))), w...)
			if read, err := unmarshalContent(append(b, s...)); err == nil {
				freeAll(read.secrets())
				t.Errorf("unmarshalContent accepts the content with the JSON %q", w)
			}
		})
	}
	if _, err := unmarshalContent(binary.BigEndian.AppendUint32(nil, 1<<31)); err == nil {
		t.Error("unmarshalContent accepts a length that is larger than the file")
	}
	read, err := unmarshalContent(bytes.Clone(plain))
	if err != nil {
		t.Fatal(err)
	}
	freeAll(read.secrets())
}

func TestAFileTooLargeToReadIsNotWritten(t *testing.T) {
	file := stateFile{sealer: &testSealer{}}
	if _, err := file.seal(make([]byte, maxStateFileSize)); err == nil {
		t.Error("seal accepts a content that is too large")
	}
	if _, err := file.seal(make([]byte, maxStateFileSize-200)); err != nil {
		t.Error(err)
	}
}
