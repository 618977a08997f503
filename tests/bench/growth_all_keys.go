package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/manykeys"
)

// generatedShare says that one key in so many is generated. The commands read all keys, but cannot
// rotate imported ones. A million changes in each turn would take hours, and hide the reading.
const generatedShare = 1000

// A job is a command that works on all keys. check looks at its effect, and is not measured.
type job struct {
	probe
	check func(context.Context) error // nil: the output says all
}

func (g *growth) measureAllKeys(ctx context.Context) error {
	if err := g.needBoth(ctx, g.keys, g.records); err != nil {
		return err
	}
	if err := steps(ctx, g.small.prepareAllKeys, g.large.prepareAllKeys); err != nil {
		return err
	}
	rows := make([]growthRow, len(g.large.jobs(0)))
	for turn := 0; turn < g.turns && ctx.Err() == nil; turn++ {
		small := g.small.jobs(turn)
		for i, large := range g.large.jobs(turn) {
			if row := &rows[i]; row.Failure == "" {
				base, err := g.small.runJob(ctx, small[i])
				grown, failed := g.large.runJob(ctx, large)
				row.note(base, grown, errors.Join(err, failed))
				row.Name, row.Goal, row.ClientMiB = large.name, allKeysGoal, max(row.ClientMiB, g.large.clientMiB)
				fmt.Printf("turn %d of %d, %s: %.1f s and %.1f s\n", turn+1, g.turns, row.Name, base.Seconds(), grown.Seconds())
			}
		}
	}
	return g.add(rows...)
}

// runJob returns the processor time of the nodes and the client.
func (s *subject) runJob(ctx context.Context, j job) (time.Duration, error) {
	used, err := s.cost(ctx, j.probe, 0)
	if err == nil && j.check != nil {
		err = j.check(ctx)
	}
	return used + s.clientTime, err
}

func (s *subject) prepareAllKeys(ctx context.Context) error {
	return steps(ctx, s.once("generated", s.generateKeys), s.once("break-in", s.breakIn), s.waitForRetirement, s.settle, func(ctx context.Context) (err error) {
		_, s.versions, err = s.clients[0].Versions(ctx, s.Generated[0], 1, 0)
		return err
	})
}

func (s *subject) generateKeys(ctx context.Context) (err error) {
	s.Generated, err = s.createKeys(ctx, "generated", max(1, s.keys/generatedShare))
	return err
}

// breakIn makes a rotation after a break-in. The API keys stay, so all keys stay exposed.
func (s *subject) breakIn(ctx context.Context) error {
	return errorOf(s.cluster.Run(ctx, "tke", "auto-mk-rotate", "--after-break-in", "--policy", "online"))
}

func (s *subject) waitForRetirement(ctx context.Context) error {
	var r client.RotationStatus
	if err := s.cluster.RunJSON(ctx, &r, "tke", "rotation", "status"); err != nil {
		return err
	}
	return errorOf(manykeys.WaitForRetirement(ctx, s.cluster, r))
}

// countExposed wants the number of all keys.
func (s *subject) countExposed() probe {
	return probe{"cluster exposed", s.manager.command("cluster exposed --output json", some, fmt.Sprintf(`"count": %d\b`, s.allKeys()))}
}

func (s *subject) listExposed() probe {
	return probe{"cluster exposed --ids", s.manager.command("cluster exposed --kind key --ids", s.allKeys(), "^[0-9a-f]{8}-")}
}

// jobs returns the commands of a turn, in their order. Each turn adds a version to the generated
// keys.
func (s *subject) jobs(turn int) []job {
	k, newest := s.clients[0], s.versions+turn+1
	eachGenerated := func(check func(context.Context, string) error) func(context.Context) error {
		return func(ctx context.Context) error {
			return inParallel(ctx, len(s.Generated), func(ctx context.Context, i int) error { return check(ctx, s.Generated[i]) })
		}
	}
	return []job{
		{s.countExposed(), nil},
		{s.listExposed(), nil},
		{probe{"kms key rotate --all", s.manager.command("kms key rotate --all", some, ".")}, eachGenerated(func(ctx context.Context, id string) error {
			_, total, err := k.Versions(ctx, id, 1, 0)
			return checkCount("versions of key "+id, total, newest, err)
		})},
		{probe{"kms key min-version --all", s.manager.command("kms key min-version --all current --yes", some, ".")}, eachGenerated(func(ctx context.Context, id string) error {
			key, err := k.Metadata(ctx, id)
			return checkCount("the minimum version of key "+id, int(key.MinVersion), newest, err)
		})},
	}
}
