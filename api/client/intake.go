package client

import "context"

// TakeKeysRequest has one batch of the keys that `tumbler cluster backup take-keys` has found.
type TakeKeysRequest struct {
	Intake []byte `json:"intake"` // order.SignedIntake, DER
	Batch  []byte `json:"batch"`  // one of those that the intake names
}

// FoundKey describes key material of a backup that the cluster lacks.
type FoundKey struct {
	Kind    string `json:"kind"` // key, version, managed key, and so on
	ID      string `json:"id"`
	Name    string `json:"name,omitempty"`
	Version uint32 `json:"version,omitempty"`
	KeyRing string `json:"key_ring,omitempty"`
	Reason  string `json:"reason,omitempty"` // why it was not taken, or else what to know about it
}

// TakenKeys says what has become of found keys.
type TakenKeys struct {
	Taken    []FoundKey `json:"taken"`
	NotTaken []FoundKey `json:"not_taken"`
}

// TakeKeys submits a batch. Submit the batches of an intake in their order. No key is taken twice.
func (c *Client) TakeKeys(ctx context.Context, r TakeKeysRequest) (TakenKeys, error) {
	return post[TakenKeys](ctx, c, "/cluster/take-keys", idempotent, r)
}
