package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/retry"
	"tumbler/tests/fixtures/kmipclient"
)

// thirdTeamGoal is how long the list of a third team may take at most.
const thirdTeamGoal = 250 * time.Millisecond

// scans returns what a caller of the busy team repeats: a list and a search in each protocol. That
// team has nearly all keys and objects.
func (u *user) scans() []probe {
	s := u.of
	all := func(calls ...func(context.Context) error) func(context.Context) error {
		return func(ctx context.Context) error { return steps(ctx, calls...) }
	}
	managed := "/api/v4/managed_keys?vault.id=" + s.Vault
	return []probe{
		{"/api/v2", all(u.get("/api/v2/keys?limit=100", 100, aName), u.get("/api/v2/keys?cursor=start&search=nothing", 0, aName))},
		{"transit", u.get("/v1/transit/keys?list=true&limit=100", 1, `"keys":\["`)},
		{"/api/v4", all(u.get(managed+"&limit=100", 100, aRecord), u.get(managed+"&label=record-7", 1, aRecord))},
		{"web", all(u.get("/ui/keys", some, aBenchKey), u.get("/ui/keys?q=bench-7", some, `bench-7\d`))},
		{"KMIP", all(u.locate(100, ttlv.Integer(ttlv.MaximumItems, 100)),
			u.locate(shortPage, ttlv.Integer(ttlv.MaximumItems, shortPage), kmipclient.Attribute("Cryptographic Length", ttlv.Integer(0, 256))))},
		{"PKCS #11", all(u.findObjects(some, nil), u.findObjects(1, ck.Template{ck.CKA_LABEL: []byte(recordName(7))}))},
	}
}

// neighbours are three teams that use a cluster at the same time.
type neighbours struct {
	wraps []func(context.Context) error // of the first team, one for each caller
	scans [][]probe                     // of the busy team, for each caller. Each has its own API key
	list  func(context.Context) error   // of the third team
}

func (s *subject) neighbours(ctx context.Context) (n neighbours, err error) {
	newUser := func(node int, grants ...client.Grant) (*user, error) {
		key, err := s.createAPIKey(ctx, fmt.Sprint(grants[0].KeyRing, "-reader-", node), grants...)
		if err != nil {
			return nil, err
		}
		return s.signIn(ctx, key.Secret, node)
	}
	second, err := s.signIn(ctx, s.TeamKey.Secret, 1)
	third, failed := newUser(0, client.Grant{Role: "Reader", KeyRing: thirdRing})
	if err := errors.Join(err, failed); err != nil {
		return n, err
	}
	n.list = third.get("/api/v2/keys", shortPage, aDisabledKey)
	for i := range callers {
		busy, err := newUser(i, client.Grant{Role: "Reader", KeyRing: client.DefaultKeyRing},
			client.Grant{Role: "Reader", Vault: s.Vault}, client.Grant{Role: "KeyOperator", Token: s.Token})
		if err != nil {
			return n, err
		}
		n.scans, n.wraps = append(n.scans, busy.scans()), append(n.wraps, []*user{s.team, second}[i%2].wrap(s.KeysOfTeam[i]))
	}
	return n, nil
}

// load is what one period of measureFairness has seen.
type load struct {
	p99, slowestList time.Duration
	rounds           float64 // that the busy team has made in a second
	processors       float64 // that the nodes have used
}

func (g *growth) measureFairness(ctx context.Context) error {
	if err := g.needLarge(ctx, g.keys, g.records); err != nil {
		return err
	}
	if err := g.large.settle(ctx); err != nil {
		return err
	}
	n, err := g.large.neighbours(ctx)
	if err != nil {
		return err
	}
	rows := make([]growthRow, len(n.scans[0]))
	seen := make([][]figures, len(rows))
	for range g.turns {
		quiet, err := g.measureLoad(ctx, n, nil)
		if err != nil {
			return err
		}
		for i := range rows {
			busy, err := g.measureLoad(ctx, n, func(ctx context.Context, caller int) error { return n.scans[caller][i].do(ctx) })
			rows[i].note(quiet.p99, busy.p99, err)
			seen[i] = append(seen[i], figures{"rounds": busy.rounds, "quiet": quiet.processors, "busy": busy.processors, "list": busy.slowestList.Seconds()})
		}
	}
	for i := range rows {
		row, f := &rows[i], medians(seen[i])
		row.Name, row.Goal = n.scans[0][i].name, fairnessGoal
		row.Note = fmt.Sprintf("%.0f rounds a second; nodes use %.2f and %.2f processors; a third team's slowest list: %.0f ms",
			f["rounds"], f["quiet"], f["busy"], 1000*f["list"])
		if g.judges && row.Failure == "" && f["list"] > thirdTeamGoal.Seconds() {
			row.Failure = fmt.Sprintf("a third team's list takes more than %v", thirdTeamGoal)
		}
	}
	return g.add(rows...)
}

// measureLoad measures wrap at a constant rate, while the third team lists now and then. Unless
// scan is nil, all callers of the busy team repeat it without a pause. Every call must succeed.
func (g *growth) measureLoad(ctx context.Context, n neighbours, scan operation) (out load, err error) {
	wraps := startCallers(ctx, func(ctx context.Context, caller int) error { return n.wraps[caller](ctx) })
	period, end := context.WithCancel(ctx)
	var others errgroup.Group
	var rounds atomic.Int64
	for caller := 0; caller < callers && scan != nil; caller++ {
		others.Go(func() (err error) {
			for ; err == nil && period.Err() == nil; rounds.Add(1) {
				err = scan(ctx, caller)
			}
			return err
		})
	}
	retry.Sleep(ctx, g.duration) // the callers connect, and the queues grow to their full length
	others.Go(func() error {
		for {
			began := time.Now()
			err := n.list(ctx)
			if out.slowestList = max(out.slowestList, time.Since(began)); err != nil || !retry.Sleep(period, 500*time.Millisecond) {
				return err
			}
		}
	})
	from, before := time.Now(), rounds.Load()
	out.processors, err = g.large.processorsUsed(ctx, g.duration)
	out.rounds = float64(rounds.Load()-before) / time.Since(from).Seconds()
	end()
	calls, failed := wraps.finish()
	if out.p99 = p99(latenciesBetween(calls, from, time.Now())); out.p99 == 0 && g.judges {
		err = errors.Join(err, errors.New("no wrap was answered"))
	}
	err = errors.Join(err, failed, others.Wait())
	return out, err
}
