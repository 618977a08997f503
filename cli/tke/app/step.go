package app

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/orders"
	"tumbler/cli/tke/registers"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
)

// outcome is what went wrong in the last step.
type outcome struct {
	problems []string
	lastTry  bool   // one more wrong PIN locks the card, and nobody has allowed that yet
	next     string // name of the next step after this one
}

// do does a step, and returns the result of cryptounit-mk-load if it loads a key part. secrets has
// the passwords and PINs by the environment variables in which the command looks for them.
func (a *app) do(ctx context.Context, t *turn, secrets map[string]string) (result registers.LoadResult, remarks string, err error) {
	if t.missing > 0 && t.file == "" { // the command writes only a new file
		if err := os.Remove(a.requestFile()); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return result, "", err
		}
	}
	if t.file == "" || len(t.signers) > 0 { // otherwise another workstation has added the last signature
		var out any
		if t.part != nil {
			out = &result
		}
		if remarks, err = a.runCommand(ctx, secrets, out, t.args()...); err != nil {
			return result, remarks, err
		}
	}
	if t.file == "" && t.missing == 0 {
		return result, remarks, nil
	}
	r, err := signrequest.Read(a.requestFile())
	if err != nil {
		return result, remarks, err
	}
	if missing, err := r.MissingSignatures(); err != nil || missing > 0 {
		a.setRequest(r)
		return result, remarks, err
	}
	if _, err = a.runCommand(ctx, nil, nil, "order", "submit", "--output", "json", a.requestFile()); err == nil {
		r = nil
	}
	a.setRequest(r)
	return result, remarks, err
}

func (a *app) setRequest(r *signrequest.SigningRequest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.session.request = r
}

// runCommand runs a command of `tumbler tke` in this process, and decodes its JSON output into
// result. It has no standard input, so it never waits for an answer. remarks is what the command
// tells people besides.
func (a *app) runCommand(ctx context.Context, secrets map[string]string, result any, args ...string) (remarks string, err error) {
	var out, errs bytes.Buffer
	s := command.Streams{In: strings.NewReader(""), Out: &out, Err: &errs, Env: func(name string) string {
		for _, prefix := range []string{signing.EnvSigKeyPassword, registers.EnvKeyPartPassword, signing.EnvCardPIN, signing.EnvLastTry} {
			if strings.HasPrefix(name, prefix) {
				return secrets[name] // and never one of this process, since the person at the page may not be the one who has set it
			}
		}
		return a.InheritedEnv(name)
	}}
	program := &urfave.App{
		Name: "tumbler", Writer: &out, ErrWriter: &errs, ExitErrHandler: func(*urfave.Context, error) {},
		Commands: slices.Concat(registers.Commands(s), []*urfave.Command{orders.Command(s)}),
	}
	if err := program.RunContext(ctx, append([]string{"tumbler"}, args...)); err != nil || result == nil {
		return errs.String(), err
	}
	return errs.String(), json.Unmarshal(out.Bytes(), result)
}

// describe returns the text of an error, with advice.
func describe(err error) string {
	e := command.DescribeError(err)
	return strings.TrimSpace(e.Message + "\n" + e.Hint)
}

// trust stores the fingerprints that people have compared.
func (a *app) trust(units []order.UnitRef) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.Dir.PinIdentities(ceremony.IncarnationOf(a.Cluster), ceremony.Identities(units))
}

// requestFile returns the path of the file with the order or approval that several workstations
// sign.
func (a *app) requestFile() string { return filepath.Join(a.workDir, "order") }

// openRequest reads an order or approval that another workstation has signed.
func (a *app) openRequest(der []byte) error {
	received := filepath.Join(a.workDir, "received")
	if err := os.WriteFile(received, der, 0o600); err != nil {
		return err
	}
	defer func() { _ = os.Remove(received) }()
	r, err := signrequest.Read(received)
	if err != nil {
		return fmt.Errorf("this file cannot be signed: %w", err)
	}
	if r.Order == nil || r.Order.Parts == 0 || !r.IsOrder() && r.Step() != order.StepCommit {
		return errors.New("this file is not for a master key from key parts: sign it with `tumbler tke order sign`")
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if problem := a.read(true).problem; problem != nil {
		return fmt.Errorf("the cluster cannot be read now: %w", problem)
	}
	if a.isStale(r) {
		return errors.New("the order or commit in this file is no longer possible: somebody has submitted it, or it was for another order")
	}
	if err := os.Rename(received, a.requestFile()); err != nil {
		return err
	}
	a.session.request = r
	return nil
}

// isStale reports whether the cluster would reject an order or approval.
func (a *app) isStale(r *signrequest.SigningRequest) bool {
	if r.Instance.String() != a.Cluster.Instance {
		return true
	}
	if r.IsOrder() {
		return a.Cluster.Open != nil || r.Order.Number < a.Cluster.NextNumber || r.CheckExpiry(a.Cluster.Now) != nil
	}
	active := a.situation.active
	return active == nil || active.Evidence.Digest != r.Digest() || active.CommitApproved()
}
