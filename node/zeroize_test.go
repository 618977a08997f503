package node

import (
	"context"
	"crypto/ed25519"
	"errors"
	"strings"
	"sync"
	"testing"

	"tumbler/api/admin"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// testUnits has crypto units that exist only as data, and the lastKeyGuard of each.
type testUnits struct {
	t     *testing.T
	key   masterkey.Pattern
	keys  []ed25519.PrivateKey
	units []fsm.Unit
	nodes []*lastKeyGuard

	mu          sync.Mutex
	holds       []masterkey.Registers
	unreachable map[uint32]bool
	onAsk       func() // called before each call to another node
}

func newTestUnits(t *testing.T, units int) *testUnits {
	t.Helper()
	i := &testUnits{t: t, key: masterkey.Pattern{7}, unreachable: map[uint32]bool{}, onAsk: func() {}}
	for n := range units {
		public, private, err := ed25519.GenerateKey(nil)
		if err != nil {
			t.Fatal(err)
		}
		number := uint32(n + 1)
		i.keys = append(i.keys, private)
		i.units = append(i.units, fsm.Unit{Number: number, Identity: fsm.Identity(public), EnrolledBy: fsm.Digest{1}})
		i.holds = append(i.holds, masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: i.key, New: masterkey.NewRegisterEmpty})
		i.nodes = append(i.nodes, &lastKeyGuard{
			number: number, report: func(context.Context) ([]byte, error) { return i.report(number) },
			registers: func() masterkey.Registers { return i.registers(number) },
			instance:  func() (masterkey.Pattern, []fsm.Unit, error) { return i.key, i.units, nil },
			askAll: func(ctx context.Context, others []uint32) (answers []answer) {
				for _, other := range others {
					i.onAsk()
					a := answer{node: other, err: errors.New("no answer")}
					if !i.unreachable[other] {
						a.body, a.err = i.nodes[other-1].reportIfStaying(ctx)
					}
					answers = append(answers, a)
				}
				return answers
			},
		})
	}
	return i
}

func (i *testUnits) registers(number uint32) masterkey.Registers {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.holds[number-1]
}

func (i *testUnits) report(number uint32) ([]byte, error) {
	signed, err := order.SignStatement(&order.Statement{
		Kind: order.ReportOnly, Unit: number, Generation: 1, Report: &order.Report{Role: order.Operational, Registers: i.registers(number)},
	}, i.units[number-1].Identity, func(m []byte) []byte { return ed25519.Sign(i.keys[number-1], m) })
	if err != nil {
		i.t.Error(err)
		return nil, err
	}
	return signed.Encode()
}

func (i *testUnits) zeroize(number uint32, named string) error {
	return i.nodes[number-1].erase(i.t.Context(), named, func() error {
		i.mu.Lock()
		defer i.mu.Unlock()
		i.holds[number-1] = masterkey.Empty()
		return nil
	})
}

func TestLastMasterKeyCopyIsErasedByNameOnly(t *testing.T) {
	for name, without := range map[string]func(*testUnits){
		"the other does not answer": func(i *testUnits) { i.unreachable[2] = true },
		"the other is zeroized":     func(i *testUnits) { i.holds[1] = masterkey.Empty() },
		"the other has yet to activate it": func(i *testUnits) {
			i.holds[1] = masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: masterkey.Pattern{9}, New: masterkey.NewRegisterFullCommitted,
				NewPattern: i.key}
		},
		"the other is not enrolled":         func(i *testUnits) { i.units[1].EnrolledBy = fsm.Digest{} },
		"the other was removed":             func(i *testUnits) { i.units[1].UnenrolledBy = fsm.Digest{2} },
		"the other signs as somebody else":  func(i *testUnits) { i.keys[1] = i.keys[0] },
		"the other is about to be zeroized": func(i *testUnits) { i.nodes[1].erasing.Store(true) },
		"there is nobody else":              func(i *testUnits) { i.units = i.units[:1] },
		"the unit itself has yet to activate it": func(i *testUnits) {
			i.holds[0] = masterkey.Registers{Current: masterkey.CurrentRegisterEmpty, New: masterkey.NewRegisterFullCommitted, NewPattern: i.key}
			i.unreachable[2] = true
		},
	} {
		t.Run(name, func(t *testing.T) {
			i := newTestUnits(t, 2)
			without(i)
			for _, named := range []string{"", masterkey.Pattern{9}.String()} {
				if err := i.zeroize(1, named); !errors.Is(err, admin.ErrLastMasterKeyCopy) || !strings.Contains(err.Error(), "--destroy-master-key "+i.key.String()) {
					t.Errorf("named %q: %v", named, err)
				}
			}
			if i.registers(1) == masterkey.Empty() {
				t.Error("the unit was erased in spite of the error")
			}
			if err := i.zeroize(1, i.key.String()); err != nil || i.registers(1) != masterkey.Empty() {
				t.Errorf("with the pattern of the key to destroy, the unit was not erased: %v", err)
			}
		})
	}
	i := newTestUnits(t, 3)
	i.unreachable[2] = true
	for _, number := range []uint32{1, 1} { // unit 3 has the key; and then unit 1 has nothing to lose
		if err := i.zeroize(number, ""); err != nil {
			t.Error(err)
		}
		i.unreachable[3] = true
	}
}

// TestConcurrentZeroizeKeepsOneMasterKeyCopy: two administrators zeroize two units at the same
// time, and each unit asks the other one whether it has the master key.
func TestConcurrentZeroizeKeepsOneMasterKeyCopy(t *testing.T) {
	for range 200 {
		i := newTestUnits(t, 2)
		var both, ended sync.WaitGroup
		both.Add(2)
		i.onAsk = func() { both.Done(); both.Wait() } // so that both units ask at the same time
		for number := range uint32(2) {
			ended.Go(func() { _ = i.zeroize(number+1, "") })
		}
		ended.Wait()
		if i.registers(1) == masterkey.Empty() && i.registers(2) == masterkey.Empty() {
			t.Fatal("no unit has the master key any more")
		}
	}
}

func TestSecondZeroizeAtOnceIsRejected(t *testing.T) {
	i := newTestUnits(t, 2)
	var again error
	err := i.nodes[0].erase(t.Context(), "", func() error {
		again = i.zeroize(1, "")
		return nil
	})
	if err != nil || !errors.Is(again, admin.ErrNotAccepted) {
		t.Errorf("a call during another one must be rejected: the first returned %v, the second %v", err, again)
	}
}
