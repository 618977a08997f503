package migration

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
	"tumbler/internal/service/core"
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

// OldService says how nodes call an old service.
type OldService struct {
	Endpoint      string `json:"endpoint"`
	TokenEndpoint string `json:"token_endpoint,omitempty"` // "": on the host of Endpoint
	CA            string `json:"ca,omitempty"`             // in PEM; "": those of Config.Endpoints
	APIKey        string `json:"api_key"`                  // it needs the role Reader
}

// SwitchBridgeOn stores the connection to an old service's instance, after it has tried it. It
// replaces an earlier one.
func (s *Service) SwitchBridgeOn(ctx context.Context, caller core.Caller, instance string, old OldService) error {
	c, err := s.begin(ctx, caller, ActionSetBridge, instance)
	if err != nil {
		return err
	}
	defer c.End()
	id, err := c.oldInstance(instance)
	if err != nil {
		return err
	}
	settings := core.EncodeRequest(old)
	defer clear(settings)
	if len(settings) > fsm.MaxVaultRecordSize {
		return core.ErrInvalidField.WithDetail("the settings have %d bytes; want at most %d", len(settings), fsm.MaxVaultRecordSize)
	}
	connection, err := c.bridges.connect(id, old)
	if err != nil {
		return err
	}
	defer connection.http.Close()
	if err := c.SetDetail("on, to " + old.Endpoint); err != nil {
		return err
	}
	if err := c.awaitOldService(func(ctx context.Context) error { return oldServiceError(connection.Ping(ctx, "")) }); err != nil {
		return err
	}
	return c.Retry(func() (err error) {
		set := &fsm.SetBridge{Instance: id, By: c.Author(), At: fsm.TimeOf(c.Now())}
		kek := core.NewID()
		if set.KEK, err = c.NewNamedKEK(kek, "bridge-key-encryption-key", fsm.Change{At: set.At, By: set.By}); err != nil {
			return err
		}
		m := set.KEK.Material
		if set.Sealed, err = c.Unit().SealSecret(cryptounit.KeyBlob{Blob: m.Blobs[0].Blob, Key: kek, Version: 1, Attributes: m.ID[:]}, id, settings); err != nil {
			return err
		}
		return c.ProposeCommand(set)
	})
}

// SwitchBridgeOff removes the connection to an old service's instance, and reports whether there
// was one. What the bridge has remembered still opens.
func (s *Service) SwitchBridgeOff(ctx context.Context, caller core.Caller, instance string) (wasOn bool, err error) {
	c, err := s.begin(ctx, caller, ActionSetBridge, instance)
	if err != nil {
		return false, err
	}
	defer c.End()
	id, err := c.oldInstance(instance)
	if err := cmp.Or(err, c.SetDetail("off")); err != nil {
		return false, err
	}
	if _, err := c.View().Bridge(id); core.IsNotFound(err) {
		return false, nil
	}
	return true, core.TranslateError(c.ProposeCommand(&fsm.SetBridge{Instance: id, By: c.Author(), At: fsm.TimeOf(c.Now())}))
}

// SetDataKeyLimit sets how many data keys all bridges together may remember.
func (s *Service) SetDataKeyLimit(ctx context.Context, caller core.Caller, limit uint64) error {
	c, err := s.begin(ctx, caller, ActionSetBridge, "")
	if err != nil {
		return err
	}
	defer c.End()
	if err := c.SetDetail(fmt.Sprintf("limit of %d data keys", limit)); err != nil {
		return err
	}
	if err := c.checkMigrationLevel(); err != nil {
		return err
	}
	if least := max(1, c.View().Cluster().DataKeys); limit < least || limit > MaxDataKeyLimit {
		return core.ErrInvalidField.WithDetail("limit: %d; want %d to %d, since no data key is forgotten", limit, least, MaxDataKeyLimit)
	}
	return core.TranslateError(c.ProposeCommand(&fsm.SetDataKeyLimit{Limit: limit, By: c.Author()}))
}

// oldConnection is a client of an old service.
type oldConnection struct {
	*kmsclient.Client
	http     *endpoint.Client
	endpoint string
}

func (b *Bridges) connect(instance fsm.ID, old OldService) (_ *oldConnection, err error) {
	c := &oldConnection{endpoint: old.Endpoint}
	if c.http, err = b.endpoints.NewClient(old.CA); err == nil {
		to := keystore.Connection{Endpoint: old.Endpoint, TokenEndpoint: old.TokenEndpoint, Instance: core.FormatID(instance)}
		c.Client, err = kmsclient.New(c.http, b.endpoints, to, old.APIKey)
	}
	if err != nil {
		return nil, core.ErrInvalidField.WithDetail("%s", kmsclient.DescribeOld(err))
	}
	return c, nil
}

// Bridges has what one node keeps of all bridges. It is safe for concurrent use.
type Bridges struct {
	endpoints   endpoint.Policy
	calls       chan struct{} // has a value for each call that waits for an old service
	connections sync.Map      // bridgeID → *oldConnection
	failures    failureCounter
}

// NewBridges returns bridges that call only the addresses which a policy allows.
func NewBridges(endpoints endpoint.Policy) *Bridges {
	return &Bridges{endpoints: endpoints, calls: make(chan struct{}, maxOldServiceCalls)}
}

type bridgeID struct{ instance, kek fsm.ID }

// connectionOf returns the client of a bridge. Calls share it, and so its bearer token.
func (c call) connectionOf(b fsm.Bridge) (*oldConnection, error) {
	id := bridgeID{b.Instance, b.KEK}
	if known, ok := c.bridges.connections.Load(id); ok {
		return known.(*oldConnection), nil
	}
	var old OldService
	kek, err := c.View().Key(b.KEK)
	if err == nil {
		err = c.WithMaterial(kek, kek.CurrentVersion(), func(blob cryptounit.KeyBlob) error {
			settings, err := c.Unit().OpenSecret(blob, b.Instance, b.Sealed)
			defer clear(settings)
			return cmp.Or(err, json.Unmarshal(settings, &old))
		})
	}
	switch {
	case errors.Is(err, fsm.ErrQuarantined):
		return nil, ErrOldServiceRefused.WithDetail("the key that encrypts the API key of the bridge is quarantined")
	case errors.Is(err, cryptounit.ErrNotAuthentic), errors.Is(err, cryptounit.ErrWrongUse):
		return nil, core.ChangedOnDisk("the bridge to", b.Instance)
	case core.IsNotFound(err): // WithMaterial may have read a newer state
		return nil, core.ErrUnavailable.WithDetail("the bridge was changed during the call")
	case err != nil:
		return nil, core.TranslateError(err)
	}
	connection, err := c.bridges.connect(b.Instance, old)
	if err != nil {
		return nil, ErrOldServiceRefused.WithDetail("the configuration of this node does not allow the endpoints of the bridge").WithCause(err)
	}
	shared, _ := c.bridges.connections.LoadOrStore(id, connection)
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
func (c call) awaitOldService(request func(context.Context) error) error {
	select {
	case c.bridges.calls <- struct{}{}:
	default:
		return core.ErrTooManyRequests.WithDetail("%d calls wait for the old service already", maxOldServiceCalls)
	}
	c.End()
	ctx, cancel := context.WithTimeout(c.Context(), oldServiceTimeout)
	err := request(ctx)
	cancel()
	if <-c.bridges.calls; err != nil {
		return err
	}
	return c.Refresh()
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
