//go:build linux

package main

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"regexp"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
)

const (
	adapterName      = "chaos" // also the alias of its root key
	changedObjects   = 12      // a client changes only its newest objects
	manyObjects      = 100     // a client that has so many creates few more
	maxRootRotations = 100     // by one client
	noteAttribute    = "x-note"
)

// kmipCaller is a KMIP client of one node. All have the same adapter, and each changes only its own
// objects.
type kmipCaller struct {
	workload *workload
	kms      *client.KMS
	address  string
	tls      *tls.Config
	conn     *kc.Conn // nil: the next operation connects

	objects   []*kmipObject // whose creation was acknowledged
	rotations int           // requests for a new version of the root key
}

// kmipObject is what a kmipCaller knows about one of its objects.
type kmipObject struct {
	name  string
	id    ttlv.Item
	value []byte // nil until the first Get of a key that the cluster has generated
	// acknowledged and sent differ if a change got no answer. It may be applied at any time, so the
	// object gets no further change.
	acknowledged, sent objectState
}

type objectState struct {
	state store.State
	notes int // the values of noteAttribute are 0 to notes-1
}

// createAdapter creates the adapter, and a client for each operational node.
func (l *workload) createAdapter(ctx context.Context, c *cluster, authorities *x509.CertPool) error {
	if _, err := c.Run(ctx, "kms", "key", "create", adapterName, "--alias", adapterName); err != nil {
		return err
	}
	manager, identity := l.vaultCallers[0].kms, kc.NewIdentity(adapterName, time.Now().AddDate(1, 0, 0))
	if _, err := manager.CreateKMIPAdapter(ctx, adapterName, "", adapterName); err != nil {
		return err
	}
	config := &tls.Config{RootCAs: authorities, Certificates: []tls.Certificate{identity.Certificate}, MinVersion: tls.VersionTLS12}
	for i, n := range c.nodes[:operational] {
		l.kmipCallers = append(l.kmipCallers, &kmipCaller{workload: l, kms: l.vaultCallers[i].kms, address: n.KMIPAddress(), tls: config})
	}
	_, err := manager.AddKMIPCertificate(ctx, adapterName, "", identity.PEM)
	return err
}

// run does operations until the context ends.
func (c *kmipCaller) run(ctx context.Context, random *rand.Rand) {
	for ; ctx.Err() == nil; sleep(ctx, time.Duration(random.IntN(200))*time.Millisecond) {
		c.workload.paused.RLock()
		err := c.randomCall(ctx, random)
		c.workload.paused.RUnlock()
		if errors.Is(err, errInvariant) {
			c.workload.fail("KMIP client of %s: %w", c.address, err)
		}
	}
}

func (c *kmipCaller) randomCall(ctx context.Context, random *rand.Rand) error {
	p := random.IntN(100)
	if len(c.objects) == 0 || p < 3 || p < 20 && len(c.objects) < manyObjects {
		return c.create(p%2 == 0)
	}
	o := c.objects[len(c.objects)-1-random.IntN(min(len(c.objects), changedObjects))]
	switch {
	case p >= 98 && c.rotations < maxRootRotations:
		return c.rotateRootKey(ctx)
	case p >= 75 || o.sent != o.acknowledged || o.sent.state == store.Destroyed:
		return c.verify(c.objects[random.IntN(len(c.objects))])
	case p >= 55 || o.sent.state == store.Active && o.sent.notes == 0:
		o.sent.notes++
		return c.change(o, store.AddAttribute, kc.Attribute(noteAttribute, ttlv.Integer(0, o.acknowledged.notes)))
	case o.sent.state == store.PreActive:
		o.sent.state = store.Active
		return c.change(o, store.Activate)
	case o.sent.state == store.Active:
		const superseded uint32 = 5
		o.sent.state = store.Deactivated
		return c.change(o, store.Revoke, ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, superseded)))
	}
	o.sent.state = store.Destroyed
	return c.change(o, store.Destroy)
}

func (c *kmipCaller) rotateRootKey(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	c.rotations++
	err := c.kms.Rotate(ctx, adapterName, nil)
	if isWrongAnswer(err) {
		return fmt.Errorf("%w: rotating the root key: %w", errInvariant, err)
	}
	return err
}

// do does one operation. The error wraps errInvariant unless the node is down or cannot reach the
// cluster, or the test has filled a disk or cut a link. It also does if the node rejects the
// operation because of a rotation, under any policy.
func (c *kmipCaller) do(operation store.Operation, payload ...ttlv.Item) (ttlv.Item, error) {
	if c.conn == nil {
		conn, err := tls.DialWithDialer(&net.Dialer{Timeout: callTimeout}, "tcp", c.address, c.tls)
		if err != nil {
			return ttlv.Item{}, err
		}
		c.conn = &kc.Conn{Conn: conn, Minor: store.LatestMinor, Timeout: callTimeout}
	}
	response, err := c.conn.Do(operation, payload...)
	switch failure, isAnswer := errors.AsType[*kc.Failure](err); {
	case err == nil:
	case !isAnswer:
		_ = c.conn.NetConn().Close()
		c.conn = nil
	case failure.Reason == kc.GeneralFailure && c.workload.needsLink && strings.Contains(failure.Message, "the link to the second site is down"):
	case failure.Reason != kc.GeneralFailure, !isOutage.MatchString(failure.Message) && !c.workload.fullDisks.explain(failure.Message, time.Now()):
		err = fmt.Errorf("%w: %s: %w", errInvariant, operation.Action(), err)
	}
	return response, err
}

// isOutage matches the advice of the errors that a dead or isolated node causes.
var isOutage = regexp.MustCompile(`nothing was done; (retry|start the nodes)|the operation may have been done`)

// create registers a secret, or lets the cluster generate a key.
func (c *kmipCaller) create(register bool) error {
	o := &kmipObject{name: cryptorand.Text(), acknowledged: objectState{state: store.PreActive}}
	operation, payload := store.Create, kc.NewAESKey(kc.Name(o.name))
	if o.sent = o.acknowledged; register {
		o.value = []byte(cryptorand.Text())
		operation, payload = store.Register, kc.NewSecret(o.value, kc.Name(o.name))
	}
	response, err := c.do(operation, payload...)
	if err != nil {
		return err
	}
	o.id, c.objects = response.Field(ttlv.UniqueIdentifier), append(c.objects, o)
	return c.verify(o)
}

func (c *kmipCaller) change(o *kmipObject, operation store.Operation, payload ...ttlv.Item) error {
	if _, err := c.do(operation, append(payload, o.id)...); err != nil {
		return fmt.Errorf("object %s: %w", o.id.Text(), err)
	}
	o.acknowledged = o.sent
	return nil
}

// verify checks that the caller's node has an object as it was acknowledged.
func (c *kmipCaller) verify(o *kmipObject) error {
	err := c.verifyAttributes(o)
	if isDestroyed := o.acknowledged.state == store.Destroyed; err == nil && (isDestroyed || o.sent.state != store.Destroyed) {
		err = c.verifyValue(o, isDestroyed)
	}
	if err != nil {
		return fmt.Errorf("object %s at %s: %w", o.id.Text(), c.address, err)
	}
	return nil
}

func (c *kmipCaller) verifyAttributes(o *kmipObject) error {
	response, err := c.do(store.GetAttributes, o.id, ttlv.Text(ttlv.AttributeName, "State"), ttlv.Text(ttlv.AttributeName, noteAttribute))
	var got objectState
	for _, a := range response.Fields(ttlv.Attribute) {
		if value := a.Field(ttlv.AttributeValue); a.Field(ttlv.AttributeName).Text() != noteAttribute {
			got.state = store.State(value.Enum())
		} else if got.notes++; value.Int() != int64(got.notes-1) {
			return fmt.Errorf("%w: note %d is %d", errInvariant, got.notes-1, value.Int())
		}
	}
	if err == nil && got != o.acknowledged && got != o.sent {
		return fmt.Errorf("%w: it is %+v, but %+v was acknowledged", errInvariant, got, o.acknowledged)
	}
	return err
}

// verifyValue checks that Locate finds an object and Get returns its value, or for a destroyed
// object that neither does.
func (c *kmipCaller) verifyValue(o *kmipObject, isDestroyed bool) error {
	filter := kc.Attribute(noteAttribute, ttlv.Integer(0, o.acknowledged.notes-1)).If(o.acknowledged.notes > 0)
	found, err := c.do(store.Locate, kc.Name(o.name), filter)
	if err != nil {
		return err
	}
	if !found.Equal(ttlv.Structure(ttlv.ResponsePayload, o.id.If(!isDestroyed))) {
		return fmt.Errorf("%w: it is %v, and Locate finds %d objects", errInvariant, o.acknowledged.state, len(found.Items))
	}
	response, err := c.do(store.Get, o.id)
	if failure, ok := errors.AsType[*kc.Failure](err); ok && isDestroyed && failure.Reason == kc.ItemNotFound {
		return nil
	}
	if o.value == nil {
		o.value = slices.Clone(kc.Material(response))
	}
	if err == nil && (isDestroyed || len(o.value) == 0 || !bytes.Equal(kc.Material(response), o.value)) {
		return fmt.Errorf("%w: it is %v, and Get returns a value that it should not", errInvariant, o.acknowledged.state)
	}
	return err
}

// switchOffOldVersions waits until all objects are under the current version of the root key, and
// switches the others off. The clients must be paused.
func (r *run) switchOffOldVersions(ctx context.Context) (err error) {
	manager := r.workload.kmipCallers[0].kms
	var newest []client.KeyVersion // its number is above the count after a takeover
	if newest, r.out.RootVersions, err = manager.Versions(ctx, adapterName, 1, 0); err == nil {
		_, err = manager.SetMinVersion(ctx, adapterName, newest[0].Number)
	}
	return err
}

// checkObjects checks the objects of all clients on every operational node. The clients must be
// paused.
func (r *run) checkObjects(ctx context.Context) error {
	r.out.Objects = 0
	for _, owner := range r.workload.kmipCallers {
		for _, o := range owner.objects {
			for _, c := range r.workload.kmipCallers {
				if err := r.retryUnanswered(ctx, func(context.Context) error { return c.verify(o) }); err != nil {
					r.out.Lost++
					return fmt.Errorf("KMIP %w", err)
				}
			}
		}
		r.out.Objects += len(owner.objects)
	}
	return nil
}
