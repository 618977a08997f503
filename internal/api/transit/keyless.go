package transit

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"slices"
	"strconv"

	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
)

// The calls in this file need no key.

var encoders = map[string]func([]byte) string{"base64": base64.StdEncoding.EncodeToString, "hex": hex.EncodeToString}

type hashRequest struct {
	PathHash inPath  `json:"urlalgorithm"`
	Input    encoded `json:"input"`
	Hash     string  `json:"algorithm"`
	Format   string  `json:"format"`
}

func (s *server) hash(ctx context.Context, r route.Request, in hashRequest) (route.Response, error) {
	_, refused := s.kms.Identify(ctx, r.Caller, kms.ActionKeyHash)
	data, badInput := in.Input.decode("input")
	hash, badHash := hashFunction(r.PathValue("option"), in.Hash)
	if err := cmp.Or(refused, badInput, badHash); err != nil {
		return route.Response{}, err
	}
	encode := encoders[cmp.Or(in.Format, "hex")]
	if in.Input == nil || encode == nil || hash == 0 || hash == crypto.SHA1 {
		return route.Response{}, kms.ErrInvalidField.WithDetail("give input, an algorithm of SHA-2 or SHA-3, and the format hex or base64")
	}
	h := hash.New()
	h.Write(data)
	return answer(r, fields{"sum": encode(h.Sum(nil))}), nil
}

type randomRequest struct {
	PathBytes  inPath `json:"urlbytes"`
	PathSource inPath `json:"source"`
	Bytes      uint32 `json:"bytes"`
	Format     string `json:"format"`
	Generator  string `json:"drbg"` // all bytes come from package rand
}

func (s *server) random(ctx context.Context, r route.Request, in randomRequest) (route.Response, error) {
	const usual, most = 32, 10 << 20
	if _, err := s.kms.Identify(ctx, r.Caller, kms.ActionKeyRandom); err != nil {
		return route.Response{}, err
	}
	sources := []string{"", "platform", "seal", "all"}
	source, number := r.PathValue("source"), r.PathValue("option")
	if source == "" && slices.Contains(sources, number) {
		number = ""
	}
	size, err := strconv.ParseUint(cmp.Or(number, strconv.Itoa(int(cmp.Or(in.Bytes, usual)))), 10, 32)
	encode := encoders[cmp.Or(in.Format, "base64")]
	if err != nil || size == 0 || size > most || encode == nil || !slices.Contains(sources, source) ||
		!slices.Contains([]string{"", "auto", "hmacdrbg"}, in.Generator) {
		return route.Response{}, kms.ErrInvalidField.WithDetail("ask for 1 to %d bytes from the source platform, seal or all, in the format base64 or hex", most)
	}
	limits, cost := route.StateOf(r.Request).Limits, overload.Cost{Body: 2 * int64(size)} // the answer takes memory until the caller has read it
	if size > smallBody {
		cost = overload.Cost{LargeBody: cost.Body}
	}
	if err := limits.Admit(ctx, limits.Caller(), cost); err != nil {
		return route.Response{}, err
	}
	random := make([]byte, size)
	rand.Read(random)
	return answer(r, fields{"random_bytes": encode(random)}), nil
}
