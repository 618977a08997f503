package kms

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

// MaxDataKeyLimit is the highest limit of the data keys that bridges remember.
const MaxDataKeyLimit = 10_000_000

const (
	// oldServiceTimeout leaves a call time to commit the data key, before its client gives up.
	oldServiceTimeout = 10 * time.Second
	// maxOldServiceCalls is how many calls of a node wait for old services at once. So a slow one
	// does not take the place of all other calls.
	maxOldServiceCalls = 32
)

// Errors of a bridge.
var (
	ErrOldServiceAway    = &Error{Code: "OLD_SERVICE_UNAVAILABLE_ERR"}
	ErrOldServiceRefused = &Error{Code: "OLD_SERVICE_REFUSED_ERR"} // it rejects the API key, or the call with this key
	ErrBridgeLimit       = &Error{Code: "BRIDGE_LIMIT_ERR"}
)

// OldService says how nodes call an old service.
type OldService struct {
	Endpoint      string `json:"endpoint"`
	TokenEndpoint string `json:"token_endpoint,omitempty"` // "": on the host of Endpoint
	CA            string `json:"ca,omitempty"`             // in PEM; "": those of Config.Endpoints
	APIKey        string `json:"api_key"`                  // it needs the role Reader
}

// SwitchBridgeOn stores the connection to an old service's instance, after it has tried it. It
// replaces an earlier one.
func (s *Service) SwitchBridgeOn(ctx context.Context, caller Caller, instance string, old OldService) error {
	c, err := s.begin(ctx, caller, ActionSetBridge, instance)
	if err != nil {
		return err
	}
	defer c.end()
	id, err := c.oldInstance(instance)
	if err != nil {
		return err
	}
	settings := encodeRequest(old)
	defer clear(settings)
	if len(settings) > fsm.MaxVaultRecordSize {
		return ErrInvalidField.WithDetail("the settings have %d bytes; want at most %d", len(settings), fsm.MaxVaultRecordSize)
	}
	connection, err := s.connect(id, old)
	if err != nil {
		return err
	}
	defer connection.http.Close()
	if err := c.recordDetail("on, to " + old.Endpoint); err != nil {
		return err
	}
	if err := c.awaitOldService(func(ctx context.Context) error { return oldServiceError(connection.Ping(ctx, "")) }); err != nil {
		return err
	}
	return translateError(c.retryWithFreshView(func() (err error) {
		set := &fsm.SetBridge{Instance: id, By: c.apiKeyID(), At: fsm.TimeOf(c.now())}
		kek, spec := newID(), cryptounit.KeySpec{Size: cryptounit.KEKSize}
		if set.KEK, err = c.newOwnedKey(kek, "bridge-key-encryption-key", cryptounit.UseKEK, spec, fsm.Change{At: set.At, By: set.By}); err != nil {
			return err
		}
		m := set.KEK.Material
		if set.Sealed, err = s.cfg.Unit.SealSecret(cryptounit.KeyBlob{Blob: m.Blobs[0].Blob, Key: kek, Version: 1, Attributes: m.ID[:]}, id, settings); err != nil {
			return err
		}
		return c.propose(set)
	}))
}

// SwitchBridgeOff removes the connection to an old service's instance, and reports whether there
// was one. What the bridge has remembered still opens.
func (s *Service) SwitchBridgeOff(ctx context.Context, caller Caller, instance string) (wasOn bool, err error) {
	c, err := s.begin(ctx, caller, ActionSetBridge, instance)
	if err != nil {
		return false, err
	}
	defer c.end()
	id, err := c.oldInstance(instance)
	if err := cmp.Or(err, c.recordDetail("off")); err != nil {
		return false, err
	}
	if _, err := c.view.Bridge(id); isNotFound(err) {
		return false, nil
	}
	return true, translateError(c.propose(&fsm.SetBridge{Instance: id, By: c.apiKeyID(), At: fsm.TimeOf(c.now())}))
}

// SetDataKeyLimit sets how many data keys all bridges together may remember.
func (s *Service) SetDataKeyLimit(ctx context.Context, caller Caller, limit uint64) error {
	c, err := s.beginWithDetail(ctx, caller, ActionSetBridge, fmt.Sprintf("limit of %d data keys", limit))
	if err != nil {
		return err
	}
	defer c.end()
	if err := c.checkMigrationLevel(); err != nil {
		return err
	}
	if least := max(1, c.view.Cluster().DataKeys); limit < least || limit > MaxDataKeyLimit {
		return ErrInvalidField.WithDetail("limit: %d; want %d to %d, since no data key is forgotten", limit, least, MaxDataKeyLimit)
	}
	return translateError(c.propose(&fsm.SetDataKeyLimit{Limit: limit, By: c.apiKeyID()}))
}

// oldConnection is a client of an old service.
type oldConnection struct {
	*kmsclient.Client
	http     *endpoint.Client
	endpoint string
}

func (s *Service) connect(instance fsm.ID, old OldService) (_ *oldConnection, err error) {
	c := &oldConnection{endpoint: old.Endpoint}
	if c.http, err = s.cfg.Endpoints.NewClient(old.CA); err == nil {
		to := keystore.Connection{Endpoint: old.Endpoint, TokenEndpoint: old.TokenEndpoint, Instance: FormatID(instance)}
		c.Client, err = kmsclient.New(c.http, s.cfg.Endpoints, to, old.APIKey)
	}
	if err != nil {
		return nil, ErrInvalidField.WithDetail("%s", kmsclient.DescribeOld(err))
	}
	return c, nil
}

// bridgeState has what one node keeps of all bridges. It is safe for concurrent use.
type bridgeState struct {
	calls       chan struct{} // has a value for each call that waits for an old service
	connections sync.Map      // bridgeID → *oldConnection
	failures    failureCounter
}

type bridgeID struct{ instance, kek fsm.ID }

// connectionOf returns the client of a bridge. Calls share it, and so its bearer token.
func (c *call) connectionOf(b fsm.Bridge) (*oldConnection, error) {
	s, id := c.service, bridgeID{b.Instance, b.KEK}
	if known, ok := s.bridges.connections.Load(id); ok {
		return known.(*oldConnection), nil
	}
	var old OldService
	kek, err := c.view.Key(b.KEK)
	if err == nil {
		err = c.withMaterial(kek, kek.CurrentVersion(), func(blob cryptounit.KeyBlob) error {
			settings, err := s.cfg.Unit.OpenSecret(blob, b.Instance, b.Sealed)
			defer clear(settings)
			return cmp.Or(err, json.Unmarshal(settings, &old))
		})
	}
	switch {
	case errors.Is(err, fsm.ErrQuarantined):
		return nil, ErrOldServiceRefused.WithDetail("the key that encrypts the API key of the bridge is quarantined")
	case errors.Is(err, cryptounit.ErrNotAuthentic), errors.Is(err, cryptounit.ErrWrongUse):
		return nil, changedOnDisk("the bridge to", b.Instance)
	case isNotFound(err): // withMaterial may have read a newer state
		return nil, ErrUnavailable.WithDetail("the bridge was changed during the call")
	case err != nil:
		return nil, translateError(err)
	}
	connection, err := s.connect(b.Instance, old)
	if err != nil {
		return nil, ErrOldServiceRefused.WithDetail("the configuration of this node does not allow the endpoints of the bridge").WithCause(err)
	}
	shared, _ := s.bridges.connections.LoadOrStore(id, connection)
	return shared.(*oldConnection), nil
}

// closeOldConnections forgets the API keys of bridges that the state no longer has.
func (s *Service) closeOldConnections(view *fsm.View) {
	s.bridges.connections.Range(func(key, connection any) bool {
		id := key.(bridgeID)
		if b, _ := view.Bridge(id.instance); b.KEK != id.kek {
			s.bridges.connections.Delete(id)
			connection.(*oldConnection).http.Close()
		}
		return true
	})
}

// awaitOldService runs request without a view, which would keep a clean-up waiting. If it returns
// nil, the call has a view of the current state.
func (c *call) awaitOldService(request func(context.Context) error) error {
	select {
	case c.service.bridges.calls <- struct{}{}:
	default:
		return ErrTooManyRequests.WithDetail("%d calls wait for the old service already", maxOldServiceCalls)
	}
	c.end()
	ctx, cancel := context.WithTimeout(c.ctx, oldServiceTimeout)
	err := request(ctx)
	cancel()
	if <-c.service.bridges.calls; err != nil {
		return err
	}
	return c.refresh()
}

// oldServiceError translates an error of package kmsclient. None of them may look like the
// caller's own lack of a token or a role.
func oldServiceError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, keystore.ErrUnreachable):
		return ErrOldServiceAway.WithDetail("the old service cannot be used now (%s)", kmsclient.DescribeOld(err))
	}
	return ErrOldServiceRefused.WithDetail("the old service refuses the bridge (%s)", kmsclient.DescribeOld(err))
}
