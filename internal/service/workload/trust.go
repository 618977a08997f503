package workload

import (
	"crypto/x509"
	"slices"
	"sync"

	"tumbler/fsm"
	"tumbler/internal/signers"
)

// Trust has the parsed certificates of all issuers. Their records are not authenticated, so it
// gives no access. Callers share it, and must not change it.
type Trust struct {
	All []*x509.Certificate

	index   *signers.Index
	issuers map[*x509.Certificate][]fsm.SignInRecord
	parsed  map[string][]*x509.Certificate // by Issuer.ClientCA
}

// Candidates returns the issuers that may accept a client's chain.
func (t *Trust) Candidates(chain []*x509.Certificate) (found []fsm.SignInRecord) {
	for _, c := range t.index.Candidates(chain) {
		for _, r := range t.issuers[c] {
			if !slices.ContainsFunc(found, func(other fsm.SignInRecord) bool { return other.Issuer == r.Issuer }) {
				found = append(found, r)
			}
		}
	}
	return found
}

// TrustCache keeps a Trust until an issuer changes. It is safe for concurrent use.
type TrustCache struct {
	mu    sync.Mutex
	last  *Trust
	stamp fsm.AccessStamp
}

// Get returns the Trust of a view. It parses only the certificates that are new.
func (c *TrustCache) Get(v *fsm.View) (*Trust, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if v.HasSameIssuers(c.stamp) {
		return c.last, nil
	}
	issuers, err := v.Issuers()
	if err != nil {
		return nil, err
	}
	t := &Trust{issuers: map[*x509.Certificate][]fsm.SignInRecord{}, parsed: map[string][]*x509.Certificate{}}
	for _, r := range issuers {
		text := r.Issuer.ClientCA
		if t.parsed[text] == nil {
			t.parsed[text] = c.parse(r.Issuer)
			t.All = append(t.All, t.parsed[text]...)
		}
		for _, one := range t.parsed[text] {
			t.issuers[one] = append(t.issuers[one], r)
		}
	}
	t.index = signers.New(t.All)
	c.last, c.stamp = t, v.AccessStamp()
	return t, nil
}

func (c *TrustCache) parse(issuer *fsm.Issuer) []*x509.Certificate {
	if c.last != nil && c.last.parsed[issuer.ClientCA] != nil {
		return c.last.parsed[issuer.ClientCA]
	}
	return Authorities(issuer)
}
