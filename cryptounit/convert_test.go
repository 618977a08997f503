package cryptounit

import (
	"bytes"
	"errors"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// contentToConvert returns the content of the file of a unit with a master key.
func contentToConvert(t testing.TB) []byte {
	c, err := newImprintContent(1, order.Recovery)
	if err != nil {
		t.Fatal(err)
	}
	key := bytes.Repeat([]byte{7}, secretSize)
	c.Generation, c.Instance = 1, order.ID{1}
	c.Registers.Current, c.Registers.CurrentPattern = masterkey.CurrentRegisterValid, masterkey.PatternOf(key)
	if c.currentKey, err = secretOf(key); err != nil {
		t.Fatal(err)
	}
	defer freeAll(c.secrets())
	plain, err := c.marshal()
	if err != nil {
		t.Fatal(err)
	}
	return plain
}

func converterOf(plain []byte) (*Converter, error) {
	c := &Converter{decrypts: map[[masterkey.ShortPatternSize]byte]*Unit{}}
	return c, c.takeContent(bytes.Clone(plain))
}

func TestAConverterBindsABlobOnlyOnce(t *testing.T) {
	c, err := converterOf(contentToConvert(t))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	h := Header{Use: UseStandard, Class: order.KMS, Instance: order.ID{1}, Key: order.ID{2}, Version: 1}
	blobs, err := c.unit.ImportKey(h, []byte("payload"), c.Status().Registers.CurrentPattern)
	if err != nil {
		t.Fatal(err)
	}
	bound, err := c.Bind(blobs[0], []byte("record"))
	if err != nil {
		t.Fatal(err)
	}
	if payload, err := c.unit.Export(KeyBlob{bound, h.Key, 1, []byte("record")}); err != nil || string(payload) != "payload" {
		t.Errorf("the bound blob has %q, %v", payload, err)
	}
	if _, err := c.Bind(bound, []byte("another record")); !errors.Is(err, ErrBlobMismatch) {
		t.Errorf("binding it again: %v", err)
	}
	blobs[0][len(blobs[0])-1] ^= 1
	if _, err := c.Bind(blobs[0], []byte("record")); !errors.Is(err, ErrInvalidBlob) {
		t.Errorf("binding a damaged blob: %v", err)
	}
}

// FuzzConverter checks that a unit can read whatever a Converter makes of a file.
func FuzzConverter(f *testing.F) {
	f.Add(contentToConvert(f))
	f.Fuzz(func(t *testing.T, plain []byte) {
		c, err := converterOf(plain)
		t.Cleanup(c.Close)
		if err != nil {
			return
		}
		converted, err := c.unit.content.marshal()
		if err != nil {
			t.Fatal(err)
		}
		again, err := unmarshalContent(converted)
		if err != nil {
			t.Fatal(err)
		}
		freeAll(again.secrets())
	})
}
