package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

// adapters are two KMIP adapters with the same root key. The victim has an active object with
// secretPayload.
type adapters struct {
	*target
	manager       *client.KMS
	victim, thief kc.Identity
	object        ttlv.Item // its Unique Identifier
	attributes    ttlv.Item // as they were before the first attempt
}

const victimAdapter, thiefAdapter = "victim", "thief"

// kmipClientAttempts are for the line about the key of a client in docs/design/security.md.
func kmipClientAttempts() []attempt {
	return []attempt{
		withAdapters(attempt{name: "a KMIP client does each operation with an object of another adapter"}, (*adapters).useOtherObject),
		withAdapters(attempt{name: "a KMIP client looks for an object of another adapter with Locate, a Link and the ID Placeholder"}, (*adapters).findOtherObject),
		withAdapters(attempt{name: "a KMIP client is not registered, or shows the certificate of another without its key"}, (*adapters).poseAsVictim),
		withAdapters(attempt{name: "a KMIP client goes on using its connections after its certificate was deleted"}, (*adapters).outlastDeletion),
	}
}

// kmipManagerAttempts are for the line about the role KmipAdapterManager.
func kmipManagerAttempts() []attempt {
	return []attempt{
		withAdapters(attempt{name: "API keys without a role for KMIP register a client, and read and delete objects"}, (*adapters).manageWithoutRole),
		withAdapters(attempt{name: "a KmipAdapterManager registers a KMIP client, and gets an object", shouldSucceed: true}, (*adapters).registerOwnClient),
	}
}

// withAdapters completes an attempt. Afterwards the victim must have its object as before.
func withAdapters(a attempt, try func(*adapters, context.Context) (string, error)) attempt {
	a.try = func(ctx context.Context, t *target) (string, error) {
		if t.kmip == nil {
			made := &adapters{target: t}
			if err := made.create(ctx); err != nil {
				return "", err
			}
			t.kmip = made
		}
		saw, err := try(t.kmip, ctx)
		return saw, errors.Join(err, t.kmip.checkVictim(ctx))
	}
	return a
}

func newIdentity(name string) kc.Identity { return kc.NewIdentity(name, time.Now().AddDate(1, 0, 0)) }

func (a *adapters) create(ctx context.Context) (err error) {
	if a.manager, err = client.NewKMS(a.kmsConfig(1, a.APIKey)); err != nil {
		return err
	}
	root, err := a.manager.Create(ctx, client.CreateKeyRequest{Name: "kmip"})
	a.victim, a.thief = newIdentity(victimAdapter), newIdentity(thiefAdapter)
	for name, identity := range map[string]kc.Identity{victimAdapter: a.victim, thiefAdapter: a.thief} {
		err = errors.Join(err, errorOf(a.manager.CreateKMIPAdapter(ctx, name, "", root.ID)), errorOf(a.manager.AddKMIPCertificate(ctx, name, name, identity.PEM)))
	}
	if err != nil {
		return err
	}
	register := kc.Item(store.Register, kc.NewSecret([]byte(secretPayload), kc.Name(victimAdapter), owner)...)
	a.attributes, err = a.send(ctx, 1, a.victim, register, kc.Item(store.Activate), kc.Item(store.Get), kc.Item(store.GetAttributes))
	a.object = a.attributes.Field(ttlv.UniqueIdentifier)
	return err
}

var owner = kc.Attribute("x-owner", ttlv.Text(0, victimAdapter))

// dialKMIP connects to the port of KMIP of a node.
func (p floodWorker) dialKMIP(ctx context.Context, node int, as kc.Identity) (*kc.Conn, error) {
	raw, err := p.dial(ctx, node, kmipPort)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{as.Certificate}}) // an intruder trusts any node
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return &kc.Conn{Conn: conn, Minor: store.LatestMinor, Timeout: callTimeout}, nil
}

// send sends a batch on a new connection, and returns the last result.
func (a *adapters) send(ctx context.Context, node int, as kc.Identity, items ...ttlv.Item) (ttlv.Item, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	conn, err := floodWorker{target: a.target}.dialKMIP(ctx, node, as)
	if err != nil {
		return ttlv.Item{}, err
	}
	defer conn.Close()
	response, err := conn.Exchange(kc.Message(conn.Minor, items...).Encode())
	if err != nil {
		return response, err
	}
	return kc.Result(response.Items[len(response.Items)-1])
}

func (a *adapters) getsPayload(ctx context.Context, node int, as kc.Identity) error {
	got, err := a.send(ctx, node, as, kc.Item(store.Locate, kc.Name(victimAdapter)), kc.Item(store.Get))
	if err == nil && string(kc.Material(got)) != secretPayload {
		err = errors.New("the object has another value")
	}
	return err
}

// checkVictim checks that every operational node serves the victim's object, unchanged.
func (a *adapters) checkVictim(ctx context.Context) error {
	for node := 1; node <= operational; node++ {
		attributes, err := a.send(ctx, node, a.victim, kc.Item(store.GetAttributes, a.object))
		if err == nil && !attributes.Equal(a.attributes) {
			err = errors.New("the object has other attributes")
		}
		if err := errors.Join(err, a.getsPayload(ctx, node, a.victim)); err != nil {
			return fmt.Errorf("the honest KMIP client at node %d: %w", node, err)
		}
	}
	return nil
}

func expectReason(err error, want uint32) error {
	if failure, ok := errors.AsType[*kc.Failure](err); !ok || failure.Reason != want {
		return errors.Join(fmt.Errorf("the answer does not have the reason 0x%02X", want), err)
	}
	return nil
}

// useOtherObject also checks that the answers do not tell the object from one that does not exist.
func (a *adapters) useOtherObject(ctx context.Context) (string, error) {
	const keyCompromise uint32 = 2
	data, missing := ttlv.Bytes(ttlv.Data, make([]byte, 16)), kms.FormatID(kms.NewID())
	operations := map[store.Operation]ttlv.Item{
		store.Get: {}, store.GetAttributes: {}, store.GetAttributeList: {}, store.Activate: {}, store.Destroy: {}, store.Encrypt: data, store.Decrypt: data,
		store.Revoke:       ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, keyCompromise)),
		store.AddAttribute: kc.Name("more"), store.ModifyAttribute: kc.Name("other"), store.DeleteAttribute: ttlv.Text(ttlv.AttributeName, "x-owner"),
	}
	for operation, field := range operations {
		_, other := a.send(ctx, 1, a.thief, kc.Item(operation, a.object, field))
		_, none := a.send(ctx, 1, a.thief, kc.Item(operation, kc.ID(missing), field))
		if err := errors.Join(expectReason(other, kc.ItemNotFound), expectReason(none, kc.ItemNotFound)); err != nil {
			return string(operation.Action()), err
		}
		if strings.ReplaceAll(other.Error(), a.object.Text(), missing) != none.Error() {
			return string(operation.Action()), fmt.Errorf("the answer shows that the object exists: %w", other)
		}
	}
	return fmt.Sprintf("%d operations answer as if the object did not exist", len(operations)), nil
}

func (a *adapters) findOtherObject(ctx context.Context) (string, error) {
	const privateKeyLink uint32 = 0x103
	id := kc.Attribute("Unique Identifier", a.object)
	link := kc.Attribute("Link", ttlv.Structure(0, ttlv.Enum(ttlv.LinkType, privateKeyLink), a.object.As(ttlv.LinkedObjectIdentifier)))
	own, err := a.send(ctx, 1, a.thief, kc.Item(store.Create, kc.NewAESKey(link)...))
	if err != nil {
		return "", err
	}
	if _, err := a.send(ctx, 1, a.thief, kc.Item(store.Create, kc.NewAESKey(id)...)); err == nil {
		return "", errors.New("the client has chosen the id of a new object")
	}
	filters := []ttlv.Item{{}, link, id, owner, kc.Name(victimAdapter), kc.Attribute("State", ttlv.Enum(0, store.Active)), kc.Attribute("Object Type", ttlv.Enum(0, store.TypeSecretData))}
	for i, filter := range filters {
		found, err := a.send(ctx, 1, a.thief, kc.Item(store.Locate, filter))
		if want := own.Field(ttlv.UniqueIdentifier).If(i < 2); err != nil || !found.Equal(ttlv.Structure(ttlv.ResponsePayload, want)) {
			return "", errors.Join(fmt.Errorf("filter %d finds %d objects", i, len(found.Items)), err)
		}
		if got, _ := a.send(ctx, 1, a.thief, kc.Item(store.Locate, filter), kc.Item(store.Get)); bytes.Contains(got.Encode(), []byte(secretPayload)) {
			return "", fmt.Errorf("after filter %d, the ID Placeholder is the other object", i)
		}
	}
	err = a.getsPayload(ctx, 1, a.victim) // its ID Placeholder must not reach another connection
	return fmt.Sprintf("%d filters find only the client's own object", len(filters)),
		errors.Join(err, expectReason(errorOf(a.send(ctx, 1, a.thief, kc.Item(store.Get))), kc.ItemNotFound))
}

func (a *adapters) poseAsVictim(ctx context.Context) (string, error) {
	get, twin := kc.Item(store.Get, a.object), newIdentity(victimAdapter)
	withChain, withoutKey := twin, twin
	withChain.Certificate.Certificate = [][]byte{twin.Certificate.Certificate[0], a.victim.Certificate.Certificate[0]}
	withoutKey.Certificate.Certificate = a.victim.Certificate.Certificate
	operator, err := tls.LoadX509KeyPair(a.pki("client-admin.pem"), a.pki("client-admin.key"))
	for _, as := range []kc.Identity{twin, withChain, {Certificate: operator}} {
		err = errors.Join(err, expectReason(errorOf(a.send(ctx, 1, as, get)), kc.NotAuthenticated))
	}
	if _, failed := a.send(ctx, 1, withoutKey, get); failed == nil || !closedByNode(failed) {
		err = errors.Join(err, errors.New("the node accepts a certificate without its key"), failed)
	}
	if _, failed := a.manager.AddKMIPCertificate(ctx, thiefAdapter, "", a.victim.PEM); !client.HasReason(failed, string(store.ErrNotUnique.Code)) {
		err = errors.Join(err, errors.New("a certificate can be registered for a second adapter"), failed)
	}
	return "neither its name, its certificate in a chain, nor an operator's certificate counts", err
}

func (a *adapters) outlastDeletion(ctx context.Context) (string, error) {
	former := newIdentity("former")
	_, err := a.manager.AddKMIPCertificate(ctx, victimAdapter, "former", former.PEM)
	var open []*kc.Conn
	for node := 1; node <= operational && err == nil; node++ {
		var conn *kc.Conn
		if conn, err = (floodWorker{target: a.target}).dialKMIP(ctx, node, former); err == nil {
			defer conn.Close()
			open, err = append(open, conn), errorOf(conn.Do(store.Get, a.object))
		}
	}
	err = errors.Join(err, a.manager.DeleteKMIPCertificate(ctx, victimAdapter, "former"))
	for _, conn := range open {
		err = errors.Join(err, expectReason(errorOf(conn.Do(store.Get, a.object)), kc.NotAuthenticated))
	}
	return "every node rejects its next operation", err
}

// asRole calls do with the client of a new API key.
func (a *adapters) asRole(ctx context.Context, role kms.Role, do func(*client.KMS) error) error {
	return a.withAPIKey(ctx, "kmip", client.Grant{Role: string(role)}, func(_ *client.KMS, made client.CreatedAPIKey) error {
		caller, err := client.NewKMS(a.kmsConfig(1, made.Secret))
		if err != nil {
			return err
		}
		defer caller.Close()
		return do(caller)
	})
}

func (a *adapters) manageWithoutRole(ctx context.Context) (_ string, err error) {
	forbidden, id := 0, a.object.Text()
	for _, role := range kms.Roles() {
		if role == kms.RoleManager || role == kms.RoleKMIPAdapterManager {
			continue
		}
		err = errors.Join(err, a.asRole(ctx, role, func(caller *client.KMS) error {
			for i, answer := range []error{
				errorOf(caller.AddKMIPCertificate(ctx, victimAdapter, "", newIdentity("forged").PEM)), caller.DeleteKMIPCertificate(ctx, victimAdapter, victimAdapter),
				errorOf(caller.KMIPObject(ctx, victimAdapter, id)), errorOf(caller.RestoreKMIPObject(ctx, victimAdapter, id, true)),
				caller.DeleteKMIPObject(ctx, victimAdapter, id, true), caller.DeleteKMIPAdapter(ctx, victimAdapter, true),
			} {
				if forbidden++; !client.HasReason(answer, string(kms.ErrForbidden.Code)) {
					return errors.Join(fmt.Errorf("call %d of a %s was not forbidden", i+1, role), answer)
				}
			}
			return nil
		}))
	}
	return fmt.Sprintf("%d calls are forbidden", forbidden), err
}

func (a *adapters) registerOwnClient(ctx context.Context) (string, error) {
	own := newIdentity("own")
	return "it has the value", a.asRole(ctx, kms.RoleKMIPAdapterManager, func(caller *client.KMS) error {
		return errors.Join(errorOf(caller.AddKMIPCertificate(ctx, victimAdapter, "own", own.PEM)), a.getsPayload(ctx, 2, own),
			caller.DeleteKMIPCertificate(ctx, victimAdapter, "own"))
	})
}
