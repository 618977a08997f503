package keys

import (
	"context"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/strictjson"
)

// IBM's interface has none of the endpoints in this file.

// copyKeyRequest is client.OldKey, with the types that decode strictly.
type copyKeyRequest struct {
	newKey
	ID            string                   `json:"id"`
	From          string                   `json:"from"`
	State         uint8                    `json:"state"`
	Registrations []client.OldRegistration `json:"registrations"`
	DryRun        bool                     `json:"dryRun"`
}

func (s *server) copyKey(ctx context.Context, r route.Request, in copyKeyRequest) (_ route.Response, err error) {
	want := kms.OldKey{ID: in.ID, From: in.From, State: kms.State(in.State), DryRun: in.DryRun}
	if want.NewKey, err = in.toNewKey(&kms.KeyPolicyChanges{}); err != nil {
		return route.Response{}, err
	}
	for _, given := range in.Registrations {
		want.Registrations = append(want.Registrations, kms.NewRegistration{
			Resource: given.ResourceCRN, Description: given.Description, Metadata: given.Metadata, PreventKeyDeletion: given.PreventKeyDeletion,
		})
	}
	return noContent(s.kms.CopyKey(ctx, r.Caller, want))
}

func (s *server) switchBridgeOn(ctx context.Context, r route.Request, in client.BridgeSettings) (route.Response, error) {
	return noContent(s.kms.SwitchBridgeOn(ctx, r.Caller, r.PathValue("name"), kms.OldService(in)))
}

type limitRequest struct {
	Limit uint64 `json:"limit"`
}

func (s *server) setDataKeyLimit(ctx context.Context, r route.Request, in limitRequest) (route.Response, error) {
	return noContent(s.kms.SetDataKeyLimit(ctx, r.Caller, in.Limit))
}

func (s *server) rememberCiphertext(ctx context.Context, r route.Request, in unwrapRequest) (route.Response, error) {
	wasKnown, err := s.kms.RememberCiphertext(ctx, r.Caller, r.Key(), in.Ciphertext, in.AAD)
	return ok(client.Result{Unchanged: wasKnown}, err)
}

type proofRequest struct {
	Ciphertext string           `json:"ciphertext"`
	Plaintext  strictjson.Bytes `json:"plaintext"`
}

func (s *server) proveBridge(ctx context.Context, r route.Request, in proofRequest) (route.Response, error) {
	return noContent(s.kms.ProveBridge(ctx, r.Caller, r.Key(), in.Ciphertext, in.Plaintext))
}

func (s *server) migrationStatus(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	status, err := s.kms.MigrationStatus(ctx, r.Caller, r.Query.Values.Get("after"))
	out := client.MigrationStatus{
		Bridges: []client.Bridge{}, DataKeys: status.DataKeys, Limit: status.Limit, RestoredAt: status.Restored, Keys: []client.CopiedRootKey{}, Next: status.Next,
	}
	for _, b := range status.Bridges {
		out.Bridges = append(out.Bridges, client.Bridge{Instance: b.Instance, Endpoint: b.Endpoint, Since: b.Since.At.Time()})
	}
	count := func(t fsm.Tally) client.CallCount { return client.CallCount{Calls: t.Count, Last: t.Last.Time()} }
	for _, k := range status.Keys {
		out.Keys = append(out.Keys, client.CopiedRootKey{
			ID: k.Key.ID, Name: k.Key.Metadata.Name, State: int(k.Key.State), From: k.Key.CopiedFrom, CopiedAt: k.Key.Created.At.Time(),
			DataKeys: k.Use.DataKeys(), UnderOlderVersions: k.Use.DataKeysBelow(k.Key.Version.Number),
			Served: count(k.Use.Served), Listed: count(k.Use.Listed), Failed: count(k.Use.Failed),
		})
	}
	return ok(out, err)
}
