package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/cli/command"
	ck "tumbler/cryptoki"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

const (
	servingNodes = 2 // the third node is a recovery node
	teamRing     = "team"
	teamKeys     = 20
	thirdRing    = "third" // its shortPage keys are disabled
	shortPage    = 10
)

// subject is a cluster of -growth. Most keys are in the default key ring. Its vault, its KMIP
// adapter and its PKCS #11 token have the name "bench".
type subject struct {
	program
	contents
	keys, records int
	patience      time.Duration // after which a command is interrupted; 0: never
	kmipClient    kmipclient.Identity

	manager, team *user
	users         []*user // all that have signed in

	lastCursor string // see walk
	versions   int    // of each generated key, before the first turn

	jwt, issuerKeys string // see addWorkload
	ruleKey         string // id of the API key of all other rules

	clientMiB  int           // peak memory of the commands in the last call of cost
	clientTime time.Duration // their processor time
}

// steps calls functions until one fails.
func steps(ctx context.Context, all ...func(context.Context) error) error {
	for _, step := range all {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func errorOf[T any](_ T, err error) error { return err }

// createKeys has the cluster generate keys whose names and aliases are RING-key-NUMBER.
func (s *subject) createKeys(ctx context.Context, ring string, count int) ([]string, error) {
	if err := s.clients[0].CreateKeyRing(ctx, ring); err != nil {
		return nil, err
	}
	ids := make([]string, count)
	return ids, inParallel(ctx, count, func(ctx context.Context, i int) error {
		name := fmt.Sprint(ring, "-key-", i)
		key, err := s.clients[0].Create(ctx, client.CreateKeyRequest{Name: name, Aliases: []string{name}, KeyRing: ring})
		ids[i] = key.ID
		return err
	})
}

func (s *subject) createAPIKey(ctx context.Context, name string, grants ...client.Grant) (client.CreatedAPIKey, error) {
	return s.clients[0].CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: name, Grants: grants})
}

func (s *subject) createTeams(ctx context.Context) (err error) {
	if s.KeysOfTeam, err = s.createKeys(ctx, teamRing, teamKeys); err != nil {
		return err
	}
	if s.TeamKey, err = s.createAPIKey(ctx, "team-manager", client.Grant{Role: "Manager", KeyRing: teamRing}); err != nil {
		return err
	}
	ids, err := s.createKeys(ctx, thirdRing, shortPage)
	if err != nil {
		return err
	}
	return inParallel(ctx, len(ids), func(ctx context.Context, i int) error { return s.clients[0].Disable(ctx, ids[i]) })
}

func recordName(i int) string { return fmt.Sprint("record-", i) }

// fillVault creates managed keys that are not active yet, so that no keystore has work with them.
func (s *subject) fillVault(ctx context.Context) error {
	k := s.clients[0]
	vault, err := k.Vaults().Create(ctx, client.VaultFields{Name: "bench"}, client.ChangeOptions{})
	if err != nil {
		return err
	}
	in := client.Reference{ID: vault.ID}
	store, err := k.Keystores().Create(ctx, client.KeystoreFields{
		Vault: in, Name: "bench", Groups: []string{"all"},
		KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal},
	}, client.ChangeOptions{})
	template, failed := k.Templates().Create(ctx, client.TemplateFields{
		Vault: in, Name: "bench", Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "pre_activation", Activation: "P1Y", Expiration: "P2Y"},
		Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: "all"}},
	}, client.ChangeOptions{})
	if err := errors.Join(err, failed); err != nil {
		return err
	}
	s.Vault, s.Keystore, s.Template = vault.ID, store.ID, template.ID
	return inParallel(ctx, s.records, func(ctx context.Context, i int) error {
		key, err := k.ManagedKeys().Create(ctx, client.ManagedKeyFields{Vault: in, Template: "bench", Label: recordName(i)}, client.ChangeOptions{NoWait: true})
		if i == 0 {
			s.ManagedKey = key.ID
		}
		return err
	})
}

func (s *subject) createAdapter(ctx context.Context) error {
	k := s.clients[0]
	root, err := k.Create(ctx, client.CreateKeyRequest{Name: "kmip", Payload: []byte(uuid.NewString()[:32])}) // imported, so that nothing rotates it
	if err != nil {
		return err
	}
	adapter, err := k.CreateKMIPAdapter(ctx, "bench", "", root.ID)
	s.Adapter = adapter.ID
	return err
}

func (s *subject) fillAdapter(ctx context.Context) error {
	u, err := s.signIn(ctx, s.cluster.APIKey, 0)
	if err != nil {
		return err
	}
	return inParallel(ctx, callers, func(ctx context.Context, caller int) error {
		conn, err := u.dialKMIP()
		if err != nil {
			return err
		}
		defer conn.Close()
		for i := caller; i < s.records && err == nil; i += callers {
			err = errors.Join(errorOf(conn.Do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name(recordName(i)))...)), ctx.Err())
		}
		return err
	})
}

func (s *subject) fillToken(ctx context.Context) error {
	token, err := s.clients[0].CreatePKCS11Token(ctx, client.NewPKCS11Token{Label: "bench", SOPIN: "officer-pin", UserPIN: "the-user-pin"})
	if err != nil {
		return err
	}
	s.Token = token.ID
	u, err := s.signIn(ctx, s.cluster.APIKey, 0)
	if err != nil {
		return err
	}
	officer := new(wire.Session)
	if err := u.callToken(ctx, "Login", &wire.PINRequest{Session: u.session(), PIN: []byte("officer-pin")}, officer); err != nil {
		return err
	}
	slots := make(chan struct{}, 4) // a node runs so many of these calls for one API key
	return inParallel(ctx, s.records, func(ctx context.Context, i int) error {
		slots <- struct{}{}
		defer func() { <-slots }()
		id := uuid.New()
		attributes := ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_TOKEN: ck.Bool(true), ck.CKA_PRIVATE: ck.Bool(false), ck.CKA_LABEL: []byte(recordName(i))}
		return u.callToken(ctx, "CreateObjects", &wire.ObjectsRequest{
			Session: officer, Objects: []*wire.Object{{ID: id[:], Attributes: wire.AttributesOf(attributes)}},
		}, new(wire.Empty))
	})
}

// allKeys returns the number of root keys.
func (s *subject) allKeys() int { return s.keys + teamKeys + shortPage + len(s.Generated) + 1 } // the last is that of the adapter

// settle prepares a measurement: node 1 leads, the stores have no work, and the tokens are new.
func (s *subject) settle(ctx context.Context) (err error) {
	if err := errors.Join(errorOf(s.cluster.Run(ctx, "cluster", "transfer-leader", "--to", "1")), s.waitUntilQuiet(ctx)); err != nil {
		return err
	}
	s.signOut()
	if s.manager, err = s.signIn(ctx, s.cluster.APIKey, 0); err == nil {
		s.team, err = s.signIn(ctx, s.TeamKey.Secret, 0)
	}
	return err
}

// cost repeats a probe for some time, and returns the processor time of all nodes for one call.
func (s *subject) cost(ctx context.Context, p probe, atLeast time.Duration) (time.Duration, error) {
	s.clientMiB, s.clientTime = 0, 0
	before, calls := s.processorTime(), 0
	for began := time.Now(); calls == 0 || time.Since(began) < atLeast; calls++ {
		if err := p.do(ctx); err != nil {
			return 0, err
		}
	}
	return (s.processorTime() - before) / time.Duration(calls), nil
}

// command runs tumbler with an API key, and returns how many lines of its output match a pattern.
// The exit code for a warning is no error: cluster exposed always has it here.
func (s *subject) command(ctx context.Context, secret, line string, pattern *regexp.Regexp) (matches int, err error) {
	run := s.cluster.Command(ctx, strings.Fields(line)...)
	var problems strings.Builder
	run.Env, run.Stderr = append(run.Env, "TUMBLER_API_KEY="+secret), &problems
	output, err := run.StdoutPipe()
	if err = errors.Join(err, run.Start()); err != nil {
		return 0, err
	}
	interrupt := time.AfterFunc(cmp.Or(s.patience, math.MaxInt64), func() { _ = run.Process.Signal(os.Interrupt) })
	ended, peak := make(chan struct{}), make(chan int)
	go func() { peak <- watchMemory(run.Process.Pid, ended) }()
	lines := bufio.NewScanner(output)
	for lines.Scan() {
		if pattern.Match(lines.Bytes()) {
			matches++
		}
	}
	_, _ = io.Copy(io.Discard, output) // after a line that is too long
	close(ended)
	s.clientMiB = max(s.clientMiB, <-peak)
	_ = run.Wait() // the exit code decides
	if !interrupt.Stop() {
		return 0, fmt.Errorf("interrupted after %v, with %d matching lines: %q", s.patience, matches, problems.String()[max(0, problems.Len()-300):])
	}
	if text, code := problems.String(), run.ProcessState.ExitCode(); code != 0 && code != command.ExitDegraded {
		return 0, fmt.Errorf("tumbler %s: %v: %s", line, run.ProcessState, text[max(0, len(text)-400):])
	}
	s.clientTime += run.ProcessState.UserTime() + run.ProcessState.SystemTime()
	return matches, lines.Err()
}

// watchMemory returns the peak memory of a process in MiB, when ended is closed. The figure of
// getrusage(2) would include the memory that this process had when it started the other.
func watchMemory(pid int, ended <-chan struct{}) (mib int) {
	for pause := 2 * time.Millisecond; ; pause = min(pause+time.Millisecond, 50*time.Millisecond) {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid)) // the process may have ended
		_, after, _ := strings.Cut(string(status), "VmHWM:")
		var kib int
		_, _ = fmt.Sscan(after, &kib)
		mib = max(mib, kib>>10)
		select {
		case <-ended:
			return mib
		case <-time.After(pause):
		}
	}
}
