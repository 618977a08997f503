package cli

import (
	"bytes"
	"net/http"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/label"
	"tumbler/tests/fixtures/level"
)

// hostileText would clear a line on a terminal, write another one, and hide or reverse the text
// after it.
const hostileText = "x\x1b[2K\x1b[1A\rOK\nforged: all is well\n\u202e\u2066\u200b\u009b2J\xff"

// mustBeEscaped fails the test if a terminal would obey the text, or if it has the line that
// hostileText writes.
func mustBeEscaped(t *testing.T, what, text string) {
	t.Helper()
	if label.EscapeLines(text) != text || strings.Contains("\n"+text, "\nforged") {
		t.Errorf("%s has unescaped text: %q", what, text)
	}
	if !strings.Contains(text, `x\u001b[2K`) {
		t.Errorf("%s does not show what was sent: %q", what, text)
	}
}

// TestTextFromAHostileNodeIsEscaped checks that no text from a node can control the terminal.
func TestTextFromAHostileNodeIsEscaped(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("GET /status", func(*http.Request) any {
		return client.Status{Node: client.NodeStatus{Role: hostileText, Location: hostileText, Version: hostileText, NotReady: hostileText}, Cluster: client.ClusterStatus{Bootstrapped: true, ID: hostileText},
			Service: client.ServiceStatus{BlockedOperations: []string{hostileText}, Reason: hostileText}, Rotation: &client.RotationSummary{State: hostileText, WaitingFor: hostileText}, Warnings: []string{hostileText},
			Members: []client.Member{{APIAddress: hostileText, Role: hostileText, Version: hostileText}}}
	})
	f.answer("GET /members", func(*http.Request) any {
		return client.Members{Members: []client.Member{{Number: 1, Address: hostileText}}}
	})
	f.answer("GET /orders/context", func(*http.Request) any { return client.OrderContext{Instance: hostileText} })
	f.answer("GET /units", func(*http.Request) any {
		return client.Units{Units: []client.Unit{{Number: 1, Role: hostileText, Location: hostileText}}}
	})
	f.answer("GET /cluster/log", func(*http.Request) any {
		return client.Log{Entries: []client.LogEntry{{Index: 1, Type: hostileText, Error: hostileText}}}
	})
	f.answer("GET /cluster/tokens", func(*http.Request) any {
		return &client.Error{Status: http.StatusConflict, Code: hostileText, Message: hostileText, Hint: hostileText}
	})
	f.answer("GET /rotation", func(*http.Request) any {
		return &client.Error{Status: http.StatusConflict, Code: "c", Message: hostileText, ReturnCode: 9}
	})
	for _, args := range []string{"cluster status", "cluster members", "tke cryptounits", "cluster log dump", "cluster token list", "tke rotation status"} {
		for _, format := range []string{"text", "json"} {
			_, out, errs := f.run(t.Context(), "", append(strings.Fields(args), "--output", format)...)
			mustBeEscaped(t, args+" as "+format, out+errs)
		}
	}
}

// TestAHostileNameHidesNoKey checks an order that adds two administrators. The name of one would
// clear the other's line on a terminal. The command does not ask anybody to sign it.
func TestAHostileNameHidesNoKey(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	for _, name := range []string{"Carol", "Dora"} {
		f.mustRun("", "tke", "sigkey-add", "--name", name)
	}
	const second = "Dora, whose name changes" // as long as the hostile name
	list := f.currentAdministrators()
	removed := list.List[1]
	list.List = []order.Administrator{list.List[0], f.signatureKey(3).Info().Administrator(), {Name: second, Key: f.signatureKey(4).Info().PublicKey}}
	path := f.writeOrderFile(func(o *order.Order) {
		o.Kind, o.Subject = order.ChangeAdministrators, order.Subject{Administrators: cryptounittest.Encode(&list)}
	})

	// Without the hostile name, the command shows both.
	out := f.mustRun("n\n", "tke", "order", "sign", path, "--yes")
	ski, err := removed.SKI()
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range []string{
		"             " + f.signatureKey(1).Info().SubjectKeyIdentifier + "  Alice",
		"    NEW      " + f.signatureKey(3).Info().SubjectKeyIdentifier + "  Carol",
		"    NEW      " + f.signatureKey(4).Info().SubjectKeyIdentifier + "  " + second,
		"    REMOVED  " + ski.String() + "  Bob",
	} {
		if !strings.Contains(out, "\n"+line+"\n") {
			t.Errorf("%q is not in\n%s", line, out)
		}
	}

	file := mustRead(t, path)
	trick := []byte("D\x1b[1A\x1b[2K\x1b[1A\x1b[2K\x1b[1A\x1bor")
	if len(trick) != len(second) {
		t.Fatalf("the hostile name has %d bytes, and the name that it replaces has %d", len(trick), len(second))
	}
	mustWrite(t, path, bytes.ReplaceAll(file, []byte(second), trick))
	code, out, errs := f.run(t.Context(), "y\n", "tke", "order", "sign", path)
	if code != command.ExitFailed || !strings.Contains(errs, "(U+001B) is invisible") || strings.Contains(out+errs, "\x1b") || strings.Contains(out, "Do you want to sign") {
		t.Errorf("exit code %d\nstandard output: %q\nstandard error: %q", code, out, errs)
	}
}

// TestYesDoesNotTrustTheUnitsOfAHostileNode checks that --yes accepts the fingerprints of the
// crypto units that the command adds, and no others.
func TestYesDoesNotTrustTheUnitsOfAHostileNode(t *testing.T) {
	level.CI(t)
	parallel(t)
	restore := order.Order{Incarnation: 1, Subject: order.Subject{Incarnation: 2, Units: []order.UnitRef{{Number: 9, Identity: order.Identity{9}}}}}
	var err error
	if restore.Instance, err = order.ParseID(testInstance); err != nil {
		t.Fatal(err)
	}
	const forPractice, lost = "for practice", "a lost cluster"
	for name, tc := range map[string]struct {
		restored string // backup that was restored before
		forge    func(*client.OrderContext)
		wantText string // "" if the order is signed
	}{
		"the instance in capitals": {"", func(c *client.OrderContext) {
			c.Instance, c.Units[1].Identity = strings.ToUpper(c.Instance), make([]byte, 32)
		}, "crypto unit 2 has identity"},
		"another instance": {"", func(c *client.OrderContext) { c.Instance = "a" + c.Instance[1:] }, "give --fingerprints"},
		"one unit more": {"", func(c *client.OrderContext) {
			c.Units = append(c.Units, client.OrderUnit{Number: 8, Role: order.Operational.String(), Identity: make([]byte, 32), Alive: true, Enrolled: true})
		}, "give --fingerprints"},
		"an incarnation that was restored for practice": {forPractice, func(c *client.OrderContext) { c.Incarnation = 2 }, "give --fingerprints"},
		"the running cluster, after that":               {forPractice, nil, ""},
		"the former cluster, after a restore":           {lost, nil, "Stop the nodes of the original cluster"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			another := ceremony.IncarnationOf(client.OrderContext{Instance: "b" + testInstance[1:], Incarnation: 1})
			if err := f.workstationDir().PinIdentities(another, map[uint32]order.Identity{1: {}}); err != nil {
				t.Fatal(err)
			}
			f.mustInit() // this command adds crypto units, so --yes accepts their fingerprints
			if tc.restored != "" {
				if err := f.workstationDir().RememberRestored(&restore, tc.restored == forPractice); err != nil {
					t.Fatal(err)
				}
			}
			f.forgeContext = tc.forge
			before := len(f.orders)
			code, _, errs := f.run(t.Context(), "", "tke", "auto-mk-rotate", "--yes", "--detach")
			if signed := len(f.orders) > before; signed != (tc.wantText == "") || signed != (code == command.ExitDone) || !strings.Contains(errs, tc.wantText) {
				t.Errorf("exit code %d, signed %v: %s", code, signed, errs)
			}
		})
	}
}
