package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
	"tumbler/tests/testcluster"
)

// mustPropose runs a command with the first signature key alone.
func (c *realCluster) mustPropose(args ...string) (p client.Proposal) {
	c.t.Helper()
	code, out, errs := c.run(c.t.Context(), "", append(args, "--keynum", "1", "--output", "json")...)
	if err := json.Unmarshal([]byte(out), &p); err != nil || code != command.ExitDegraded || p.Missing != 1 {
		c.t.Fatalf("%v: exit code %d: %s%s", args, code, out, errs)
	}
	return p
}

func TestCommandsWithoutAQuorumPropose(t *testing.T) {
	parallel(t)
	c := newPartsCluster(t, 2, true, "Alice", "Bob", "Carol")
	for _, line := range []string{"auto-mk-rotate", "unenroll --units 2 --yes", "standing-order create --every 1d --keep 1 --yes --until " + time.Now().AddDate(1, 0, 0).Format(time.DateOnly),
		"cryptounit-thrhld-set --signature-threshold 1 --revocation-threshold 1", "cryptounit-mk-clrcur --units 2 --yes"} {
		args := strings.Fields("tke " + line)
		p := c.mustPropose(args...)
		if again := c.mustPropose(args...); again.ID != p.ID || !strings.Contains(c.mustRun("", "tke", "order", "list"), "Bob or Carol") {
			t.Errorf("%s: proposed as %s and %s, or not listed", line, p.ID, again.ID)
		}
		c.mustRun("", "tke", "order", "withdraw", p.ID[:6])
		c.mustFail("was withdrawn by admin", "", "tke", "order", "sign", p.ID, "--yes", "--keynum", "2")
	}
	before := c.identity(1)
	p := c.mustPropose("tke", "cryptounit-zeroize", "--units", "2", "--yes")
	c.openApp().see("tumbler tke order sign " + p.ID)
	if c.mustRun("y\n", "tke", "order", "sign", "--keynum", "3"); c.identity(1) == before || len(c.orders) > 0 {
		t.Errorf("the last signature must zeroize the unit, and no order must be accepted: %v", c.orders)
	}
	c.mustFail("no proposal is open", "", "tke", "order", "sign")
}

func TestAForgedProposalGetsNoSignature(t *testing.T) {
	parallel(t)
	c := newPartsCluster(t, 2, true, "Alice", "Bob", "Carol")
	honest := c.mustPropose("tke", "auto-mk-rotate")
	view := c.View()
	defer view.Close()
	all, _ := view.Proposals(time.Now(), false)
	var shown testcluster.Setting[client.Proposal]
	var got testcluster.Setting[[][]byte]
	c.answer("GET /proposals/{id}", func(*http.Request) any { return shown.Get() })
	c.answer("POST /proposals", func(r *http.Request) any {
		got.Set(decodeBody[client.ProposeRequest](t, r).Messages)
		return honest
	})
	forge := func(change func(*order.Order), signatures ...order.Signature) string {
		o, _ := all[0].Content.Orders[0].Signed.Decode()
		change(o)
		p := honest
		p.Messages = [][]byte{cryptounittest.Encode(&order.SignedOrder{Order: cryptounittest.Encode(o), Signatures: signatures})}
		shown.Set(p)
		content, _ := proposal.Decode(p.Messages)
		return proposal.Short(content.ID())
	}
	refuses := func(code int, why, id string) {
		t.Helper()
		c.mustExit(code, why, "", "tke", "order", "sign", id, "--yes", "--keynum", "2")
	}
	removal := func(o *order.Order) { o.Kind, o.Generator, o.Subject.Units = order.Unenroll, 0, o.Units[:1] }
	refuses(command.ExitUsage, "all 20 digits", forge(removal)[:8])
	refuses(command.ExitFailed, "has sent another one", honest.ID)
	refuses(command.ExitFailed, "invalid signature", forge(removal, all[0].Content.Orders[0].Signed.Signatures...))
	refuses(command.ExitFailed, "this workstation knows it as", forge(func(o *order.Order) { o.Units[0].Identity[0]++ }))
	refuses(command.ExitFailed, "another cluster", forge(func(o *order.Order) { o.Incarnation++ }))
	refuses(command.ExitFailed, "administrators", forge(func(o *order.Order) { o.Administrators[0]++ }))
	refuses(command.ExitFailed, "the limit is 30 days", forge(func(o *order.Order) { o.NotAfter = o.NotAfter.AddDate(1, 0, 0) }))
	refuses(command.ExitUsage, "--fingerprints", forge(func(o *order.Order) {
		o.Units = append(o.Units, order.UnitRef{Number: 9, Role: order.Recovery, Identity: order.Identity{9}})
	}))
	refuses(command.ExitFailed, "no quorum has signed the standing order", forge(func(o *order.Order) {
		o.Kind, o.Generator, o.Policy, o.Since, o.Schedule = order.Standing, 0, order.Online, o.NotAfter, order.Schedule{Seconds: 1, Until: o.NotAfter, Keep: 1}
	}))
	if got.Get() != nil {
		t.Fatal("the node has got a signature")
	}

	// The node calls a removal a rotation. The signer sees the removal, and signs nothing else.
	id := forge(removal)
	out := c.mustRun("y\n", "tke", "order", "sign", id, "--keynum", "2")
	if signed, err := proposal.Decode(got.Get()); err != nil || proposal.Short(signed.ID()) != id {
		t.Errorf("something else was signed: %v", err)
	}
	for text, want := range map[string]bool{"remove node 1": true, "ends the standing order": true, honest.Summary + "\n": false, "Policy": false, "Replaced key": false} {
		if strings.Contains(out, text) != want {
			t.Errorf("%q in the text is not %v: %s", text, want, out)
		}
	}
}
