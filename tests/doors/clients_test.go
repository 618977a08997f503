package doors_test

import (
	"context"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/api/web"
	"tumbler/ep11"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/issuer"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

// send makes a call, and reports whether it has succeeded.
func (c *caller) send(method, path, body string) (ok bool, answer string) {
	switch {
	case method == "KMIP":
		return c.sendKMIP(kmipOperations()[path])
	case method == "GRPC":
		return c.sendGRPC(path, body)
	case path == "/v1/auth/cert/login": // with what TLS would have proven
		shown := oneOf(c.world, c.identity, issuer.NewIdentity(c.t, c.source().name, c.identity))
		_, err := c.kms.IssueWorkloadToken(c.context(), kms.Workload{Rule: body, Chain: []*x509.Certificate{shown.Certificate}}, kms.Caller{})
		return err == nil, fmt.Sprint(err)
	case c.isNosy:
		return c.sendHTTP(c.apiKeys[c.role], oneOf(c.world, "", c.name, c.name, c.other.name), method, path, body)
	}
	return c.sendHTTP(c.apiKeys[c.role], c.name, method, path, body)
}

func (w *world) bearer(apiKey string) string {
	return must(w.kms.IssueToken(w.context(), apiKey, kms.Caller{})).AccessToken
}

var markup = regexp.MustCompile(`(?s)<head>.*</head>|(<[^>]*>\s*)+`)

func (w *world) sendHTTP(apiKey, keyRing, method, path, body string) (ok bool, answer string) {
	if kind, resource, isList := strings.Cut(body, "["); isList && !strings.Contains(kind, "{") {
		body = `{"metadata":{"collectionType":"application/vnd.ibm.kms.` + kind + `+json","collectionTotal":1},"resources":[` + resource + `}`
	}
	r, got := httptest.NewRequestWithContext(w.t.Context(), method, "https://tumbler"+path, strings.NewReader(body)), httptest.NewRecorder()
	r.Header = http.Header{
		"X-Vault-Token": {apiKey}, "X-Vault-Namespace": {keyRing}, "X-Kms-Key-Ring": strings.Fields(keyRing), "Bluemix-Instance": {instance},
		"If-Match": {"*"}, "Sec-Fetch-Site": {"same-origin"}, "Content-Type": {"application/x-www-form-urlencoded"},
	}
	if strings.HasPrefix(body, "{") {
		r.Header.Set("Content-Type", "application/json")
	}
	isPage := strings.HasPrefix(path, "/ui/")
	if isPage {
		r.AddCookie(&http.Cookie{Name: "__Host-tumbler", Value: w.bearer(apiKey)})
	} else if !strings.HasPrefix(path, "/v1/") {
		r.Header.Set("Authorization", "Bearer "+w.bearer(apiKey))
	}
	w.http.ServeHTTP(got, r)
	if answer = got.Body.String(); isPage && got.Code >= http.StatusBadRequest {
		answer = markup.ReplaceAllString(answer, " ")
	}
	return got.Code < http.StatusMultipleChoices || got.Code == http.StatusSeeOther && method == http.MethodPost, answer
}

// noCluster is enough for the pages, since no team may see the cluster.
type noCluster struct{ web.Cluster }

func (noCluster) Overview(context.Context) (o client.Overview, _ error) {
	o.Cluster.Bootstrapped, o.Cluster.Initialized = true, true
	return o, nil
}

func (noCluster) Watch() (uint64, <-chan struct{}) { return 0, nil }

func (c *caller) sendKMIP(operation kmip.Operation) (ok bool, answer string) {
	const ecb, ellipticCurve, superseded = 2, 0x1A, 5
	id, name, note := kc.ID(c.value("kmipobject")), kc.Name(c.value("new")), kc.Attribute("x-note", ttlv.Text(0, c.name))
	mode := ttlv.Structure(ttlv.CryptographicParameters, ttlv.Enum(ttlv.BlockCipherMode, uint32(ecb)))
	payload, hasMore := map[kmip.Operation][]ttlv.Item{
		kmip.Create:   kc.NewAESKey(name),
		kmip.Register: kc.NewSecret(c.plaintext(), name),
		kmip.CreateKeyPair: {ttlv.Structure(ttlv.CommonTemplateAttribute,
			kc.Attribute("Cryptographic Algorithm", ttlv.Enum(0, uint32(ellipticCurve))), kc.Attribute("Cryptographic Length", ttlv.Integer(0, 256)))},
		kmip.AddAttribute: {id, note}, kmip.ModifyAttribute: {id, note}, kmip.DeleteAttribute: {id, ttlv.Text(ttlv.AttributeName, "x-note")},
		kmip.Revoke:  {id, ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, uint32(superseded)))},
		kmip.Encrypt: {id, mode, ttlv.Bytes(ttlv.Data, c.plaintext())},
		kmip.Decrypt: {id, mode, ttlv.Bytes(ttlv.Data, []byte(c.value("kmiptext")))},
		kmip.Locate:  nil, kmip.Query: nil, kmip.DiscoverVersions: nil,
	}[operation]
	if !hasMore {
		payload = []ttlv.Item{id}
	}
	got, err := c.world.kmip.Do(c.context(), kms.Caller{}, c.team.kmip, kmip.Request{
		Operation: operation, Payload: must(ttlv.Decode(ttlv.Structure(ttlv.RequestPayload, payload...).Encode())), Minor: kmip.LatestMinor, Room: 1 << 20, Placeholder: new(string),
	})
	if err != nil {
		return false, err.Error()
	}
	if operation == kmip.Encrypt {
		c.add("kmiptext", string(got.Field(ttlv.Data).Value))
	}
	return true, string(got.Encode())
}

func (w *world) serveGREP11() {
	server := grep11.New(grep11.Config{
		KMS: w.kms, EP11: ep11.New(w.kms), Audit: w.audit, Requests: overload.NewRequestLimiter(), Instance: instance,
		Logger: hclog.NewNullLogger(), RejectReason: func() *kms.Error { return nil }, OnCall: func(kms.Action, int, time.Duration) {},
	})
	ca := authority.New(w.t)
	port := testcluster.Listen(w.t, testcluster.NodeTLS(w.t, ca, "h2"))
	go func() { _ = server.Serve(port) }() // it ends when the server is closed
	w.t.Cleanup(func() { server.Close(time.Minute) })
	w.grpc = must(grpc.NewClient(port.Addr().String(), grpc.WithTransportCredentials(credentials.NewClientTLSFromCert(ca.Pool(), "")), grpc.WithNoProxy()))
	w.t.Cleanup(func() { _ = w.grpc.Close() })
}

var (
	anyID      = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	bytesField = regexp.MustCompile(`"(\w+)":\s*"([^"]+)"`)
)

// sendGRPC takes the request as JSON. It keeps each field of the answer as METHOD_FIELD.
func (c *caller) sendGRPC(path, body string) (ok bool, answer string) {
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(path, "/", ".")))
	if err != nil { // a method that is always refused has no messages
		found = must(protoregistry.GlobalFiles.FindDescriptorByName("tumbler.Tokens.ListTokens"))
	}
	method := found.(protoreflect.MethodDescriptor)
	in, out := dynamicpb.NewMessage(method.Input()), dynamicpb.NewMessage(method.Output())
	body = anyID.ReplaceAllStringFunc(body, func(text string) string {
		id, _ := kms.ParseID(text)
		return b64(id[:])
	})
	require.NoError(c.t, protojson.Unmarshal([]byte(body), in), body)
	ctx := metadata.AppendToOutgoingContext(c.t.Context(), "apikey", c.apiKeys[c.role], "authorization", "Bearer "+c.bearer(c.apiKeys[c.role]))
	if err := c.grpc.Invoke(ctx, "/"+path, in, out); err != nil {
		return false, err.Error()
	}
	answer = string(must(protojson.Marshal(out)))
	for _, m := range bytesField.FindAllStringSubmatch(answer, -1) {
		c.add(string(method.Name())+"_"+m[1], m[2])
	}
	return true, answer
}
