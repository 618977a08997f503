package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/api/client"
	"tumbler/internal/textfile"
)

const (
	nextNodeAfter = 250 * time.Millisecond // how long ask waits for an answer before it also asks the next node
	answerMargin  = 300 * time.Millisecond // ask gives up this long before the caller does, so that the caller learns the reason
	maxWait       = 30 * time.Second       // for callers with a later deadline, or none
)

var errNoNode = errors.New("no node can serve the call")

// nodes has a client for each address. One client with all addresses would wait for a paused node
// for longer than kube-apiserver waits for the plugin. It is safe for concurrent use.
type nodes struct {
	config      client.Config
	credentials func() (client.KMSConfig, error) // reads the API key again

	lastGood atomic.Int64 // index of the address that answered last

	mu       sync.Mutex
	current  []*client.KMS
	madeWith [3]string // the API key, the CA's certificates and the client certificate of current
}

// clients returns a client for each address. It reads the API key and the certificates each time,
// and makes new clients if one has changed.
func (n *nodes) clients() ([]*client.KMS, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	config, err := n.credentials()
	if err != nil {
		return nil, err
	}
	ca, _ := textfile.ReadPEM(n.config.CAFile) // Check explains an error
	own, _ := textfile.ReadPEM(n.config.CertFile)
	settings := [3]string{config.APIKey, string(ca), string(own)}
	if n.current != nil && settings == n.madeWith {
		return n.current, nil
	}
	addresses, err := n.config.Check()
	if err != nil {
		return nil, err
	}
	made := make([]*client.KMS, len(addresses))
	for i := range addresses {
		config.Addresses = addresses[i : i+1]
		if made[i], err = client.NewKMS(config); err != nil {
			return nil, err
		}
	}
	for _, old := range n.current {
		old.Close()
	}
	n.current, n.madeWith = made, settings
	return made, nil
}

func (n *nodes) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, node := range n.current {
		node.Close()
	}
}

// ask returns the first answer that a node gives to call, which must change nothing. It begins with
// the node that answered last. If that fails or does not answer, it asks the next one too, and so
// on in a circle until the time is up: during an election no node can answer. It skips a node that
// still works on the call.
func ask[T any](ctx context.Context, n *nodes, call func(context.Context, *client.KMS) (T, error)) (none T, _ error) {
	clients, err := n.clients()
	if err != nil {
		return none, err
	}
	wait := maxWait
	if deadline, ok := ctx.Deadline(); ok {
		left := time.Until(deadline)
		wait = min(wait, max(left-answerMargin, left/2))
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	type answer struct {
		node  int
		value T
		err   error
	}
	answers, problems, working := make(chan answer), make([]error, len(clients)), make([]bool, len(clients))
	next := time.NewTimer(0)
	defer next.Stop()
	for first, asked := int(n.lastGood.Load()), 0; ; {
		select {
		case <-next.C:
			node := (first + asked) % len(clients)
			asked++
			next.Reset(nextNodeAfter)
			if working[node] {
				continue
			}
			working[node] = true
			go func() {
				value, err := call(ctx, clients[node])
				if ctx.Err() == nil {
					select {
					case answers <- answer{node, value, err}:
					case <-ctx.Done():
					}
				}
			}()
		case a := <-answers:
			if a.err == nil || isFinal(a.err) {
				n.lastGood.Store(int64(a.node))
				return a.value, a.err
			}
			if problems[a.node], working[a.node] = a.err, false; asked < len(clients) {
				next.Reset(0)
			}
		case <-ctx.Done():
			return none, n.noAnswer(problems)
		}
	}
}

// isFinal reports whether err is an answer that every other node would give too.
func isFinal(err error) bool {
	answer, ok := errors.AsType[*client.KMSError](err)
	return ok && len(answer.Reasons) > 0 && answer.Status < http.StatusInternalServerError && answer.Status != http.StatusTooManyRequests &&
		!client.HasReason(err, client.ReasonRecoveryUnit) && !client.HasReason(err, "INSTANCE_NOT_INITIALIZED_ERR") // a new node has not joined yet
}

// noAnswer returns the error that lists the last problem of each node.
func (n *nodes) noAnswer(problems []error) error {
	lines, advice := make([]string, len(problems)), "correct --ca, --address, or the certificates of the nodes"
	for i, problem := range problems {
		if !errors.Is(problem, client.ErrCertificateRejected) {
			advice = "check that --address has the API ports, check the network, and start the nodes that are down, since more than half must run"
		}
		if unreachable, ok := errors.AsType[*client.UnreachableError](problem); ok {
			problem = unreachable.Attempts[0].Err // without the address and the advice
		}
		lines[i] = fmt.Sprintf("%s: %v", n.config.Addresses[i], cmp.Or(problem, errors.New("no answer in time")))
	}
	return fmt.Errorf("%w (%s): %s", errNoNode, strings.Join(lines, "; "), advice)
}
