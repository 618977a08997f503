//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/api/client"
)

const reasonSecondSite = "SECOND_SITE_UNAVAILABLE_ERR"

// lacksLink reports whether a node has refused a call because the link between two sites is down.
func (l *workload) lacksLink(err error) bool {
	answer, ok := errors.AsType[*kp.Error](err)
	return ok && l.needsLink && strings.Contains(string(answer.BodyContent), reasonSecondSite)
}

// loseLargerSite hits the larger of two sites as soon as it has acknowledged that a key is
// disabled. The other site takes over, and the machines of the lost one join as new nodes.
func (r *run) loseLargerSite(ctx context.Context, s scenario, c canary) (took time.Duration, err error) {
	lost := r.cluster.at(mainSite)
	if err := errors.Join(c.disableSpare(ctx, lost[0]), r.hit(s), r.releaseRotation(ctx, s)); err != nil {
		return 0, err
	}
	if s.Fault == destroy {
		took, err = r.takeOver(ctx, c)
	} else {
		took, err = r.takeOverFromRunningSite(ctx, c)
	}
	if err != nil {
		return 0, err
	}
	if err := errors.Join(r.waitForWrites(ctx, 3), mustNotWrap(ctx, r.survivors(s)[0], c.spare)); err != nil {
		return 0, err
	}
	r.wan.mend()
	defer r.beginRepair()()
	if err := r.addAsNew(ctx, lost); err != nil {
		return 0, err
	}
	r.out.Replaced += len(lost)
	return took, r.setSitePolicy(ctx, linkRequired)
}

// takeOver makes the second site a new cluster. It returns the time from the start of the command
// until that has ended and unwrap works.
func (r *run) takeOver(ctx context.Context, c canary) (time.Duration, error) {
	var addresses []string
	left := r.cluster.at(secondSite)
	for _, n := range left {
		addresses = append(addresses, n.Address())
		if err := retry(ctx, "the second site did not notice the loss", func(ctx context.Context) error {
			members, err := n.admin.Members(ctx)
			if slices.ContainsFunc(members.Members, func(m client.Member) bool { return m.Leader }) {
				return fmt.Errorf("node %d has a leader", n.Number)
			}
			return err
		}); err != nil {
			return 0, err
		}
	}
	began := time.Now()
	_, err := r.cluster.Run(ctx, "cluster", "takeover", "--site", secondSite, "--others-are-off", "--yes", "--address", strings.Join(addresses, ","))
	if err == nil {
		err = c.unwrap(ctx, left[0].kms)
	}
	return time.Since(began), err
}

// takeOverFromRunningSite takes over although the larger site is only cut off, and has served
// clients alone. Its nodes must stop when the link returns, and must not start again. No client
// calls while both clusters serve.
func (r *run) takeOverFromRunningSite(ctx context.Context, c canary) (time.Duration, error) {
	if err := r.checkWithoutLink(ctx, c, linkRequired); err != nil {
		return 0, err
	}
	l := r.workload
	l.paused.Lock()
	defer l.paused.Unlock()
	if err := r.checkHistory(); err != nil {
		return 0, err
	}
	l.history.keepAcknowledged()
	l.forget(l.keys.remove(func(k *key) bool { return k.versions == 0 && len(k.wraps) == 0 })) // at most a list has shown it
	took, err := r.takeOver(ctx, c)
	if err != nil {
		return 0, err
	}
	r.wan.mend()
	if err := r.waitForOldSiteToStop(ctx); err != nil {
		return 0, err
	}
	r.wan.cut(mainSite) // the nodes must remember the order themselves
	return took, errors.Join(r.cluster.startStopped(), r.waitForOldSiteToStop(ctx))
}

func (r *run) waitForOldSiteToStop(ctx context.Context) error {
	old := r.cluster.at(mainSite)
	if err := waitUntil(ctx, "the old site to stop", func() bool { return !anyRunning(old) }); err != nil {
		return err
	}
	for _, n := range old {
		if tail := n.LogTail(10); !strings.Contains(tail, "another site has taken over") {
			return fmt.Errorf("node %d has stopped for another reason:\n%s", n.Number, tail)
		}
	}
	return nil
}

// cutLink cuts the link between two sites under a policy, and mends it.
func (r *run) cutLink(ctx context.Context, s scenario, c canary) (time.Duration, error) {
	if err := errors.Join(r.setSitePolicy(ctx, s.Fault), r.waitForLink(ctx, client.SiteLinkUp, 0)); err != nil {
		return 0, err
	}
	silence, err := c.watch(ctx, r.cluster.at(mainSite), func() error {
		r.wan.cut(mainSite)
		return r.checkWithoutLink(ctx, c, s.Fault)
	})
	if err != nil {
		return 0, err
	}
	r.wan.mend()
	if err := r.waitForLink(ctx, client.SiteLinkUp, 0); err != nil {
		return 0, err
	}
	return silence, errors.Join(r.waitForWrites(ctx, 10), r.setSitePolicy(ctx, linkRequired))
}

// checkWithoutLink checks what the larger site does alone: new clients sign in and unwrap, and
// changes are refused or counted.
func (r *run) checkWithoutLink(ctx context.Context, c canary, policy string) error {
	near, far := r.cluster.at(mainSite), r.cluster.at(secondSite)
	if policy == linkPreferred {
		const writes = 20
		if err := errors.Join(c.disableSpare(ctx, near[0]), mustNotWrap(ctx, far[0], c.spare), r.waitForWrites(ctx, writes)); err != nil {
			return err
		}
		if err := r.waitForLink(ctx, client.SiteLinkDown, 1+writes); err != nil {
			return err
		}
	} else if err := r.checkRefusals(ctx); err != nil {
		return err
	}
	for _, n := range near[:2] {
		kms, err := r.cluster.newKMS(n)
		if err != nil {
			return err
		}
		defer kms.Close()
		if err := c.unwrap(ctx, kms); err != nil {
			return fmt.Errorf("a new client of node %d: %w", n.Number, err)
		}
	}
	return nil
}

// checkRefusals checks that no change succeeds from now on, and that callers learn why.
func (r *run) checkRefusals(ctx context.Context) error {
	cutAt := time.Now()
	if err := r.retryUnanswered(ctx, func(ctx context.Context) error {
		_, err := r.cluster.nodes[0].kms.Create(ctx, client.CreateKeyRequest{Name: "refused"})
		if err == nil {
			return fmt.Errorf("%w: it has created a key without the second site", errInvariant)
		} else if client.HasReason(err, reasonSecondSite) {
			return nil
		}
		return err
	}); err != nil {
		return err
	}
	trying, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if r.waitForWrite(trying, cutAt) {
		return errors.New("a write has succeeded without the second site")
	}
	return r.waitForLink(ctx, client.SiteLinkDown, 0)
}

// waitForLink waits until the status at the larger site has a state of the link, and at least so
// many unconfirmed changes. A link that is up must have none.
func (r *run) waitForLink(ctx context.Context, state string, unconfirmed uint64) error {
	return r.retryUnanswered(ctx, func(ctx context.Context) error {
		status, err := r.cluster.nodes[0].admin.Status(ctx)
		if err != nil || status.Sites == nil || status.Sites.Link == nil {
			return errors.Join(err, errors.New("the status has no link"))
		}
		if l := *status.Sites.Link; l.State != state || l.Unconfirmed < unconfirmed || state == client.SiteLinkUp && l.Unconfirmed > 0 {
			return fmt.Errorf("the link should be %s with %d unconfirmed changes, but is %+v", state, unconfirmed, l)
		}
		return nil
	})
}
