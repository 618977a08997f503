package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/internal/nearest"
	"tumbler/internal/textfile"
)

const (
	answerMargin = 300 * time.Millisecond // ask gives up this long before the caller does, so that the caller learns the reason
	maxWait      = 30 * time.Second       // for callers with a later deadline, or none
)

var errNoNode = errors.New("no node can serve the call")

// nodes has a client for each address. One client with all addresses would wait for a paused node
// for longer than kube-apiserver waits for the plugin. It is safe for concurrent use.
type nodes struct {
	config      client.Config
	credentials func() (client.KMSConfig, error) // reads the API key again

	mu       sync.Mutex
	choice   *nearest.Nodes // is set once, with the first clients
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
	if n.choice == nil {
		n.choice = nearest.New(addresses, nearest.ConnectUnlessProxied)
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
// a near node, and goes on asking until the time is up.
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

	answer, problems := nearest.Race(ctx, n.choice, nearest.Call[T]{
		Send:    func(ctx context.Context, node int) (T, error) { return call(ctx, clients[node]) },
		IsFinal: isFinal,
	})
	if answer == nil {
		return none, n.noAnswer(problems)
	}
	return answer.Value, answer.Err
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
