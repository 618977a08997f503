package web

import (
	"bytes"
	"context"
	"html/template"
	"net/http"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

const (
	minInterval    = 500 * time.Millisecond // between two renderings
	maxInterval    = time.Second            // nodes can go down, and times grow old, without a change of the replicated state
	aliveInterval  = 10 * time.Second       // how often a page gets something, so that it notices when its node is gone
	eventsDeadline = 10 * time.Second       // how long a browser may take to read an event
)

// rendering is the overview as all pages show it.
type rendering struct {
	overview client.Overview
	title    string
	body     template.HTML
	event    []byte    // body and title as a server-sent event
	at       time.Time // just before the overview was read
}

// live makes one rendering after the other while pages get live updates. All of them get the same
// bytes, so ten pages cost as much as one.
type live struct {
	read  func(context.Context) (rendering, error)
	watch func() (version uint64, changed <-chan struct{})

	reading sync.Mutex // locked while a rendering is made

	mu        sync.Mutex
	last      rendering
	published chan struct{} // closed when last has another event
	listeners int
	running   bool
}

// rendering returns a rendering that is not older than maxAge. If there is none, it makes one,
// which takes about a millisecond. Calls that wait for each other get the same rendering, so a
// flood of calls costs little more than one.
func (l *live) rendering(maxAge time.Duration) (rendering, error) {
	oldest := time.Now().Add(-maxAge)
	l.reading.Lock()
	defer l.reading.Unlock()
	l.mu.Lock()
	last := l.last
	l.mu.Unlock()
	if last.at.After(oldest) {
		return last, nil
	}
	now := time.Now()
	next, err := l.read(context.Background()) // not the context of a request, since others may wait for the rendering too
	if err != nil {
		l.publish(rendering{})
		return rendering{}, err
	}
	next.at = now
	l.publish(next)
	return next, nil
}

// publish replaces the last rendering. A rendering without an event ends the live updates:
// otherwise the pages would show an old rendering, and not say so.
func (l *live) publish(next rendering) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !bytes.Equal(next.event, l.last.event) {
		close(l.published)
		l.published = make(chan struct{})
	}
	l.last = next
}

// listen starts the live updates for one more page. The caller must call stop.
func (l *live) listen() (stop func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.listeners++; !l.running {
		l.running = true
		go l.run()
	}
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.listeners--
	}
}

// next returns the last event, and a channel that is closed when there is another one. The event is
// nil if the last rendering could not be made.
func (l *live) next() (event []byte, published <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last.event, l.published
}

// run makes renderings until no page listens.
func (l *live) run() {
	for {
		_, changed := l.watch()
		_, _ = l.rendering(0) // an error ends the live updates, and the next request reports it
		time.Sleep(minInterval)
		select {
		case <-changed:
		case <-time.After(maxInterval - minInterval):
		}
		l.mu.Lock()
		if l.listeners == 0 {
			l.running = false
			l.mu.Unlock()
			return
		}
		l.mu.Unlock()
	}
}

// sendEvents sends the overview to a page, each time that it changes. Before each event, and every
// second, it checks that the session has not ended.
func (s *Server) sendEvents(w http.ResponseWriter, r *request) error {
	if !s.streams.TryAcquire(r.apiKeyID, 1) {
		return overload.ErrBusy
	}
	defer s.streams.Release(r.apiKeyID, 1)
	defer s.live.listen()()
	if _, err := s.live.rendering(0); err != nil { // otherwise the first event could be old
		return err
	}
	personalize, err := s.personalizer(r)
	if err != nil {
		return err
	}
	if err := call.EndEntry(r.entry); err != nil {
		return err
	}
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Time{}) // the ResponseWriter of a test has no deadlines
	w.Header().Set("Content-Type", "text/event-stream")
	alive, check := time.NewTicker(aliveInterval), time.NewTicker(maxInterval)
	defer alive.Stop()
	defer check.Stop()
	event, published := s.live.next()
	for event != nil { // otherwise the browser asks again, and the page says that it gets no updates
		if _, err := s.Service.Authorize(r.Context(), r.caller, kms.ActionClusterRead, ""); err != nil {
			return nil // the browser reconnects, and that request returns the error
		}
		_ = control.SetWriteDeadline(time.Now().Add(eventsDeadline)) // as above
		if _, err := w.Write(personalize(event)); err != nil {
			return nil
		}
		if err := control.Flush(); err != nil {
			return nil
		}
		_ = control.SetWriteDeadline(time.Time{}) // HTTP/2 would end the stream at the deadline, even if it writes nothing then
		select {
		case <-published:
			event, published = s.live.next()
		case <-alive.C:
			event = []byte("event: alive\ndata:\n\n")
		case <-check.C:
			event = []byte{}
		case <-r.Context().Done():
			return nil
		case <-s.closing:
			return nil
		}
	}
	return nil
}
