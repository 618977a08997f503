package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/cli/internal/grep11port"
	"tumbler/internal/command/keymove"
	moduleclient "tumbler/pkcs11/client"
)

// This file has what `tumbler migrate pkcs11` and `tumbler migrate grep11` share.

// An oldObject is an object of a token, or a blob in a list.
type oldObject struct {
	keymove.Object
	id, name string
	earlier  keymove.Earlier

	lacksPrivateKey bool
}

func (o oldObject) notes() []string {
	if o.lacksPrivateKey {
		return append(o.Notes(), "The private key cannot move, so the copy only checks old signatures. Give the new pair another label and id")
	}
	return o.Notes()
}

// objectsResult is the result of both commands.
type objectsResult struct {
	bulk.Result
	DryRun  bool          `json:"dry_run"`
	Way     string        `json:"way"`
	Objects []movedObject `json:"objects"`
}

type movedObject struct {
	Kind    string   `json:"kind"`
	ID      string   `json:"id"`
	Name    string   `json:"name"`
	WasHere bool     `json:"was_here"`
	Proof   string   `json:"proof"`
	Notes   []string `json:"notes"`
}

// objectFlags returns a command's own flags, and those that both have.
func objectFlags(own ...urfave.Flag) []urfave.Flag {
	return slices.Concat(own, []urfave.Flag{
		command.BoolFlag("dry-run", "list what would be copied and what cannot be. No key of yours is wrapped or used"), grep11port.Flag(),
	}, command.KMSFlags())
}

// targetConfig says how to reach GREP11 of this cluster.
func targetConfig(ctx context.Context, i *command.Invocation) (c moduleclient.Config, err error) {
	if _, err := i.KMSClient(ctx); err != nil { // it says which setting is missing
		return c, err
	}
	own, _ := i.KMSConfig()
	c = moduleclient.Config{APIKey: moduleclient.APIKey{Secret: own.APIKey, SignInRule: own.SignInRule, TokenFile: own.TokenFile}, Timeout: 30 * time.Second}
	if own.SignInRule != "" && own.TokenFile == "" {
		return c, i.UsageErrorf("GREP11 has no sign-in with a certificate: give --token-file, or an API key")
	}
	if c.Nodes, err = own.Check(); err == nil {
		c.Nodes, err = grep11port.Addresses(i, c.Nodes)
	}
	if err == nil {
		c.CA, err = readCA(own.CAFile, "this cluster")
	}
	return c, err
}

// announceOnce returns a function that tells the user of the first wait.
func announceOnce(i *command.Invocation) func(error) {
	var once sync.Once
	return func(why error) { once.Do(func() { i.Infof("Waiting for %.300s", why.Error()) }) }
}

// describeAll reads the attributes of objects, and shows its progress.
func describeAll(ctx context.Context, i *command.Invocation, all []oldObject, describe func(context.Context, *oldObject) error) error {
	i.Infof("Reading the attributes of %s.", command.Plural(len(all), "object"))
	jobs := make([]bulk.Job, len(all))
	for n := range all {
		jobs[n].Do = func(ctx context.Context) error { return describe(ctx, &all[n]) }
	}
	return (&bulk.Result{Noun: "object"}).Run(ctx, i, keymove.AtOnce, jobs)
}

func negotiate(ctx context.Context, i *command.Invocation, m *keymove.Mover) error {
	defer i.Busy("Finding a way that both sides have")()
	return m.Negotiate(ctx)
}

// moveAll moves objects. It calls keep with each new copy, one at a time.
func moveAll(ctx context.Context, i *command.Invocation, m *keymove.Mover, all []oldObject, keep func(oldObject, keymove.Object) error) (*objectsResult, error) {
	r := &objectsResult{Result: bulk.Result{Noun: "object"}, DryRun: m.DryRun, Way: m.Way(), Objects: []movedObject{}}
	var mu sync.Mutex
	jobs := make([]bulk.Job, len(all))
	for n, o := range all {
		jobs[n] = bulk.Job{ID: o.id, Name: o.name, Kind: o.Kind(), Do: func(ctx context.Context) error {
			done, err := m.Move(ctx, o.Object, o.earlier)
			if why, ok := errors.AsType[*keymove.Obstacle](err); ok {
				return bulk.Reason(*why)
			} else if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			if r.Objects = append(r.Objects, movedObject{o.Kind(), o.id, o.name, done.WasHere, done.Proof, o.notes()}); done.WasHere || m.DryRun {
				return nil
			}
			return keep(o, done.Copy)
		}}
	}
	defer m.Close()
	i.Infof("%s %s.", map[bool]string{false: "Copying", true: "Checking"}[m.DryRun], command.Plural(len(all), "object"))
	if err := r.Run(ctx, i, keymove.AtOnce, jobs); err != nil {
		return nil, fmt.Errorf("%w. To continue, run the command again", err)
	}
	return r, nil
}

// print prints the result. next says what to do with the copies.
func (r *objectsResult) print(i *command.Invocation, next string) error {
	slices.SortFunc(r.Objects, func(a, b movedObject) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID), cmp.Compare(a.Kind, b.Kind))
	})
	table, notes, proved := command.NewTable("ID", "NAME", "KIND", "WOULD BE"), map[string][]string{}, 0
	for _, o := range r.Objects {
		plan := "copied"
		if o.WasHere {
			r.Unchanged, plan = r.Unchanged+1, "compared with its copy"
		}
		if table.AddRow(command.DashIfEmpty(o.ID), command.DashIfEmpty(o.Name), o.Kind, plan); o.Proof != "" {
			proved++
		}
		for _, note := range o.Notes {
			notes[note] = append(notes[note], cmp.Or(o.Name, o.ID, o.Kind))
		}
	}
	r.Changed, r.Failed = len(r.Objects)-r.Unchanged, len(r.Left)
	lines := []string{fmt.Sprintf("%s copied, %d here already. %s proved.", command.Plural(r.Changed, "object"), r.Unchanged, command.Plural(proved, "secret or private key"))}
	if r.DryRun {
		lines[0] = fmt.Sprintf("Nothing was changed. %s would be copied.", command.Plural(r.Changed, "object"))
		if len(r.Objects) > 0 && !i.JSON {
			table.Print(i.Streams.Out)
		}
	}
	if r.Way != "" {
		lines = append(lines, "Keys are wrapped with "+r.Way+".", "The transport key is destroyed.")
	}
	for _, note := range slices.Sorted(maps.Keys(notes)) {
		lines = append(lines, note+": "+someOf(notes[note]))
	}
	if !r.DryRun && len(r.Objects) > 0 {
		lines = append(lines, next)
	}
	return r.Print(i, r, lines...)
}

// tokenPlanFlags returns the flags that planTokens reads.
func tokenPlanFlags() []urfave.Flag {
	return slices.Concat(sourceTokenFlags(), []urfave.Flag{command.StringFlag("blobs", "`FILE` with GREP11 blobs, as for migrate grep11")}, sourceServiceFlags())
}

// planTokens lists the objects of a token, and the blobs in a file.
func planTokens(ctx context.Context, i *command.Invocation) (assets []asset, gaps []gap, err error) {
	if err := cmp.Or(i.CheckRequires("from-token", "from-module"), i.CheckRequires("from-pin-file", "from-module"), i.CheckRequires("from-grep11", "blobs")); err != nil {
		return nil, nil, err
	}
	add := func(what, where, program string, all []oldObject, err error) {
		if err != nil {
			gaps = append(gaps, failedToRead(what, err.Error()))
			return
		}
		for _, o := range all {
			a := asset{Kind: o.Kind(), ID: o.id, Name: o.name, Where: where, Fate: movesWhole, Advice: "`" + program + "` copies them.", Detail: strings.Join(o.notes(), ". ")}
			if why := o.Obstacle(); o.Unreadable != nil {
				gaps = append(gaps, failedToRead(fmt.Sprintf("%s %q in %s", a.Kind, a.Name, where), why.Advice))
				continue
			} else if why != nil {
				a.Fate, a.Advice, a.Detail = mustReplace, why.Advice, ""
			} else if why := o.TemplateObstacle(); why != nil {
				a.Fate, a.Advice = staysBehind, why.Advice
			}
			assets = append(assets, a)
		}
	}
	const tokens, blobs = "PKCS #11 tokens", "GREP11 blobs"
	if !i.Has("from-module") {
		gaps = append(gaps, notRead(tokens, "Only the vendor's library lists their objects. Make a plan with --from-module for each token."))
	} else if token, err := openSourceToken(ctx, i); err != nil {
		add(tokens, "", "", nil, err)
	} else {
		defer token.Close()
		all, err := readToken(ctx, i, token)
		add(tokens, strings.TrimSpace("the token "+i.String("from-token", "")), "tumbler-cards migrate pkcs11", all, err)
		gaps = append(gaps, notRead("Other "+tokens, "A plan has one token. Make a plan for each other token, and each other configuration of the library."))
	}
	if path := i.String("blobs", ""); path == "" {
		gaps = append(gaps, notRead(blobs, "Programs hold them, and the service has no list. Collect them in a file, and give --blobs."))
	} else if list, err := readBlobList(i, path); err != nil {
		return nil, nil, err
	} else {
		source, err := openSourceService(ctx, i)
		if err == nil {
			err = describeAll(ctx, i, list.objects, func(ctx context.Context, o *oldObject) error { return source.DescribeBlob(ctx, &o.Object) })
		}
		add(blobs, command.InputName(path), "tumbler migrate grep11", list.objects, err)
	}
	if ctx.Err() != nil {
		return nil, nil, command.ErrInterrupted
	}
	return assets, gaps, nil
}
