package main

import (
	"context"
	"errors"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"

	"tumbler/api/client"
)

// pageFloods returns the floods of the web pages, from clients with and without a session.
func pageFloods() []attempt {
	at := func(path string) func(*target) string { return func(*target) string { return path } }
	return []attempt{
		flood("forms to sign in, without the last byte", 1000, postUnfinished("", signInPath, 4<<10)),
		flood("clients that sign in to the pages with an API key that does not exist", 16, repeatedly(func(ctx context.Context, p floodWorker) error {
			form := "key=tumbler_" + strings.Repeat("A", 64)
			return p.post(ctx, "", signInPath, int64(len(form)), strings.NewReader(form))
		})),
		flood("clients that load the scripts of the pages as fast as they can, without a session", 100, loadScripts),
		flood("forms of 32 KiB from a Manager, without the last byte", 400, postUnfinished("Manager", keyPagesPath, 32<<10)),
		flood("clients that load the overview as fast as they can", 100, repeatRequest(http.MethodGet, "Reader", at(pagesPath), "")),
		flood("clients that search keys on the pages as fast as they can", 100, repeatRequest(http.MethodGet, "Reader", at(keyPagesPath+"?q=listed-9"), "")),
		flood("open pages with live updates, half of which read nothing", 1000, listen("http/1.1")),
		flood("open pages with live updates over HTTP/2, half of which read nothing", 500, listen("h2")),
	}
}

var staticFile = regexp.MustCompile(`/ui/static/[^"]+`)

// loadScripts loads the files that the page where people sign in needs.
func loadScripts(ctx context.Context, p floodWorker) error {
	first := p.browser(1, "")
	defer first.CloseIdleConnections()
	signIn, err := first.open(ctx, http.MethodGet, signInPath, nil)
	if err != nil {
		return err
	}
	files := staticFile.FindAllString(signIn.body, -1)
	if len(files) == 0 {
		return statusError(strconv.Itoa(signIn.status))
	}
	return repeatRequest(http.MethodGet, "", func(t *target) string { return files[p.index%len(files)] }, "")(ctx, p)
}

// listen returns the work of a worker that opens live updates with the session of a Reader. Half of
// the workers read them.
func listen(protocol string) func(context.Context, floodWorker) error {
	return func(ctx context.Context, p floodWorker) error {
		if p.index%4 < 2 {
			transport := p.transport()
			transport.ForceAttemptHTTP2 = protocol == "h2"
			defer transport.CloseIdleConnections()
			request, err := p.request(ctx, http.MethodGet, client.RoleReader, eventsPath, nil)
			if err != nil {
				return err
			}
			response, err := transport.RoundTrip(request)
			if err != nil {
				return err
			}
			defer response.Body.Close()
			p.ready()
			if response.StatusCode != http.StatusOK {
				return statusError(response.Status)
			}
			_, err = io.Copy(io.Discard, response.Body)
			return errors.Join(err, errCutOff)
		}
		conn, err := p.dialTLS(ctx, protocol)
		if err != nil {
			return err
		}
		if protocol == "h2" {
			return p.leaveUnread(ctx, conn, http.MethodGet, eventsPath, 0, p.credentials(client.RoleReader)...)
		}
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		defer conn.Close()
		text := "GET " + eventsPath + " HTTP/1.1\r\nHost: localhost\r\n"
		for _, field := range p.credentials(client.RoleReader) {
			text += field[0] + ": " + field[1] + "\r\n"
		}
		_, err = io.WriteString(conn, text+"\r\n")
		p.ready()
		<-ctx.Done()
		return err
	}
}
