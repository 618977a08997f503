package app

import (
	"bytes"
	"context"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/api/web/theme"
	"tumbler/cli/card"
	"tumbler/cli/tke/registers"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/order"
)

const (
	maxRequest  = 2 << 20          // bytes of a form; an order of the largest instance needs less than half of that
	stepTimeout = 90 * time.Second // limits a step, because nobody can cancel the order on the page while a step runs
)

//go:embed page.html
var pageFile embed.FS

var templates = sync.OnceValue(func() *template.Template { return template.Must(theme.Parse(pageFile, "page.html")) })

func (a *app) routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, _ *http.Request) { a.show(w, http.StatusOK, "") })
	mux.HandleFunc("GET /live", a.live)
	mux.HandleFunc("POST /step", a.alone(a.step))
	mux.HandleFunc("POST /choose", a.choosePeople)
	mux.HandleFunc("POST /order", a.alone(a.receiveOrder))
	mux.HandleFunc("POST /order/discard", a.alone(func(w http.ResponseWriter, r *http.Request) {
		a.setRequest(nil)
		http.Redirect(w, r, "/", http.StatusSeeOther)
	}))
	mux.HandleFunc("GET /order", a.sendOrder)
	return mux
}

// alone returns a handler that rejects requests while a step runs, and lets no step begin
// meanwhile.
func (a *app) alone(handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !a.stepping.TryLock() {
			a.show(w, http.StatusConflict, "Another step is running. Wait until it is done.")
			return
		}
		defer a.stepping.Unlock()
		handle(w, r)
	}
}

// show writes the page. notice is about this request only; "": nothing.
func (a *app) show(w http.ResponseWriter, status int, notice string) {
	v := a.currentView(status != http.StatusOK)
	v.Notice = notice
	html, err := theme.Execute(templates(), "page", v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = w.Write(html) // an error means that the browser has gone
}

// currentView returns the page for the current situation. If fresh is true, it reads the cluster
// again.
func (a *app) currentView(fresh bool) view {
	a.mu.Lock()
	defer a.mu.Unlock() // also after a panic: otherwise every later request would wait for ever
	a.read(fresh)
	return a.view()
}

// live sends the changing part of the page as server-sent events, each time that it has changed.
func (a *app) live(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/event-stream")
	stream, sent := http.NewResponseController(w), []byte(nil)
	ticker := time.NewTicker(readInterval)
	defer ticker.Stop()
	for {
		html, err := theme.Execute(templates(), "live", a.currentView(false))
		if err != nil {
			return
		}
		if next := theme.Event(bytes.ReplaceAll(html, []byte(" autofocus>"), []byte(">"))); !bytes.Equal(next, sent) { // otherwise each update would move the focus to the first field
			sent = next
			if _, err := w.Write(next); err != nil || stream.Flush() != nil {
				return
			}
		}
		select {
		case <-r.Context().Done():
			return
		case <-a.ending:
			return
		case <-ticker.C:
		}
	}
}

// step does the step that a form asks for. The page shows the outcome.
func (a *app) step(w http.ResponseWriter, r *http.Request) {
	defer a.endStep() // also if a driver of a smart card panics
	t := a.requested(r.PostFormValue("step"), r.PostFormValue("situation"))
	if t == nil {
		a.show(w, http.StatusConflict, "Nothing was done, because something has changed since you saw the page. This is what comes next now.")
		return
	}
	secrets := map[string]string{}
	for i, s := range t.secrets() {
		secrets[s.env] = r.PostFormValue("secret" + strconv.Itoa(i))
	}
	if r.PostFormValue("last-try") != "" {
		secrets[signing.EnvLastTry] = "yes"
	}
	r.PostForm, r.Form = nil, nil
	var (
		result  registers.LoadResult
		remarks string
		err     error
	)
	if t.step == stepTrust {
		err = a.trust(t.units)
	} else {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), stepTimeout) // a closed page does not end the step
		defer cancel()
		if result, remarks, err = a.do(ctx, t, secrets); err != nil && ctx.Err() != nil {
			err = fmt.Errorf("the step took more than %s. Check that all nodes run, and repeat it (%w)", theme.Estimate(stepTimeout), err)
		}
	}
	clear(secrets)
	a.finish(t, result, remarks, err)
	http.Redirect(w, r, "/", http.StatusSeeOther)
}

// requested returns the step of a form, or nil if the form was made for another situation.
func (a *app) requested(step, id string) *turn {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.read(true)
	next, _ := a.next()
	for _, t := range append(a.cancellations(), next) {
		if t != nil && t.step == step && a.id(t) == id {
			a.session.running = true
			return t
		}
	}
	return nil
}

func (a *app) endStep() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.session.running = false
}

// finish records the outcome of a step.
func (a *app) finish(t *turn, result registers.LoadResult, remarks string, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	p := &a.session
	p.attempts++
	p.outcome = outcome{lastTry: errors.Is(err, card.ErrLastTry)}
	if remarks = strings.TrimSpace(remarks); remarks != "" {
		p.outcome.problems = append(p.outcome.problems, remarks)
	}
	if err != nil {
		p.outcome.problems = append(p.outcome.problems, describe(err))
	} else {
		p.choice = choice{}
	}
	a.read(true)
	if t.part != nil && a.situation.active != nil {
		for _, part := range result.Parts {
			p.last = part.Part
			p.add(part.Part, loadedPart{custodian: t.signers[0].Name, units: part.Units, pattern: part.Pattern})
		}
	}
	next, _ := a.next()
	p.outcome.next = next.name()
}

// choosePeople records who signs next, with which key part.
func (a *app) choosePeople(w http.ResponseWriter, r *http.Request) {
	_ = r.ParseForm() // what cannot be read counts as no choice
	number := func(text string) int {
		n, _ := strconv.Atoi(text) // 0 for what is not a number
		return n
	}
	c := choice{part: number(r.PostForm.Get("part")), count: uint32(min(3, max(0, number(r.PostForm.Get("count"))))), suite: r.PostForm.Get("suite"), policy: r.PostForm.Get("policy")}
	c.afterBreakIn = r.PostForm.Get("reason") == order.AfterBreakIn.String()
	for _, signer := range r.PostForm["signer"] {
		if n := number(signer); n > 0 && !slices.Contains(c.signers, n) {
			c.signers = append(c.signers, n)
		}
	}
	if c.count == 1 || !slices.Contains([]string{"", order.Restricted.String(), order.Online.String()}, c.policy) {
		c.count, c.policy = 0, ""
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if t, _ := a.next(); t != nil && t.part != nil && c.part == t.part.KeyNum && !slices.Contains(c.signers[:min(1, len(c.signers))], t.signers[0].KeyNum) {
		c.part = 0 // people have chosen another custodian, and the form still has the part of the first one
	}
	a.session.choice = c
	http.Redirect(w, r, "/", http.StatusSeeOther)
}

// receiveOrder reads the file that another workstation has signed.
func (a *app) receiveOrder(w http.ResponseWriter, r *http.Request) {
	file, _, err := r.FormFile("order")
	if err != nil {
		a.show(w, http.StatusBadRequest, "Choose the file that another workstation has written.")
		return
	}
	defer func() { _ = file.Close() }()
	der, err := io.ReadAll(file)
	if err == nil {
		err = a.openRequest(der)
	}
	if err != nil {
		a.show(w, http.StatusBadRequest, theme.Sentence(err.Error())+".")
		return
	}
	http.Redirect(w, r, "/", http.StatusSeeOther)
}

// sendOrder sends the file that the next workstation signs.
func (a *app) sendOrder(w http.ResponseWriter, r *http.Request) {
	a.mu.Lock()
	request := a.session.request
	a.mu.Unlock()
	if request == nil {
		http.NotFound(w, r)
		return
	}
	der, err := request.Encode()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	name := "load"
	if !request.IsOrder() {
		name = "commit"
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Disposition", `attachment; filename="`+name+"-"+strconv.FormatUint(request.Order.Number, 10)+`.order"`)
	_, _ = w.Write(der) // an error means that the browser has gone
}
