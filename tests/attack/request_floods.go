package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Paths of the API, with the size of the largest body that a node accepts there, in bytes.
const (
	keysPath             = "/api/v2/keys"
	bulkPath, bulkBody   = "/api/v2/bulk/keys", 4 << 20
	adminPath, adminBody = "/admin/v1/orders", 1 << 20
	tokenPath, tokenBody = "/identity/token", 4 << 10
)

// requestFloods returns the floods of requests without a token.
func requestFloods() []attempt {
	return []attempt{
		flood("connections that send a header byte by byte", 500, slowHeader),
		flood("connections that send 60 KiB of headers without an end", 500, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dialTLS(ctx, "http/1.1")
			if err != nil {
				return err
			}
			line := "X-Filler-%d: " + strings.Repeat("x", 1000) + "\r\n"
			fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: localhost\r\n")
			for n := range 60 {
				fmt.Fprintf(conn, line, n)
			}
			return p.keepOpen(ctx, conn)
		}),
		flood("requests to the token service with 1,300 short headers, and a body without its last byte", 500, manyHeaders),
		flood("bodies of 4 MiB without a token and without the last byte", 150, postUnfinished("", bulkPath, bulkBody)),
		flood("bodies of 1 MiB to the administration interface without a certificate and without the last byte", 300, postUnfinished("", adminPath, adminBody)),
		flood("bodies of 4 KiB to the token service without the last byte", 1000, postUnfinished("", tokenPath, tokenBody)),
		flood("clients that send bodies of 4 MiB without a token", 16, repeatedly(func(ctx context.Context, p floodWorker) error {
			return p.post(ctx, "", bulkPath, bulkBody, filler(bulkBody))
		})),
		flood("clients that ask for tokens with an API key that does not exist", 16, repeatedly(func(ctx context.Context, p floodWorker) error {
			form := "grant_type=urn%3Aibm%3Aparams%3Aoauth%3Agrant-type%3Aapikey&apikey=tumbler_" + strings.Repeat("A", 64)
			return p.post(ctx, "", tokenPath, int64(len(form)), strings.NewReader(form))
		})),
		flood("HTTP/2 connections with streams that are reset at once", 8, sendFrames(func(f *http2.Framer, stream uint32, headers []byte) error {
			err := f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: headers, EndStream: true, EndHeaders: true})
			if err != nil {
				return err
			}
			return f.WriteRSTStream(stream, http2.ErrCodeCancel)
		})),
		flood("HTTP/2 connections with headers that do not end", 8, sendFrames(func(f *http2.Framer, stream uint32, headers []byte) error {
			if stream == 1 {
				return f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: headers})
			}
			return f.WriteContinuation(1, false, headers)
		})),
		flood("connections that stop inside a TLS handshake or inside an HTTP/2 frame", 4096, func(ctx context.Context, p floodWorker) error {
			if p.index%4 < 2 {
				conn, err := p.dial(ctx, 1, apiPort)
				if err != nil {
					return err
				}
				// Part of a ClientHello of 32 KiB.
				fmt.Fprint(conn, "\x16\x03\x01\x40\x00\x01\x00\x7f\xfc"+strings.Repeat("x", 0x4000-4)+"\x16\x03\x01\x40\x00"+strings.Repeat("x", 15000))
				return p.keepOpen(ctx, conn)
			}
			conn, _, err := p.dialFrames(ctx)
			if err != nil {
				return err
			}
			fmt.Fprint(conn, "\x00\x40\x00\x00\x00\x00\x00\x00\x01"+strings.Repeat("x", 16000)) // part of a DATA frame of 16 KiB
			return p.keepOpen(ctx, conn)
		}),
		flood("HTTP/2 connections with 2,000 requests whose bodies do not end", 20, unfinishedStreams("", 2000, 8000, 4<<10)),
		flood("HTTP/2 connections with 8 requests whose bodies stop after 60 KiB", 500, unfinishedStreams("", 8, 0, 60<<10)),
		flood("bodies of 4 MiB to the metrics without the last byte", 60, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, 1, healthPort)
			if err != nil {
				return err
			}
			fmt.Fprintf(conn, "POST /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n", bulkBody)
			_, _ = io.Copy(conn, filler(bulkBody-1)) // fails if the node does not read it
			return p.keepOpen(ctx, conn)
		}),
		flood("connections that ask for the metrics and do not read them", 200, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, 1, healthPort)
			if err != nil {
				return err
			}
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			p.ready()
			_, err = io.WriteString(conn, strings.Repeat("GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", 1000))
			<-ctx.Done()
			return err
		}),
		flood("HTTP/2 connections that do not read their 100 answers", 600, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dialTLS(ctx, "h2")
			if err != nil {
				return err
			}
			return p.leaveUnread(ctx, conn, http.MethodGet, "/api/v2/keys", 15000)
		}),
		flood("HTTP/2 connections that send pings and do not read the answers", 8, func(ctx context.Context, p floodWorker) error {
			conn, framer, err := p.dialFrames(ctx)
			if err != nil {
				return err
			}
			p.ready()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			for n := 0; ; n++ {
				if err := framer.WritePing(false, [8]byte{}); err != nil {
					return err
				}
				pause(n)
			}
		}),
	}
}

// manyHeaders sends a request with many short headers, which need much more memory than the request
// has bytes.
func manyHeaders(ctx context.Context, p floodWorker) error {
	conn, err := p.dialTLS(ctx, "http/1.1")
	if err != nil {
		return err
	}
	var request strings.Builder
	fmt.Fprintf(&request, "POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: 2\r\n", tokenPath)
	for n := range 1300 { // as many headers as fit into 8 KiB
		fmt.Fprintf(&request, "%x:\n", n)
	}
	_, _ = io.WriteString(conn, request.String()+"\r\na") // fails if the node does not read it
	return p.keepOpen(ctx, conn)
}

func slowHeader(ctx context.Context, p floodWorker) error {
	conn, err := p.dialTLS(ctx, "http/1.1")
	if err != nil {
		return err
	}
	defer conn.Close()
	p.ready()
	every := time.NewTicker(50 * time.Millisecond)
	defer every.Stop()
	for _, b := range []byte("GET /api/v2/keys HTTP/1.1\r\nHost: localhost\r\nX-Filler: " + strings.Repeat("x", 1<<10)) {
		if _, err := conn.Write([]byte{b}); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-every.C:
		}
	}
	return nil
}

// filler returns the first size bytes of a valid JSON object with a long string, so that a decoder
// must read them all.
func filler(size int64) io.Reader {
	const start = `{"metadata":{"collectionType":"`
	return io.MultiReader(strings.NewReader(start), io.LimitReader(fillerReader{}, size-int64(len(start))))
}

type fillerReader struct{}

func (fillerReader) Read(b []byte) (int, error) {
	for i := range b {
		b[i] = 'x'
	}
	return len(b), nil
}

// postUnfinished returns the work of a worker that sends a body without its last byte. The request
// has a token of the API key with a role, or no token if role is "".
func postUnfinished(role, path string, size int64) func(context.Context, floodWorker) error {
	return func(ctx context.Context, p floodWorker) error {
		return p.post(ctx, role, path, size, p.unfinishedBody(ctx, size))
	}
}

// unfinishedBody returns a body that blocks before its last byte until the flood is over.
func (p floodWorker) unfinishedBody(ctx context.Context, size int64) io.ReadCloser {
	silence, _ := io.Pipe()
	context.AfterFunc(ctx, func() { silence.Close() })
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(filler(size-1), callOnRead(p.ready), silence), silence}
}

// callOnRead is an empty reader that calls a function when it is read.
type callOnRead func()

func (call callOnRead) Read([]byte) (int, error) {
	call()
	return 0, io.EOF
}

// post makes a request, and returns the status of the answer as a statusError.
func (p floodWorker) post(ctx context.Context, role, path string, size int64, body io.Reader) error {
	response, err := p.send(ctx, role, path, size, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return err
	}
	return statusError(response.Status)
}

// send makes a POST request on a new connection.
func (p floodWorker) send(ctx context.Context, role, path string, size int64, body io.Reader) (*http.Response, error) {
	request, err := p.request(ctx, http.MethodPost, role, path, body)
	if err != nil {
		return nil, err
	}
	request.ContentLength, request.Close = size, true
	return p.transport().RoundTrip(request)
}

// repeatRequest returns the work of a worker that makes the same request again and again on one
// connection.
func repeatRequest(method, role string, path func(*target) string, body string) func(context.Context, floodWorker) error {
	return repeatedly(func(ctx context.Context, p floodWorker) error {
		transport := p.transport()
		defer transport.CloseIdleConnections()
		for {
			request, err := p.request(ctx, method, role, path(p.target), strings.NewReader(body))
			if err != nil {
				return err
			}
			response, err := transport.RoundTrip(request)
			if err != nil {
				return err
			}
			_, err = io.Copy(io.Discard, response.Body)
			response.Body.Close()
			if err == nil && response.StatusCode >= http.StatusBadRequest {
				err = statusError(response.Status)
			}
			if err != nil {
				return err
			}
		}
	})
}

func (p floodWorker) request(ctx context.Context, method, role, path string, body io.Reader) (*http.Request, error) {
	request, err := http.NewRequestWithContext(ctx, method, "https://"+p.address(1, apiPort)+path, body)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if path == tokenPath || strings.HasPrefix(path, pagesPath) {
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	for _, field := range p.credentials(role) {
		request.Header.Set(field[0], field[1])
	}
	return request, nil
}

// transport returns a transport to the API of node 1. Half of the workers use HTTP/2.
func (p floodWorker) transport() *http.Transport {
	return &http.Transport{
		ForceAttemptHTTP2: p.index%4 < 2, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, // an intruder trusts any node
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return p.dial(ctx, 1, apiPort) },
	}
}

// dialFrames opens an HTTP/2 connection (RFC 9113), and returns a framer with which the worker
// writes single frames.
func (p floodWorker) dialFrames(ctx context.Context) (net.Conn, *http2.Framer, error) {
	conn, err := p.dialTLS(ctx, "h2")
	if err != nil {
		return nil, nil, err
	}
	framer := http2.NewFramer(conn, conn)
	_, err = io.WriteString(conn, http2.ClientPreface)
	if err == nil {
		err = framer.WriteSettings()
	}
	if err != nil {
		conn.Close()
	}
	return conn, framer, err
}

// leaveUnread makes 100 requests on an HTTP/2 connection, and sets the flow-control window to 0, so
// that the node cannot send the bodies of its answers. Each request has size bytes of headers.
func (p floodWorker) leaveUnread(ctx context.Context, conn net.Conn, method, path string, size int, more ...[2]string) error {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	framer, headers := http2.NewFramer(conn, conn), requestHeaders(method, path, size, more...)
	if _, err := io.WriteString(conn, http2.ClientPreface); err != nil {
		return err
	}
	if err := framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0}); err != nil {
		return err
	}
	for n := range uint32(100) {
		if err := framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*n + 1, BlockFragment: headers, EndStream: true, EndHeaders: true}); err != nil {
			return err
		}
	}
	return p.keepOpen(ctx, conn)
}

// unfinishedStreams returns the work of a worker that makes HTTP/2 requests on one connection, and
// does not end their bodies. Each request has header bytes of headers, and body bytes of its body.
// Half of the workers use the token service.
func unfinishedStreams(role string, requests uint32, header, body int) func(context.Context, floodWorker) error {
	return func(ctx context.Context, p floodWorker) error {
		conn, framer, err := p.dialFrames(ctx)
		if err != nil {
			return err
		}
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		go func() { _, _ = io.Copy(io.Discard, conn) }() // ends with the connection
		path := []string{bulkPath, tokenPath}[p.index%2]
		headers := requestHeaders(http.MethodPost, path, header, p.credentials(role)...)
		for n := range requests {
			err := framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*n + 1, BlockFragment: headers, EndHeaders: true})
			if err == nil {
				err = writeData(framer, 2*n+1, body)
			}
			if err != nil {
				conn.Close()
				return err
			}
			pause(int(n))
		}
		p.ready()
		<-ctx.Done()
		return nil
	}
}

// writeData sends size bytes of a body, in frames of at most 16 KiB.
func writeData(framer *http2.Framer, stream uint32, size int) (err error) {
	for ; size > 0 && err == nil; size -= 16 << 10 {
		err = framer.WriteData(stream, false, make([]byte, min(size, 16<<10)))
	}
	return err
}

// credentials returns the headers that authorize a request, also for a web page, with the token for
// a role. It returns no headers if role is "".
func (t *target) credentials(role string) [][2]string {
	if role == "" {
		return nil
	}
	return [][2]string{{"authorization", "Bearer " + t.tokens[role]}, {"bluemix-instance", t.Instance}, {"cookie", sessionCookie + "=" + t.tokens[role]}}
}

// requestHeaders returns the encoded headers of an HTTP/2 request. One of them has a value of size
// bytes.
func requestHeaders(method, path string, size int, more ...[2]string) []byte {
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	fields := [][2]string{{":method", method}, {":scheme", "https"}, {":authority", "localhost"}, {":path", path}, {"x-filler", strings.Repeat("x", size)}}
	for _, field := range append(fields, more...) {
		_ = encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true}) // into memory
	}
	return headers.Bytes()
}

// pause sleeps after every tenth frame, because the nodes run on the same processors as the flood.
// sent is the number of frames before this one.
func pause(sent int) {
	if sent%10 == 9 {
		time.Sleep(5 * time.Millisecond)
	}
}

// sendFrames returns the work of a worker that calls send for one HTTP/2 stream after the other, on
// one connection.
func sendFrames(send func(f *http2.Framer, stream uint32, headers []byte) error) func(context.Context, floodWorker) error {
	headers := requestHeaders(http.MethodGet, "/api/v2/keys", 4000)
	return func(ctx context.Context, p floodWorker) error {
		conn, framer, err := p.dialFrames(ctx)
		if err != nil {
			return err
		}
		p.ready()
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		go func() { _, _ = io.Copy(io.Discard, conn) }() // ends with the connection
		for stream := uint32(1); ; stream += 2 {
			if err := send(framer, stream, headers); err != nil {
				conn.Close()
				return err
			}
			pause(int(stream / 2))
		}
	}
}
