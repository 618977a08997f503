package operations_test

import (
	"crypto/ed25519"
	"encoding/hex"
	"errors"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestForgedMessagesDoNotAdvanceARotation proposes statements, a cancel order and an approval with
// invalid signatures, as an attacker on the host of a member can do. The cluster must reject them,
// and the rotation must continue.
func TestForgedMessagesDoNotAdvanceARotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	const compromised, victim = 1, 2
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(20)
	c.TransferLeadership(3)
	mustReject := func(t *testing.T, state string, command fsm.Command) {
		t.Helper()
		data, err := fsm.Encode(command, fsm.NewRequestID(0))
		if err != nil {
			t.Fatal(err)
		}
		if err := c.ProposeFromCompromisedHost(compromised, data); !errors.Is(err, fsm.ErrSignature) {
			t.Errorf("the cluster should reject the forged %T in state %s because of its signature, but returns: %v", command, state, err)
		}
		if now := c.Rotation().State; now != state {
			t.Errorf("the forged %T changed the state of the rotation from %s to %s", command, state, now)
		}
	}
	c.Sub("BeforeTheCutover", func(t *testing.T) {
		release := c.BlockAtFailpoint("committing", victim)
		c.StartRotation("--hold")
		c.WaitRotationState(client.StateCommitting)
		mustReject(t, client.StateCommitting, forgedStatement(t, c, victim, order.Committed))
		mustReject(t, client.StateCommitting, forgedCancel(t, c))
		mustReject(t, client.StateCommitting, forgedApproval(t, c))
		release()
		c.WaitRotationState(client.StateRewrapped)
	})
	c.Sub("AfterTheCutover", func(t *testing.T) {
		release := c.BlockAtFailpoint("activating", victim)
		ended := runInBackground(c, "tke", "rotation", "activate", "--keynum", "1")
		c.WaitRotationState(client.StateActivating)
		mustReject(t, client.StateActivating, forgedStatement(t, c, victim, order.Activated))
		release()
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		c.WaitRotationState(client.StateComplete)
		c.MustHaveMasterKey(c.Rotation().PatternAfter)
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
}

// forgedStatement returns a statement of a crypto unit about the open rotation, with an invalid
// signature.
func forgedStatement(t *testing.T, c *harness.Cluster, unit uint32, kind order.StatementKind) *fsm.SubmitStatement {
	t.Helper()
	o, digest, now := openOrder(t, c)
	named, _ := o.Unit(unit)
	signed, err := order.SignStatement(&order.Statement{
		Kind: kind, Cluster: o.Cluster, Incarnation: o.Incarnation, Order: digest, Unit: unit, Generation: 1 << 40, Pattern: parsePattern(t, now.Pattern),
	}, named.Identity, func([]byte) []byte { return make([]byte, ed25519.SignatureSize) })
	if err != nil {
		t.Fatal(err)
	}
	der, err := signed.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return &fsm.SubmitStatement{Statement: der, At: fsm.TimeOf(time.Now())}
}

// forgedCancel returns an order that cancels the open rotation. Its signatures are copied from the
// order of the rotation, so they are invalid here.
func forgedCancel(t *testing.T, c *harness.Cluster) *fsm.SubmitOrder {
	t.Helper()
	o, digest, now := openOrder(t, c)
	accepted, err := order.DecodeSignedOrder(now.Order)
	if err != nil {
		t.Fatal(err)
	}
	o.Kind, o.Generator, o.Subject, o.Number = order.Cancel, 0, order.Subject{Order: digest, OrderNumber: o.Number}, o.Number+1
	forged := order.SignedOrder{Order: cryptounittest.Encode(o), Signatures: accepted.Signatures}
	return &fsm.SubmitOrder{Order: cryptounittest.Encode(&forged), At: fsm.TimeOf(time.Now())}
}

// forgedApproval returns an approval of the activation. Its signatures are copied from the order of
// the rotation, so they are invalid here.
func forgedApproval(t *testing.T, c *harness.Cluster) *fsm.SubmitApproval {
	t.Helper()
	o, digest, now := openOrder(t, c)
	accepted, err := order.DecodeSignedOrder(now.Order)
	if err != nil {
		t.Fatal(err)
	}
	approval := order.Approval{Step: order.StepActivate, Cluster: o.Cluster, Incarnation: o.Incarnation, Order: digest, Pattern: parsePattern(t, now.Pattern)}
	forged := order.SignedApproval{Approval: cryptounittest.Encode(&approval), Signatures: accepted.Signatures}
	return &fsm.SubmitApproval{Order: digest, Approval: cryptounittest.Encode(&forged), At: fsm.TimeOf(time.Now())}
}

func openOrder(t *testing.T, c *harness.Cluster) (*order.Order, order.Digest, *client.OpenOrder) {
	t.Helper()
	known, err := c.Admin().OrderContext(t.Context())
	if err != nil || known.Open == nil {
		t.Fatalf("no order is open: %v", err)
	}
	signed, err := order.DecodeSignedOrder(known.Open.Order)
	if err != nil {
		t.Fatal(err)
	}
	o, err := signed.Decode()
	if err != nil {
		t.Fatal(err)
	}
	return o, signed.Digest(), known.Open
}

func parsePattern(t *testing.T, text string) (p masterkey.Pattern) {
	t.Helper()
	b, err := hex.DecodeString(text)
	if err != nil || len(b) != len(p) {
		t.Fatalf("%q is not a verification pattern: %v", text, err)
	}
	copy(p[:], b)
	return p
}
