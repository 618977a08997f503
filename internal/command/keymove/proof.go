package keymove

import (
	"bytes"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/sha256"
	"encoding/asn1"
	"errors"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// A party is a key with the side that has it.
type party struct {
	*Side
	key Object
}

func (p party) run(ctx context.Context, f ck.Function, m ck.Mechanism, data []byte) ([]byte, error) {
	a, err := p.call(ctx, call{function: f, mechanism: m, key: p.key, data: data})
	return a.data, err
}

var (
	errMismatch    = refusal{error: errors.New("the results differ")}
	errProofFailed = obstacle("proof-failed", "The key that has arrived is not the original, and was not kept. Check the connection to the source, and run the command again.")
)

// A test returns nil only if both parties have the same key. The holder needs only one use.
type test func(ctx context.Context, holder, probe party, m ck.Mechanism) error

func reversed(t test) test {
	return func(ctx context.Context, holder, probe party, m ck.Mechanism) error { return t(ctx, probe, holder, m) }
}

// tests has a test for each use, the cheapest first.
var tests = []struct {
	use ck.Function
	run test
}{
	{ck.Encrypt, byCiphertext}, {ck.Sign, bySignature}, {ck.Decrypt, reversed(byCiphertext)}, {ck.Verify, reversed(bySignature)},
	{ck.Unwrap, byUnwrapping}, {ck.Wrap, byWrapping}, {ck.Derive, byAgreement},
}

// prove shows that the probe is the holder's key, and returns by which mechanism. It returns an
// *Obstacle if it cannot. One success is enough, since tokens differ in details of some mechanisms.
func prove(ctx context.Context, holder, probe party) (string, error) {
	checker := probe
	if probe.key.is(ck.CKO_PRIVATE_KEY) { // Tumbler has computed the public key from the private one
		t := probe.key.publicHalf().With(onlyUses(ck.CKA_VERIFY, ck.CKA_ENCRYPT), holder.key.Attributes.Only(ck.CKA_ALLOWED_MECHANISMS))
		public, err := probe.call(ctx, call{function: create, template: t})
		if checker.key = public.object; err != nil {
			return "", err
		}
		defer probe.discard(checker.key)
	}
	allowed, hasMismatch, first := holder.key.copyTemplate().With(probe.key.Attributes.Only(ck.CKA_KEY_TYPE)), false, error(nil)
	for _, t := range tests {
		other := checker
		if t.use == ck.Derive {
			other = probe
		}
		for _, m := range candidates(t.use, probe.key) {
			if _, err := mechanism.Check(t.use, m, allowed); err != nil || !holder.offers(m) {
				continue
			}
			err := t.run(ctx, holder, other, m)
			if !isRefusal(err) {
				return t.use.String() + " with " + mechanism.Name(m.Type), err
			}
			if first = cmp.Or(first, err); probe.key.is(ck.CKO_SECRET_KEY) && errors.Is(err, ck.CKR_SIGNATURE_INVALID) {
				return "", errProofFailed // an HMAC with longer blocks would accept a key that has gained zeros
			}
			hasMismatch = hasMismatch || errors.Is(err, errMismatch) || errors.Is(err, ck.CKR_SIGNATURE_INVALID) || errors.Is(err, ck.CKR_ENCRYPTED_DATA_INVALID)
		}
	}
	switch theirs := holder.key.Attributes[ck.CKA_CHECK_VALUE]; {
	case hasMismatch:
		return "", errProofFailed
	case !errors.Is(first, ck.CKR_DEVICE_ERROR) && len(theirs) > 0 && bytes.Equal(theirs, probe.key.Attributes[ck.CKA_CHECK_VALUE]):
		return "check value", nil
	case first != nil:
		return "", obstacle("no-proof", "The key was not kept, since each proof was refused, the first by %v. If the next run says the same, replace the key.", first)
	}
	return "", obstacle("no-proof", "The key was not kept: it allows no use that both sides have, so nothing can prove it, and no program could use it here.")
}

// mechanismsByRank begins with those that most tokens and all profiles have.
var mechanismsByRank = func() []mechanism.Mechanism {
	usual := []string{"CKM_SHA256_RSA_PKCS", "CKM_RSA_PKCS_OAEP", "CKM_ECDSA", "CKM_AES_CBC", "CKM_SHA256_HMAC"}
	return slices.SortedStableFunc(slices.Values(mechanism.All()), func(a, b mechanism.Mechanism) int {
		return slices.Index(usual, b.Name) - slices.Index(usual, a.Name)
	})
}()

// candidates returns the mechanisms for a use of a key, with parameters that may fit.
func candidates(use ck.Function, key Object) (all []ck.Mechanism) {
	const noKDF = 1 // CKD_NULL
	pss := func(hash string, mgf uint64) ck.Mechanism {
		return ck.Mechanism{Hash: mechanism.Number(hash), MGF: mgf, Size: 32}
	}
	parameters := map[mechanism.Parameter][]ck.Mechanism{
		mechanism.BytesParameter: {{}, {Value: random(16)}, {Value: random(8)}},
		mechanism.EdDSAParameter: {{}},
		mechanism.GCMParameter:   {{Value: random(12), Size: 128}},
		mechanism.CTRParameter:   {{Value: random(16), Size: 128}},
		mechanism.OAEPParameter:  rsaMechanisms[:2],
		mechanism.PSSParameter:   {pss("CKM_SHA256", mgfSHA256), pss("CKM_SHA384", mgfSHA384), pss("CKM_SHA512", mgfSHA512)},
		mechanism.ECDHParameter:  {{KDF: noKDF, Value: key.point()}, {KDF: noKDF, Value: key.Attributes[ck.CKA_PUBLIC_KEY_INFO]}}, // the latter for EP11
	}
	for _, row := range mechanismsByRank {
		if row.Functions&use != 0 && slices.Contains(row.Types, key.Attributes.KeyType()) {
			for _, m := range parameters[row.Parameter] {
				m.Type = row.Number
				all = append(all, m)
			}
		}
	}
	return all
}

// point returns the public key on a curve, or nil for any other object.
func (o Object) point() (point []byte) {
	_, _ = asn1.Unmarshal(o.Attributes[ck.CKA_EC_POINT], &point)
	return point
}

// digestInfo precedes a digest of SHA-256 in a signature (RFC 8017, section 9.2).
const digestInfo = "\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20"

func bySignature(ctx context.Context, signer, verifier party, m ck.Mechanism) error {
	digest := sha256.Sum256(append([]byte("tumbler-migrate-proof"), random(32)...)) // so the signature is good for nothing else
	data := digest[:]
	if mechanism.Name(m.Type) == "CKM_RSA_PKCS" {
		data = append([]byte(digestInfo), data...)
	}
	signature, err := signer.run(ctx, ck.Sign, m, data)
	if err == nil {
		_, err = verifier.call(ctx, call{function: ck.Verify, mechanism: m, key: verifier.key, data: data, signature: signature})
	}
	return err
}

func byCiphertext(ctx context.Context, sender, recipient party, m ck.Mechanism) error {
	sent := random(32)
	ciphertext, err := sender.run(ctx, ck.Encrypt, m, sent)
	if err != nil {
		return err
	}
	got, err := recipient.run(ctx, ck.Decrypt, m, ciphertext)
	if err == nil && !bytes.HasSuffix(got, sent) { // RSA without padding adds zeros
		return errMismatch
	}
	return err
}

// byUnwrapping lets the holder unwrap a random key that protects nothing.
func byUnwrapping(ctx context.Context, holder, probe party, m ck.Mechanism) error {
	value := random(32)
	wrapped, err := probe.run(ctx, ck.Encrypt, m, value)
	if err != nil {
		return err
	}
	t := temporary(ck.CKK_AES, ck.CKA_ENCRYPT)
	if holder.key.Blob != nil { // EP11 needs it, and some tokens refuse it
		t[ck.CKA_VALUE_LEN] = ck.Number(len(value))
	}
	sample, err := holder.call(ctx, call{function: ck.Unwrap, mechanism: m, key: holder.key, data: wrapped, template: t})
	if err != nil {
		return err
	}
	defer holder.discard(sample.object)
	return party{holder.Side, sample.object}.checkValue(ctx, value)
}

// byWrapping lets the holder wrap a random key that protects nothing.
func byWrapping(ctx context.Context, holder, probe party, m ck.Mechanism) error {
	sample, err := holder.newAES(ctx, ck.CKA_ENCRYPT)
	if err != nil {
		return err
	}
	defer holder.discard(sample)
	wrapped, err := holder.call(ctx, call{function: ck.Wrap, mechanism: m, key: holder.key, subject: sample})
	if err != nil {
		return err
	}
	value, err := probe.run(ctx, ck.Decrypt, m, wrapped.data)
	if err != nil {
		return err
	}
	return party{holder.Side, sample}.checkValue(ctx, value)
}

// checkValue returns an error unless the party's AES key has this value.
func (p party) checkValue(ctx context.Context, value []byte) error {
	block, err := aes.NewCipher(value)
	if err != nil {
		return errMismatch
	}
	zeros, want := make([]byte, aes.BlockSize), make([]byte, aes.BlockSize)
	block.Encrypt(want, zeros)
	got, err := p.run(ctx, ck.Encrypt, ck.Mechanism{Type: mechanism.Number("CKM_AES_CBC"), Value: zeros}, zeros)
	if err == nil && !bytes.Equal(got, want) {
		return errMismatch
	}
	return err
}

// byAgreement lets both derive a secret with the same public key, and compares a MAC of those. It
// takes the whole secret, since tokens shorten it at different ends.
func byAgreement(ctx context.Context, holder, probe party, m ck.Mechanism) error {
	size := len(probe.key.point())
	if probe.key.Attributes.KeyType() == ck.CKK_EC {
		size /= 2
	}
	t := temporary(ck.CKK_GENERIC_SECRET, ck.CKA_SIGN, ck.CKA_VERIFY).With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(size)})
	for _, p := range []*party{&holder, &probe} {
		secret, err := p.call(ctx, call{function: ck.Derive, mechanism: m, key: p.key, template: t})
		if p.key = secret.object; err != nil {
			return err
		}
		defer p.discard(p.key)
	}
	return bySignature(ctx, holder, probe, named("CKM_SHA256_HMAC"))
}
