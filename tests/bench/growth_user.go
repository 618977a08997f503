package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/google/uuid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"tumbler/api/grep11/wire"
	"tumbler/cli/devcluster"
	ck "tumbler/cryptoki"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// user calls one node with one API key, in all protocols. Unlike our clients it repeats no call, so
// that every refusal shows. Most methods return the function of a probe.
type user struct {
	of      *subject
	secret  string
	node    *devcluster.Node
	poster  *poster
	browser *browser
	grpc    *grpc.ClientConn
	kmip    *kmipclient.Conn // nil until it is needed
}

func (s *subject) signIn(ctx context.Context, secret string, node int) (_ *user, err error) {
	as := *s.cluster
	as.APIKey = secret
	u := &user{of: s, secret: secret, node: as.Nodes[node%servingNodes]}
	if u.poster, err = posterWithToken(ctx, &as); err != nil {
		return nil, err
	}
	if u.browser, err = signIn(&as, u.node); err != nil {
		return nil, err
	}
	trust := credentials.NewClientTLSFromCert(u.browser.TLSClientConfig.RootCAs, "")
	if u.grpc, err = grpc.NewClient(u.node.GREP11Address(), grpc.WithTransportCredentials(trust)); err != nil {
		return nil, err
	}
	s.users = append(s.users, u)
	return u, nil
}

// signOut closes the connections of all users.
func (s *subject) signOut() {
	for _, u := range s.users {
		u.poster.http.CloseIdleConnections()
		u.browser.CloseIdleConnections()
		if _ = u.grpc.Close(); u.kmip != nil {
			_ = u.kmip.Close()
		}
	}
	s.users = nil
}

// some stands for any number of results but 0.
const some = -1

func checkCount(what any, got, want int, err error) error {
	if err == nil && got != want && (want != some || got == 0) {
		return fmt.Errorf("the answer has %d of %v, want %s", got, what, strings.Replace(strconv.Itoa(want), "-1", "some", 1))
	}
	return err
}

// send returns the headers and the body of a successful answer.
func (u *user) send(ctx context.Context, method, path, body string) (http.Header, []byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, u.browser.node+path, strings.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	if request.Header = u.poster.header; strings.HasPrefix(path, "/ui/") {
		request.Header = http.Header{"Cookie": {u.browser.session}}
	}
	response, err := u.poster.http.Transport.RoundTrip(request) // a client would follow a redirect to the sign-in page
	if err != nil {
		return nil, nil, err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if response.StatusCode/100 != 2 {
		err = fmt.Errorf("%s %s: %s: %.400s", method, path, response.Status, answer)
	}
	return response.Header, answer, err
}

// request wants an answer in which so many different texts match a pattern.
func (u *user) request(method, path, body string, want int, pattern string) func(context.Context) error {
	expression := regexp.MustCompile(pattern)
	return func(ctx context.Context) error {
		_, answer, err := u.send(ctx, method, path, body)
		found := expression.FindAllString(string(answer), -1)
		slices.Sort(found)
		return checkCount(pattern, len(slices.Compact(found)), want, err)
	}
}

func (u *user) get(path string, want int, pattern string) func(context.Context) error {
	return u.request(http.MethodGet, path, "", want, pattern)
}

func (u *user) wrap(key string) func(context.Context) error {
	return u.request(http.MethodPost, "/api/v2/keys/"+key+"/actions/wrap", wrapBody, 1, `"ciphertext"`)
}

func (u *user) countKeys(query string, want int) func(context.Context) error {
	return func(ctx context.Context) error {
		header, _, err := u.send(ctx, http.MethodHead, "/api/v2/keys"+query, "")
		total, failed := strconv.Atoi(header.Get("Key-Total"))
		return checkCount("Key-Total", total, want, cmp.Or(err, failed))
	}
}

// command wants so many lines of output that match a pattern.
func (u *user) command(line string, want int, pattern string) func(context.Context) error {
	expression := regexp.MustCompile(pattern)
	return func(ctx context.Context) error {
		got, err := u.of.command(ctx, u.secret, line, expression)
		return checkCount(pattern, got, want, err)
	}
}

func (u *user) dialKMIP() (*kmipclient.Conn, error) {
	return kmipclient.Dial(u.node.KMIPAddress(), u.browser.TLSClientConfig.RootCAs, u.of.kmipClient)
}

func (u *user) locate(want int, payload ...ttlv.Item) func(context.Context) error {
	return func(ctx context.Context) (err error) {
		if u.kmip == nil {
			if u.kmip, err = u.dialKMIP(); err != nil {
				return err
			}
		}
		found, err := u.kmip.Do(kmip.Locate, payload...)
		return checkCount("objects", len(found.Fields(ttlv.UniqueIdentifier)), want, errors.Join(err, ctx.Err()))
	}
}

func (u *user) session() *wire.Session {
	id := uuid.MustParse(u.of.Token)
	return &wire.Session{Token: id[:]}
}

func (u *user) callToken(ctx context.Context, method string, in, out any) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", u.poster.header.Get("Authorization"))
	return u.grpc.Invoke(ctx, "/"+wire.TokensService+"/"+method, in, out)
}

// findObjects makes the call of the PKCS #11 module for C_FindObjects.
func (u *user) findObjects(want int, template ck.Template) func(context.Context) error {
	return func(ctx context.Context) error {
		found := new(wire.ObjectList)
		err := u.callToken(ctx, "FindObjects", &wire.FindObjectsRequest{Session: u.session(), Template: wire.AttributesOf(template)}, found)
		return checkCount("objects", len(found.Objects), want, err)
	}
}
