package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/node/internal/sealing"
)

const (
	// startCheckInterval is how often a node checks that it could start again.
	startCheckInterval = 2 * time.Second
	// startCheckTimeout is how long one check may take before that is a problem itself.
	startCheckTimeout = time.Minute
	// openInterval is how often the check opens the unit's file, and so asks a transit engine,
	// while nothing changes. engineRetryInterval is how often it asks the engine after a failure.
	openInterval, engineRetryInterval = time.Minute, 10 * time.Second
	// The same for a TPM or token, which is slow, and may record each login.
	deviceInterval, deviceRetryInterval = 10 * time.Minute, time.Minute
)

// startCheck finds out whether a running node could start again. It reads everything anew, as a
// start does. Only one goroutine at a time may call check. problem is safe for concurrent use.
type startCheck struct {
	running   Config
	unit      *cryptounit.Unit
	checkSite func(site string) error
	wake      chan struct{}   // has an element if an operator has asked for a check
	asked     chan chan error // see checkRestart

	reported atomic.Pointer[string]
	failures int        // checks in a row that have found a problem
	opened   openResult // the last one
	found    error      // by the last check
}

// openResult is the result of opening the unit's file. The check keeps it for a while, so that it
// does not flood a transit engine, and seldom decrypts master keys.
type openResult struct {
	inputs string // see Config.openInputs
	until  time.Time
	err    error
}

func newStartCheck(running Config, unit *cryptounit.Unit, checkSite func(string) error) *startCheck {
	return &startCheck{running: running, unit: unit, checkSite: checkSite, wake: make(chan struct{}, 1), asked: make(chan chan error)}
}

// problem returns why the node could not start again, or "".
func (s *startCheck) problem() string {
	if text := s.reported.Load(); text != nil {
		return *text
	}
	return ""
}

// requestCheck makes the next check begin at once, and ask the transit engine.
func (s *startCheck) requestCheck() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

var errNoResponse = errors.New("its files, its device or its transit engine do not respond: check their disks")

// checkRestart returns why the node could not start again in this process now. It uses no earlier
// result. It lets run make the check, since two open logins would count as a wrong PIN (rule 87).
func (s *startCheck) checkRestart(timeout time.Duration) error {
	result, late := make(chan error, 1), time.After(timeout)
	select {
	case s.asked <- result:
	case <-late:
		return errNoResponse
	}
	select {
	case err := <-result:
		if err == nil {
			_, err = s.running.forRestart()
		}
		return err
	case <-late:
		return errNoResponse
	}
}

// check updates problem. A problem counts when two checks in a row have found one, because a check
// can fall between two files that are being renewed, or into a restart of the transit engine.
func (s *startCheck) check(now time.Time) {
	isNew, err := s.rehearse(now)
	switch s.found = err; {
	case err == nil:
		s.failures = 0
		s.reported.Store(nil)
	case isNew:
		if s.failures++; s.failures >= 2 {
			s.reported.Store(new(firstLine(err)))
		}
	}
}

// firstLine leaves out the further lines of an error. They can quote the configuration, which may
// have a secret in the URL of a webhook.
func firstLine(err error) string {
	line, _, _ := strings.Cut(err.Error(), "\n")
	return line
}

// rehearse takes the steps of a start that change nothing. isNew is false if it returns an earlier
// openResult.
func (s *startCheck) rehearse(now time.Time) (isNew bool, _ error) {
	next, err := s.running.reload()
	if err == nil {
		err = next.checkNextStart(s.running)
	}
	if err == nil && next.Site != s.running.Site {
		err = s.checkSite(next.Site)
	}
	if err != nil {
		s.opened = openResult{} // it says nothing about the repaired files
		return true, err
	}
	inputs := next.openInputs()
	if inputs == s.opened.inputs && now.Before(s.opened.until) {
		return false, s.opened.err
	}
	sealer, err := next.newSealer(nil)
	if err == nil {
		err = next.checkUnitFile(sealer, s.unit)
	}
	s.opened = openResult{inputs: inputs, err: err}
	afterSuccess, afterFailure := openInterval, engineRetryInterval
	if next.Sealing.isHardware() {
		afterSuccess, afterFailure = deviceInterval, deviceRetryInterval
	}
	if err == nil {
		s.opened.until = now.Add(afterSuccess)
	} else if !next.Sealing.hasOnlyFiles() {
		s.opened.until = now.Add(afterFailure)
	}
	return true, err
}

// reload returns the configuration that the next start would have.
func (c Config) reload() (Config, error) {
	if c.file == "" {
		return c, nil
	}
	return LoadConfig(c.file)
}

// forRestart is reload for errRestart. The flags stay, and so must all that a takeover relies on.
func (c Config) forRestart() (Config, error) {
	next, err := c.reload()
	if err != nil {
		return c, err
	}
	if next.DataDir != c.DataDir || next.Site != c.Site || next.clusterAddress() != c.clusterAddress() ||
		next.Listen.Host != c.Listen.Host || next.Listen.API != c.Listen.API {
		return c, fmt.Errorf("data_dir, site or listen has changed in %s: change it back, or restart the node first", c.file)
	}
	next.Maintenance, next.AcceptCopy = c.Maintenance, c.AcceptCopy
	return next, nil
}

// checkNextStart checks what a start needs besides the unit's file.
func (c Config) checkNextStart(running Config) error {
	if err := c.Sealing.checkKeyFile(); err != nil {
		return err
	}
	if c.Instance != running.Instance {
		return &ConfigError{"instance", fmt.Sprintf("is %s now, but the data belongs to %s: change it back",
			c.Instance, running.Instance)}
	}
	if err := errors.Join(c.CheckFiles(), c.CheckRestoreComplete(), c.checkNotDiverged()); err != nil {
		return err
	}
	for _, name := range []string{"raft", "state"} {
		if _, err := os.Stat(filepath.Join(c.DataDir, name)); err != nil {
			return &ConfigError{"data_dir", fmt.Sprintf("does not have the node's data: %v", err)}
		}
	}
	return nil
}

// checkKeyFile is the check of Config.CheckFiles with the advice for a node that has a key already.
func (s Sealing) checkKeyFile() error {
	const fix = "put it back from your copy, since a new key does not open the crypto unit's file"
	if problem := checkFile(s.KeyFile, true, fix); problem != "" && s.KeyFile != "" {
		return &ConfigError{"sealing.key_file", problem}
	}
	return nil
}

// openInputs returns a text that changes with the settings and files that open the unit's file.
// With a transit engine or a device it ignores that file itself, which changes often during a
// rotation.
func (c Config) openInputs() string {
	common := fmt.Sprint(c.Number, c.Role, c.DataDir, c.Sealing.Type, cluster.FileVersionOf(c.Sealing.KeyFile))
	if k := c.Sealing.PKCS11; k != nil {
		common += fmt.Sprint(*k, cluster.FileVersionOf(k.PINFile), c.pinGuard().Check())
	}
	common += c.Sealing.tpm()
	if t := c.Sealing.Transit; t != nil {
		return fmt.Sprint(common, *t, cluster.FileVersionOf(t.TokenFile), cluster.FileVersionOf(t.CA))
	}
	if !c.Sealing.hasOnlyFiles() {
		return common
	}
	return fmt.Sprint(common, cluster.FileVersionOf(filepath.Join(c.DataDir, "unit", "unit.sealed")))
}

// checkUnitFile returns an error unless sealer opens the file in data_dir, and it is that of unit.
func (c Config) checkUnitFile(sealer *sealing.Sealer, unit *cryptounit.Unit) error {
	return cryptounit.CheckFile(cryptounit.Config{
		Dir: filepath.Join(c.DataDir, "unit"), Number: c.Number, Role: unitRole(c.Role), Sealer: sealer,
	}, unit.Status().Generation)
}

// run checks in each interval that the node could start again, and logs what changes.
func (s *startCheck) run(ctx context.Context, log hclog.Logger) {
	logged := ""
	for {
		var result chan error
		select {
		case <-ctx.Done():
			return
		case <-time.After(startCheckInterval):
		case result = <-s.asked:
			s.opened = openResult{}
		case <-s.wake:
			s.opened = openResult{}
		}
		if !s.checkUntil(ctx, startCheckTimeout) {
			return
		}
		if result != nil {
			result <- s.found
		}
		switch problem := s.problem(); {
		case problem == logged:
		case problem == "":
			log.Info("the node could start again now")
		case logged == "":
			log.Error("the node could not start again: correct that before it stops", "error", problem)
		}
		logged = s.problem()
	}
}

// checkUntil calls check, and returns false if ctx ends first. A file system that hangs must not
// keep the node from stopping. After timeout it is reported as the problem.
func (s *startCheck) checkUntil(ctx context.Context, timeout time.Duration) bool {
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.check(time.Now())
	}()
	for late := time.After(timeout); ; {
		select {
		case <-done:
			return true
		case <-ctx.Done():
			return false
		case <-late:
			s.reported.Store(new(errNoResponse.Error()))
		}
	}
}

// sealingCheckTimeout is how long a backup waits for the answer to callSealingCheck.
const sealingCheckTimeout = 30 * time.Second

// handleSealingCheck answers callSealingCheck with the reason why the sealing key on this machine
// does not open the unit's file now, or with nothing.
func (n *Node) handleSealingCheck(ctx context.Context) ([]byte, error) {
	result := make(chan error, 1)
	go func() { result <- n.checkSealingKey() }()
	select {
	case <-ctx.Done(): // the file system may hang
		return nil, ctx.Err()
	case err := <-result:
		if err != nil {
			return []byte(firstLine(err)), nil
		}
		return nil, nil
	}
}

func (n *Node) checkSealingKey() error {
	c := n.config
	if next, err := c.reload(); err == nil { // an operator may have moved the key
		c.Sealing = next.Sealing
	}
	opener, err := n.newBackupOpener(c)
	if err != nil {
		return errors.Join(c.Sealing.checkKeyFile(), err)
	}
	return c.checkUnitFile(opener, n.unit)
}

// sealingProblem returns why the file of a unit, and so a backup with it, may never open. It
// returns "" for the unit 0, and for a node whose release does not know the call.
func sealingProblem(ctx context.Context, c *cluster.Cluster, unit uint32) string {
	if unit == 0 {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, sealingCheckTimeout)
	defer cancel()
	problem, err := c.Call(ctx, unit, callSealingCheck, nil)
	if err != nil && !errors.Is(err, cluster.ErrUnknownMethod) {
		return fmt.Sprintf("node %d did not check its sealing key: %s", unit, firstLine(err))
	}
	return string(problem)
}
