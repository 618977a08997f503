package signers

import (
	"crypto/x509"
	"slices"
	"testing"
)

func TestCandidates(t *testing.T) {
	certificate := func(name, key, id, issuer, issuerID string) *x509.Certificate {
		return &x509.Certificate{
			RawSubject: []byte(name), RawSubjectPublicKeyInfo: []byte(key), SubjectKeyId: []byte(id), RawIssuer: []byte(issuer), AuthorityKeyId: []byte(issuerID),
		}
	}
	type list = []*x509.Certificate
	ca, renewed, namesake := certificate("ca", "a", "1", "ca", ""), certificate("ca", "a", "2", "ca", ""), certificate("ca", "b", "3", "ca", "")
	pinned := certificate("job", "c", "", "unknown", "")
	index := New(list{ca, renewed, namesake, pinned})
	for name, c := range map[string]struct{ chain, want list }{
		"by key id":         {list{certificate("job", "x", "", "ca", "1")}, list{ca, renewed}},
		"without a key id":  {list{certificate("job", "x", "", "ca", "")}, list{ca, renewed, namesake}},
		"an unknown key id": {list{certificate("job", "x", "", "ca", "9")}, list{ca, renewed, namesake}},
		"a whole chain":     {list{certificate("job", "x", "", "mid", "4"), certificate("mid", "y", "4", "ca", "3"), namesake}, list{namesake}},
		"pinned":            {list{pinned}, list{pinned}},
		"a stranger":        {list{certificate("job", "x", "", "other", "1")}, nil},
	} {
		if got := index.Candidates(c.chain); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %d candidates, and want %d others", name, len(got), len(c.want))
		}
	}
}
