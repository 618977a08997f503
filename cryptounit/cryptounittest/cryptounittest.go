// Package cryptounittest has what tests of crypto units share: administrators who sign, and a
// sealer and a directory in memory. Its functions panic if something fails that cannot fail, such
// as the encoding of a valid order.
package cryptounittest

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"io/fs"
	"maps"
	"sync"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/order"
)

// PlainSealer is a cryptounit.Sealer that returns everything unencrypted.
type PlainSealer struct{}

func (PlainSealer) Seal(b []byte) ([]byte, error) { return bytes.Clone(b), nil }

func (PlainSealer) Open(b []byte) ([]byte, error) { return bytes.Clone(b), nil }

// Dir is a cryptounit.DirFS in memory. It has the content of each file by name.
type Dir map[string][]byte

func (d Dir) Read(name string, most int) ([]byte, error) {
	content, ok := d[name]
	if !ok {
		return nil, fs.ErrNotExist
	}
	return bytes.Clone(content[:min(len(content), most)]), nil
}

func (d Dir) Write(name string, content []byte) error {
	d[name] = bytes.Clone(content)
	return nil
}

func (d Dir) Rename(from, to string) error {
	d[to] = d[from]
	delete(d, from)
	return nil
}

func (d Dir) SyncNames() error { return nil }

// Clone returns a directory with the same files.
func (d Dir) Clone() Dir { return maps.Clone(d) }

// Administrators is a list of administrators with their signature keys. As many of them sign as the
// signature threshold asks for, from the first one on.
type Administrators struct {
	order.Administrators
	Keys []order.KeySigner
}

// NewAdministrators returns the owners of these signature keys as administrators. Both thresholds
// are threshold.
func NewAdministrators(threshold int, keys ...order.KeySigner) *Administrators {
	a := &Administrators{Keys: keys}
	a.SignatureThreshold, a.RevocationThreshold = uint32(threshold), uint32(threshold)
	for i, key := range a.Keys {
		a.List = append(a.List, order.Administrator{Name: fmt.Sprintf("administrator %d", i+1), Key: must(x509.MarshalPKIXPublicKey(key.Public()))})
	}
	return a
}

var (
	keysMu sync.Mutex
	keys   []order.KeySigner
)

// Keys returns the first n signature keys of this process. Tests share the keys, since making a key
// takes long.
func Keys(n int) []order.KeySigner {
	keysMu.Lock()
	defer keysMu.Unlock()
	for len(keys) < n {
		keys = append(keys, NewKey())
	}
	return keys[:n:n]
}

func NewKey() order.KeySigner {
	return order.KeySigner{Key: must(ecdsa.GenerateKey(elliptic.P521(), rand.Reader))}
}

// signers returns the keys of a quorum.
func (a *Administrators) signers() []order.KeySigner { return a.Keys[:a.SignatureThreshold] }

// SignOrder returns the order with the signatures of a quorum.
func (a *Administrators) SignOrder(o *order.Order) order.SignedOrder {
	return SignOrder(o, a.signers()...)
}

// SignApproval returns the approval with the signatures of a quorum.
func (a *Administrators) SignApproval(approval order.Approval) order.SignedApproval {
	return SignApproval(approval, a.signers()...)
}

// SignFor returns the signatures with which a unit in imprint mode accepts these administrators.
func (a *Administrators) SignFor(unit order.Identity) []order.Signature {
	return SignAdministrators(&a.Administrators, unit, a.signers()...)
}

// SignOrder returns the order with a signature of each key.
func SignOrder(o *order.Order, by ...order.KeySigner) order.SignedOrder {
	signed := order.SignedOrder{Order: Encode(o)}
	sign(signed.Sign, by)
	return signed
}

// SignApproval returns the approval with a signature of each key.
func SignApproval[S order.Signer](a order.Approval, by ...S) order.SignedApproval {
	signed := order.SignedApproval{Approval: Encode(&a)}
	sign(signed.Sign, by)
	return signed
}

// SignAdministrators returns a signature of each key, with which a unit in imprint mode accepts the
// list of administrators.
func SignAdministrators(list *order.Administrators, unit order.Identity, by ...order.KeySigner) []order.Signature {
	signed := order.SignedAdministrators{Administrators: Encode(list)}
	sign(func(key order.Signer) error { return signed.SignFor(unit, key) }, by)
	return signed.Signatures
}

// sign calls a method Sign for each key.
func sign[S order.Signer](sign func(order.Signer) error, by []S) {
	for _, key := range by {
		if err := sign(key); err != nil {
			panic(err)
		}
	}
}

// SealPart returns a key part for a unit in an envelope, as the workstation of its custodian sends
// it. record is the evidence of the order, with the unit's statement Ready.
func SealPart(record *order.DecodedEvidence, unit, part uint32, value []byte, custodian order.KeySigner) order.Envelope {
	target, _ := record.Order.Unit(unit)
	bound := order.EnvelopeContext{
		Cluster: record.Order.Cluster, Order: record.Digest, Source: must(order.SKIOf(custodian.Public())), Target: target.Identity,
		ImporterKey: record.LatestStatement(order.Ready, unit).ImporterKey, Part: part,
	}
	info := must(bound.Info())
	e := order.Envelope{
		Suite: record.Order.Suite, Order: record.Digest, Unit: unit, Part: part, Source: bound.Source,
		Sealed: must(importer.Seal(record.Order.Suite, bound.ImporterKey, info, value)),
	}
	if err := e.SignAsAdministrator(info, custodian); err != nil {
		panic(err)
	}
	return e
}

// Encode returns the DER encoding of an order, a statement or another document of package order.
func Encode(document interface{ Encode() ([]byte, error) }) []byte { return must(document.Encode()) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
