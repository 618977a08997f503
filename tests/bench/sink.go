package main

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"

	"github.com/google/uuid"
	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/fsm"
)

// discardingSink receives audit logs over HTTPS, and only counts their bytes.
type discardingSink struct {
	*httptest.Server
	bytes atomic.Int64
}

func startSink() *discardingSink {
	sink := new(discardingSink)
	sink.Server = httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		n, _ := io.Copy(io.Discard, r.Body)
		sink.bytes.Add(n)
	}))
	return sink
}

// connectAndRevoke restarts the operational nodes with the sink, and revokes as many tokens of the
// callers' API key as the cluster remembers.
func (sink *discardingSink) connectAndRevoke(ctx context.Context, c *devcluster.Cluster) error {
	ca := c.Path("sink-ca.pem")
	err := os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: sink.Certificate().Raw}), 0o600)
	if err == nil {
		err = configure(ctx, c, fmt.Sprintf("audit_sinks: [{name: bench, type: http, address: %q, ca: %q}]", sink.URL, ca))
	}
	if err != nil {
		return err
	}
	manager, err := client.NewKMS(client.KMSConfig{Config: c.ClientConfig(c.Nodes[:operational]...), APIKey: c.APIKey, Instance: c.Instance})
	if err != nil {
		return err
	}
	defer manager.Close()
	keys, err := manager.APIKeys(ctx)
	if err != nil || len(keys.APIKeys) != 1 {
		return errors.Join(errors.New("cannot find the only API key"), err)
	}
	var group errgroup.Group
	group.SetLimit(callers)
	for range fsm.MaxKnownTokens {
		group.Go(func() error { return manager.RevokeToken(ctx, keys.APIKeys[0].ID, uuid.NewString()) })
	}
	return group.Wait()
}
