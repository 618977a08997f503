//go:build cgo

package pkcs11_test

import (
	"bytes"
	"encoding/asn1"
	"encoding/json"
	"slices"
	"strings"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/hosted"
)

// oddPrefix begins the label of a key that has no oldUse.
const oddPrefix = "odd-"

// oddKeys returns keys with a single use, and how the proof of each must begin.
func oddKeys() (objects, map[string]string) {
	o, proofs := newObjects(0), map[string]string{}
	o.addRSA("rsa")
	value := func(keyType ck.KeyType, size int) ck.Template {
		return ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(keyType), ck.CKA_VALUE: slices.Concat(newID(), newID())[:size]}
	}
	add := func(name string, t ck.Template, uses ...ck.Attribute) {
		for _, use := range uses {
			verb := strings.ToLower(strings.TrimPrefix(use.String(), "CKA_"))
			o.add(oddPrefix+name+"-"+verb, t.Class(), t, use)
			proofs[oddPrefix+name+"-"+verb] = verb + " with "
		}
	}
	add("aes", value(ck.CKK_AES, 32), ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_WRAP, ck.CKA_UNWRAP)
	add("hmac", value(ck.CKK_GENERIC_SECRET, 21), ck.CKA_SIGN, ck.CKA_VERIFY) // AES key wrap would pad it
	add("des", value(ck.CKK_DES3, 24), ck.CKA_DECRYPT)
	add("rsa", o["rsa"], ck.CKA_DECRYPT, ck.CKA_UNWRAP)
	add("ec", o["www"], ck.CKA_DERIVE)
	add("ed", value(ck.CKK_EC_EDWARDS, 32).With(ck.Template{
		ck.CKA_CLASS: ck.Number(ck.CKO_PRIVATE_KEY), ck.CKA_EC_PARAMS: must(asn1.Marshal(asn1.ObjectIdentifier{1, 3, 101, 112})),
	}), ck.CKA_SIGN)
	o.add("odd-useless", ck.CKO_SECRET_KEY, value(ck.CKK_AES, 16))
	proofs["odd-useless"] = "check value"
	o.addAES("odd-trusted", 16)
	o["odd-trusted"][ck.CKA_WRAP_WITH_TRUSTED] = ck.Bool(true)
	return o, proofs
}

// mustProve runs the command twice, and plans the same move. left has the reason for each name.
func (m *migration) mustProve(proofs, left map[string]string, planFlags ...string) {
	result := m.mustMoveAllBut(namesOf(left)...)
	for _, o := range result.Objects {
		require.True(m, strings.HasPrefix(o.Proof, proofs[o.Name]), "%+v", o)
	}
	for _, o := range result.Left {
		require.Contains(m, o.Reason, left[o.Name], o.Name)
	}
	require.Zero(m, m.mustMoveAllBut(namesOf(left)...).Changed)

	var plan struct{ Counts map[string]int }
	command := m.command(m.target.Binary(), append([]string{"migrate", "plan", "--output", "json"}, planFlags...)...)
	command.Stderr = new(bytes.Buffer)
	out, err := command.Output()
	require.NoError(m, err, "%s%s", out, command.Stderr)
	require.NoError(m, json.Unmarshal(out, &plan))
	require.Equal(m, []int{result.Changed, len(result.Left)}, []int{plan.Counts["moves-whole"], plan.Counts["must-be-replaced"]}, "%s", out)
}

func checkMoveOfOddKeys(m *migration) {
	o, proofs := oddKeys()
	o.add("odd-pss", ck.CKO_PRIVATE_KEY, o["rsa"].With(ck.Template{
		ck.CKA_ALLOWED_MECHANISMS: p11.NewAttribute(0, p11.CKM_SHA384_RSA_PKCS_PSS).Value, ck.CKA_ALWAYS_AUTHENTICATE: ck.Bool(true),
	}), ck.CKA_SIGN)
	o.add("odd-p192", ck.CKO_PRIVATE_KEY, o["www"].With(ck.Template{ck.CKA_EC_PARAMS: must(asn1.Marshal(asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 1}))}))
	o["odd-data"] = ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_LABEL: []byte("odd-data"), ck.CKA_TOKEN: ck.Bool(true)}
	m.objects, proofs["odd-pss"] = o.without("odd-ed-sign"), "sign with CKM_SHA384_RSA_PKCS_PSS" // SoftHSM 2.6 cannot wrap that key
	cards := m.useSoftHSM()
	m.mustProve(proofs, map[string]string{"odd-trusted": "trusted-only", "odd-p192": "unsupported", "odd-data": "unsupported"},
		"--from-module", cards.Module, "--from-pin-file", "pin.txt")
	before, _ := m.arrived()
	require.Equal(m, ck.Number(p11.CKM_SHA384_RSA_PKCS_PSS), before["odd-pss"][ck.CKA_ALLOWED_MECHANISMS])
	require.True(m, before["odd-pss"].Is(ck.CKA_ALWAYS_AUTHENTICATE))

	other := *m // a second token with the same labels, and other keys
	other.objects, _ = oddKeys()
	other.objects = other.objects.without(fixedKeys[1] + publicSuffix)
	other.useSoftHSM()
	result := m.mustLeave([]string{"odd-aes-wrap", "www", "www", "www"}, "--only", "odd-aes-wrap", "--only", "www", "--only", fixedKeys[0], "--only", fixedKeys[1])
	require.Equal(m, "different", result.Left[len(result.Left)-1].Reason)
	after, _ := m.arrived()
	require.Equal(m, before, after)
}

func checkMoveOfOddBlobs(m *migration) {
	o, proofs := oddKeys()
	m.objects = o.without(nameOf(m.certificate))
	m.useHostedBlobs(hosted.GREP11Options{Version: 1})
	source := m.args[1:slices.Index(m.args, "--out")]
	m.mustProve(proofs, map[string]string{"odd-trusted": "trusted-only"}, slices.Concat(source, []string{"--blobs", "old.jsonl"})...)
}
