package harness

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"tumbler/api/client"
)

// Rotation returns the status of the current rotation, or of the last one.
func (c *Cluster) Rotation() (status client.RotationStatus) {
	c.t.Helper()
	admin := c.Admin()
	c.WaitFor("the rotation's status", func() (bool, string) {
		var err error
		status, err = admin.Rotation(c.t.Context())
		return err == nil, fmt.Sprint(err)
	})
	return status
}

// StartRotation signs and submits an order for a rotation, and returns when the cluster has
// accepted the order. Afterwards WaitRotationState and WaitRotation watch this rotation.
func (c *Cluster) StartRotation(flags ...string) {
	c.t.Helper()
	out := c.MustRun(append([]string{"tke", "auto-mk-rotate", "--detach", "--output", "json"}, flags...)...)
	var accepted struct {
		Digest string `json:"digest"`
	}
	if err := json.Unmarshal([]byte(out[max(strings.Index(out, "{"), 0):]), &accepted); err != nil || accepted.Digest == "" {
		c.t.Fatalf("the output has no digest of the rotation: %s", out)
	}
	c.orderDigest = accepted.Digest
}

// StartSlowRotation starts a rotation that allows every call, rewraps one key a second, and waits
// for an approval before its cutover.
func (c *Cluster) StartSlowRotation() {
	c.t.Helper()
	var release []func()
	for _, number := range c.All() {
		release = append(release, c.BlockAtFailpoint("before-partition-note", number))
	}
	c.StartRotation("--policy", "online", "--hold")
	c.MustRun("tke", "rotation", "throttle", "1")
	for _, f := range release {
		f()
	}
	c.WaitRotationState(client.StateRewrapping)
}

// WaitRotationState waits until the rotation is in one of the states, and returns its status. It
// fails the test if the rotation is blocked, or ends in another state.
func (c *Cluster) WaitRotationState(states ...string) (status client.RotationStatus) {
	c.t.Helper()
	return c.pollRotation(c.Admin(), fmt.Sprintf("the rotation to be %v", states), func(s client.RotationStatus) bool {
		for _, state := range states {
			if s.State == state {
				return true
			}
		}
		if s.State == client.StateBlocked || client.Finished(s.State) {
			c.t.Fatalf("the rotation is in state %s (%s), but should reach %v", s.State, s.WaitingFor, states)
		}
		return false
	})
}

// WaitRotation waits until holds returns true for the status of the rotation. It reads the status
// from one node, each time that it changes.
func (c *Cluster) WaitRotation(node uint32, what string, holds func(client.RotationStatus) bool) client.RotationStatus {
	c.t.Helper()
	return c.pollRotation(c.Admin(node), what, holds)
}

func (c *Cluster) pollRotation(admin *client.Client, what string, holds func(client.RotationStatus) bool) client.RotationStatus {
	c.t.Helper()
	var version uint64
	var last string
	again := time.NewTicker(20 * time.Millisecond)
	defer again.Stop()
	for deadline := time.Now().Add(waitTimeout); time.Now().Before(deadline); {
		c.mustNotHaveEnded(what)
		status, err := admin.WaitRotation(c.t.Context(), version, time.Second)
		if err != nil {
			last = err.Error()
			<-again.C
			continue
		}
		if status.Order == nil || status.Order.Digest != c.orderDigest {
			version, last = status.Version, "another order"
			continue
		}
		if holds(status) {
			return status
		}
		version, last = status.Version, fmt.Sprintf("%s (%s): %d of %d rewrapped, %d verified; %+v", status.State, status.WaitingFor,
			status.Keys.Rewrapped, status.Keys.Total, status.Keys.Verified, status.Units)
	}
	c.t.Fatalf("waited %v for %s. Last state: %s", waitTimeout, what, last)
	return client.RotationStatus{}
}

// StateEnteredAt returns when the rotation entered a state.
func StateEnteredAt(s client.RotationStatus, state string) (time.Time, bool) {
	for _, t := range s.Times {
		if t.State == state {
			return t.At, true
		}
	}
	return time.Time{}, false
}

// MustHaveEqualDigests fails the test unless all nodes answer, and have the same replicated state.
func (c *Cluster) MustHaveEqualDigests() {
	c.t.Helper()
	report, err := c.Admin().Digest(c.t.Context())
	if err != nil {
		c.t.Fatalf("cluster digest: %v", err)
	}
	for _, n := range report.Nodes {
		if n.Error != "" || n.Diverged {
			c.t.Fatalf("node %d and the others do not agree on the state at index %d: %+v", n.Number, report.Index, report.Nodes)
		}
	}
	if !report.Agreed || len(report.Nodes) != len(c.Nodes) {
		c.t.Fatalf("not all nodes agree on the state at index %d: %+v", report.Index, report.Nodes)
	}
}

// MustHaveMasterKey fails the test unless every crypto unit has the master key with this
// verification pattern in its current register, and an empty new register.
func (c *Cluster) MustHaveMasterKey(pattern string) {
	c.t.Helper()
	units, err := c.Admin().Units(c.t.Context())
	if err != nil {
		c.t.Fatal(err)
	}
	for _, u := range units.Units {
		if u.Registers.Current.Pattern != pattern || u.Registers.New.State != client.RegisterEmpty || u.Fenced || u.Error != "" {
			c.t.Errorf("crypto unit %d does not have only the master key %s: %+v %s", u.Number, pattern, u.Registers, u.Error)
		}
	}
	if len(units.Units) != len(c.Nodes) {
		c.t.Errorf("%d crypto units, want %d", len(units.Units), len(c.Nodes))
	}
}

// MustCancelRotation cancels the rotation with the signature of one administrator, and waits until
// the rotation is cancelled.
func (c *Cluster) MustCancelRotation() {
	c.t.Helper()
	c.MustRun("tke", "rotation", "cancel", "--keynum", "1", "--yes")
	c.WaitRotationState(client.StateCancelled)
}

// MustCompleteRotation waits until all keys are rewrapped, approves the activation, and waits until
// the rotation is complete. Then it checks the master key of every crypto unit, the receipt, the
// state of all nodes, and every key.
func (c *Cluster) MustCompleteRotation(keys *Keys) {
	c.t.Helper()
	c.WaitRotationState(client.StateRewrapped)
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	status := c.WaitRotationState(client.StateComplete)
	if status.Keys.Rewrapped != status.Keys.Total || status.Keys.Verified != status.Keys.Total || status.Keys.Total < uint64(keys.Len()) {
		c.t.Fatalf("the test created %d keys. The rotation has %d keys, rewrapped %d, and verified %d", keys.Len(), status.Keys.Total, status.Keys.Rewrapped, status.Keys.Verified)
	}
	c.MustHaveMasterKey(status.PatternAfter)
	c.MustVerifyReceipt()
	keys.MustUnwrapAll()
	c.MustHaveEqualDigests()
}

// MustVerifyReceipt verifies the receipt of the last order like an auditor, who has only the
// receipt and the list of administrators. It returns the output of the command that verifies.
func (c *Cluster) MustVerifyReceipt() string {
	c.t.Helper()
	dir := c.t.TempDir()
	receipt, list := filepath.Join(dir, "receipt"), filepath.Join(dir, "administrators.der")
	c.MustRun("tke", "rotation", "receipt", "--out", receipt)
	if err := os.WriteFile(list, []byte(c.ReadFile("tke/administrators-"+c.Instance+".der")), 0o600); err != nil {
		c.t.Fatal(err)
	}
	audit := exec.CommandContext(c.t.Context(), c.Binary(), "tke", "rotation", "receipt", "--verify", receipt, "--administrators", list)
	audit.Env, audit.Dir = []string{"PATH=" + os.Getenv("PATH"), "GORACE=" + os.Getenv("GORACE"), "PLANTED_BUG=" + os.Getenv("PLANTED_BUG")}, dir
	out, err := audit.CombinedOutput()
	if err != nil {
		c.t.Fatalf("the receipt is not valid: %v\n%s", err, out)
	}
	return string(out)
}

// PartlyRewrapped reports whether some keys are rewrapped, and some are not.
func PartlyRewrapped(s client.RotationStatus) bool {
	return s.State == client.StateRewrapping && s.Keys.Rewrapped > 0 && s.Keys.Rewrapped < s.Keys.Total
}

// MustAddParts generates random key parts in files of the workstation, and returns their KEYNUMs.
func (c *Cluster) MustAddParts(count int) []string {
	c.t.Helper()
	var keyNums []string
	for range count {
		keyNums = append(keyNums, c.parseKeyNum(c.MustRun("tke", "mk-add", "--random", "--description", "a key part", "--output", "json")))
	}
	return keyNums
}

// MustAddCardPart generates a random key part on a smart card, and returns its KEYNUM.
func (c *Cluster) MustAddCardPart(uri, description string) string {
	c.t.Helper()
	return c.parseKeyNum(c.MustRun("tke", "mk-add", "--random", "--card", uri, "--description", description, "--output", "json"))
}

func (c *Cluster) parseKeyNum(out string) string {
	c.t.Helper()
	var made struct {
		KeyNum int `json:"keynum"`
	}
	if err := json.Unmarshal([]byte(out), &made); err != nil || made.KeyNum == 0 {
		c.t.Fatalf("the output has no KEYNUM: %s", out)
	}
	return fmt.Sprint(made.KeyNum)
}

// MustLoadParts loads key parts for the open order. If no order is open, the command creates one.
// Afterwards WaitRotationState watches this order.
func (c *Cluster) MustLoadParts(keyNums []string, flags ...string) {
	c.t.Helper()
	out := c.MustRun(append([]string{"tke", "cryptounit-mk-load", "--mk", strings.Join(keyNums, " "), "--yes", "--output", "json"}, flags...)...)
	var loaded struct {
		Digest string `json:"digest"`
	}
	if err := json.Unmarshal([]byte(out[max(strings.Index(out, "{"), 0):]), &loaded); err != nil || loaded.Digest == "" {
		c.t.Fatalf("the output has no digest of the order: %s", out)
	}
	c.orderDigest = loaded.Digest
}

// MustCommitMasterKey commits the loaded master key, with the signatures of two administrators.
func (c *Cluster) MustCommitMasterKey() {
	c.t.Helper()
	c.MustRun("tke", "cryptounit-mk-commit", "--keynum", "1,2")
}

// TrackOpenOrder waits until an order is open. Afterwards WaitRotationState watches this order.
func (c *Cluster) TrackOpenOrder() {
	c.t.Helper()
	c.WaitFor("an order to be open", func() (bool, string) {
		known, err := c.Admin().OrderContext(c.t.Context())
		if err != nil || known.Open == nil {
			return false, fmt.Sprint(err)
		}
		c.orderDigest = known.Open.Digest
		return true, ""
	})
}

// Passwords is an option of NewCluster that sets the passwords of signature keys and of key parts.
func Passwords(sigKeys, keyParts string) func(*Cluster) {
	return func(c *Cluster) { c.sigKeyPassword, c.keyPartPassword = sigKeys, keyParts }
}

// defaultPasswords are the passwords of clusters without the option Passwords. Saved clusters of
// tests/upgrade have them too, so do not change them.
var defaultPasswords = Passwords("a test needs no secret 7", "a test needs no secret 8")

// Administrators is an option of NewCluster that installs administrators with these names instead
// of Alice and Bob. Two of them must sign.
func Administrators(names ...string) func(*Cluster) {
	return func(c *Cluster) { c.initialize = func() { c.AutoInit(names...) } }
}

// AutoInit installs administrators with these names, and a master key.
func (c *Cluster) AutoInit(names ...string) {
	c.t.Helper()
	args := []string{"tke", "auto-init", "--signature-threshold", "2", "--revocation-threshold", "2", "--administrators", fmt.Sprint(len(names)), "--yes", "--all-administrators-must-sign"}
	for _, name := range names {
		args = append(args, "--name", name)
	}
	c.MustRun(args...)
}

// MustInstallAdministrators installs administrators with new signature keys. Two of them must sign.
// It does not create a master key.
func (c *Cluster) MustInstallAdministrators(names ...string) {
	c.t.Helper()
	for n, name := range names {
		c.MustRun("tke", "sigkey-add", "--name", name)
		c.MustRun("tke", "cryptounit-admin-add", "--administrator", fmt.Sprint(n+1))
	}
	c.MustRun("tke", "cryptounit-thrhld-set", "--signature-threshold", "2", "--revocation-threshold", "2", "--keynum", "1,2")
}
