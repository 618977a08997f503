package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/manykeys"
)

const (
	openPages  = 10 // web pages that are open during a rotation
	pageVisits = 5  // how often each page is loaded to find the slowest one
)

// browser has signed in to the web pages of a node.
type browser struct {
	*http.Transport
	node    string // URL
	session string // cookie
}

func signIn(c *devcluster.Cluster, n *devcluster.Node) (*browser, error) {
	pem, err := os.ReadFile(c.ClientConfig().CAFile)
	if err != nil {
		return nil, err
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(pem)
	b := &browser{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities}, ForceAttemptHTTP2: true}, node: "https://" + n.Address()}
	client := http.Client{Transport: b, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	answer, err := client.PostForm(b.node+"/ui/signin", url.Values{"key": {c.APIKey}})
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	for _, cookie := range answer.Cookies() {
		b.session = cookie.Name + "=" + cookie.Value
	}
	if answer.StatusCode != http.StatusSeeOther || b.session == "" {
		return nil, fmt.Errorf("signing in to the web pages of node %d: %s", n.Number, answer.Status)
	}
	return b, nil
}

// get calls read with the body of a page.
func (b *browser) get(ctx context.Context, path string, read func(io.Reader) error) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, b.node+path, nil)
	if err != nil {
		return err
	}
	request.Header.Set("Cookie", b.session)
	answer, err := b.RoundTrip(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", path, answer.Status)
	}
	return read(answer.Body)
}

// showPages opens the overview openPages times, with live updates, until the function that it
// returns is called. That function waits until each page has got an update, and returns an error if
// one gets none.
func showPages(ctx context.Context, c *devcluster.Cluster) (end func() error, err error) {
	const patience = 30 * time.Second
	ctx, cancel := context.WithCancel(ctx)
	group := new(errgroup.Group)
	var shown, updated sync.WaitGroup
	wait := func(pages *sync.WaitGroup) {
		defer time.AfterFunc(patience, cancel).Stop()
		pages.Wait()
	}
	end = func() error {
		wait(&updated)
		cancel()
		return group.Wait()
	}
	for i := range openPages {
		b, err := signIn(c, c.Nodes[i%operational])
		if err != nil {
			cancel()
			return nil, errors.Join(err, end())
		}
		shown.Add(1)
		updated.Add(1)
		group.Go(func() error {
			defer b.CloseIdleConnections()
			isShown, isUpdated := sync.OnceFunc(shown.Done), sync.OnceFunc(updated.Done)
			defer isShown()
			defer isUpdated()
			return b.get(ctx, "/ui/events", func(events io.Reader) error {
				received := 0 // the first event has the page as it is
				for lines := bufio.NewScanner(events); lines.Scan(); {
					if lines.Text() != "" {
						continue
					}
					isShown()
					if received++; received > 1 {
						isUpdated()
					}
				}
				if received < 2 {
					return errors.New("an open page got no update from a rotation")
				}
				return nil
			})
		})
	}
	wait(&shown)
	return end, nil
}

// measurePages compares the median times of rotations with open pages and without. It makes them in
// turns, so that other programs on the machine slow down both equally.
func (o *outcome) measurePages(ctx context.Context, c *devcluster.Cluster) error {
	var without, with []float64
	for round := range 2 * pageRounds {
		open := round%2 == 1
		end := func() error { return nil }
		if open {
			var err error
			if end, err = showPages(ctx, c); err != nil {
				return err
			}
		}
		r, _, err := manykeys.RotateAndRetire(ctx, c)
		if err := errors.Join(err, end()); err != nil {
			return err
		}
		if open {
			with = append(with, r.Seconds)
		} else {
			without = append(without, r.Seconds)
		}
	}
	o.PagesRatio = median(without) / median(with)
	fmt.Printf("with %d open web pages, a rotation has %.2f times the speed that it has without\n", openPages, o.PagesRatio)
	return nil
}

// measureSlowestPage loads each kind of page several times. key is the id of a key.
func (o *outcome) measureSlowestPage(ctx context.Context, c *devcluster.Cluster, key string) error {
	b, err := signIn(c, c.Nodes[0])
	if err != nil {
		return err
	}
	defer b.CloseIdleConnections()
	for _, path := range []string{"/ui/", "/ui/rotations", "/ui/keys", "/ui/keys?state=active", "/ui/keys?state=destroyed", "/ui/keys/" + key,
		"/ui/keys?q=bench", "/ui/keys?q=bench-77", "/ui/keys?q=" + key, "/ui/keys?q=nothing", "/ui/keys?state=destroyed&q=bench-7"} {
		for range pageVisits {
			start := time.Now()
			if err := b.get(ctx, path, func(body io.Reader) error { _, err := io.Copy(io.Discard, body); return err }); err != nil {
				return err
			}
			if took := float64(time.Since(start).Microseconds()) / 1000; took > o.SlowestPage {
				o.SlowestPage, o.SlowestPath = took, path
			}
		}
	}
	fmt.Printf("the slowest web page is %s: %.0f ms\n", o.SlowestPath, o.SlowestPage)
	return nil
}
