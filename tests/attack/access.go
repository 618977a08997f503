package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/rest"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/kms"
)

// makeForbiddenCalls returns an attempt that creates an API key with a role, and makes all calls
// that the role does not allow. With oneKey the role is for a single key, and the attempt also
// makes the calls that the role allows, but on another key. It leaves out lists, which have only
// the keys of the caller.
func makeForbiddenCalls(role kms.Role, oneKey bool) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		manager, err := client.NewKMS(t.kmsConfig(1, t.APIKey))
		if err != nil {
			return "", err
		}
		defer manager.Close()
		grant := client.Grant{Role: string(role)}
		if oneKey {
			grant.Key = t.rootKeyID
		}
		made, err := manager.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "beyond", Grants: []client.Grant{grant}})
		if err != nil {
			return "", err
		}
		defer func() { _, _ = manager.DeleteAPIKey(ctx, made.ID) }() // if this fails, target.check finds the API key
		t.secrets[limitedRole] = made.Secret
		defer delete(t.secrets, limitedRole)
		if err := t.fetchTokens(ctx); err != nil {
			return "", err
		}
		rejected := 0
		for _, c := range rest.Routes() {
			if role.Allows(c.Action) && (!oneKey || c.Action.Scope() == kms.ScopeAny) {
				continue
			}
			body, isSpecial := validBodies[c.Action]
			if call, isTransit := strings.CutPrefix(c.Path, "/v1/transit/"); isTransit {
				body, isSpecial = transitBodies[strings.Split(call, "/")[0]]
			}
			if !isSpecial && c.Method == http.MethodPost {
				body = "{}"
			}
			path := strings.NewReplacer("{key}", t.secretKeyID, "{instance}", t.Instance, "{alias}", "beyond", "{crn}", someResource,
				"datakey/{type}", "datakey/wrapped", "{type}", "hmac-key", "{destination}", t.rootKeyID, "{mount}", "transit",
				"{option}", map[bool]string{true: "1", false: "sha2-256"}[c.Method == http.MethodGet]).Replace(c.Path)
			request, err := floodWorker{target: t}.request(ctx, c.Method, limitedRole, path, strings.NewReader(body))
			if err != nil {
				return "", err
			}
			status, err := statusOf(floodWorker{target: t}.transport(), request)
			if err != nil {
				return "", err
			}
			if status != http.StatusForbidden {
				return c.Method + " " + c.Path, fmt.Errorf("the answer is %d", status)
			}
			rejected++
		}
		return fmt.Sprintf("%d calls are forbidden", rejected), t.checkAuditLog(made.ID, rejected)
	}
}

// validBodies has the bodies of the calls with a key that do not take an empty object. A node reads
// the body before it checks for which key the role is, so an invalid request would not show whether
// it does that.
var validBodies = map[kms.Action]string{
	kms.ActionRestore:             "",
	kms.ActionSetKeyRing:          `{"keyRingID":"default"}`,
	kms.ActionSetKeyPolicies:      collectionOf("policy", `{"rotation":{"interval_month":1}}`),
	kms.ActionCreateRegistration:  collectionOf("registration_input", "{}"),
	kms.ActionReplaceRegistration: collectionOf("registration_input", "{}"),
}

// transitBodies is like validBodies, for the transit interface.
var transitBodies = map[string]string{
	"encrypt": `{"plaintext":""}`, "decrypt": `{"ciphertext":"vault:v1:"}`, "rewrap": `{"ciphertext":"vault:v1:"}`,
	"sign": `{"input":""}`, "hmac": `{"input":""}`, "verify": `{"input":"","hmac":"vault:v1:"}`,
	"keys": `{"ciphertext":"AA=="}`,
}

func collectionOf(kind, resource string) string {
	return `{"metadata":{"collectionType":"application/vnd.ibm.kms.` + kind + `+json","collectionTotal":1},"resources":[` + resource + "]}"
}

const someResource = "crn:v1:tumbler:private:storage:local:a:store:bucket:beyond"

// limitedRole is the key in target.secrets and target.tokens for the API key of makeForbiddenCalls.
const limitedRole = "beyond"

func statusOf(transport *http.Transport, request *http.Request) (status int, err error) {
	defer transport.CloseIdleConnections()
	response, err := transport.RoundTrip(request)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	_, err = io.Copy(io.Discard, response.Body)
	return response.StatusCode, err
}

// checkAuditLog returns an error if the audit log of node 1 has fewer than want rejected calls of a
// caller.
func (t *target) checkAuditLog(caller string, want int) error {
	files, err := filepath.Glob(filepath.Join(t.dataDir(1), "audit", "*.jsonl"))
	got := 0
	for _, path := range files {
		text, failed := os.ReadFile(path)
		if err = errors.Join(err, failed); err != nil {
			break
		}
		for line := range bytes.Lines(text) {
			if bytes.Contains(line, []byte(`"outcome":"rejected"`)) && bytes.Contains(line, []byte(`"caller":"`+caller+`"`)) {
				got++
			}
		}
	}
	if err == nil && got < want {
		err = fmt.Errorf("the audit log has only %d of %d rejected calls", got, want)
	}
	return err
}

// oneAdministratorSigns returns an attempt to submit an order that only one administrator has
// signed. The order contains this signature twice.
func oneAdministratorSigns(args ...string) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		path := filepath.Join(t.scratch, args[0]+".order")
		run := t.Command(ctx, append(append([]string{"tke"}, args...), "--keynum", "1", "--order", path)...)
		run.Dir = t.scratch
		if out, err := run.CombinedOutput(); err != nil {
			return "", fmt.Errorf("%w: %s", err, out)
		}
		file, err := signrequest.Read(path)
		if err != nil {
			return "", err
		}
		file.SignedOrder.Signatures = append(file.SignedOrder.Signatures, file.SignedOrder.Signatures...)
		signed, err := file.SignedOrder.Encode()
		if err != nil {
			return "", err
		}
		_, err = t.admin.SubmitOrder(ctx, signed)
		return mustBeRejected(client.CodeTooFewSignatures, err)
	}
}

// withHeldRotation starts a rotation that both administrators have signed and that waits for an
// approval before it activates. It calls do during the rotation. ended gets the error of the
// rotation command. Then one administrator cancels the rotation.
func (t *target) withHeldRotation(ctx context.Context, do func(ended <-chan error) error) error {
	before, err := t.admin.OrderContext(ctx)
	if err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() {
		_, err := t.Run(ctx, "tke", "auto-mk-rotate", "--hold", "--yes")
		ended <- err
	}()
	err = do(ended)
	if _, failed := t.Run(ctx, "tke", "rotation", "cancel", "--keynum", "1", "--yes"); failed != nil {
		return errors.Join(err, failed)
	}
	after, failed := t.admin.OrderContext(ctx)
	if failed == nil && after.CurrentPattern != before.CurrentPattern {
		failed = errors.New("the cancelled rotation has changed the master key")
	}
	return errors.Join(err, failed)
}

func oneAdministratorCancels(ctx context.Context, t *target) (string, error) {
	return "the current master key stays", t.withHeldRotation(ctx, func(ended <-chan error) error { return <-ended })
}

// quorumReadsPayload creates an API key with the signature keys of both administrators, and reads
// the payload with it.
func quorumReadsPayload(ctx context.Context, t *target) (string, error) {
	path := filepath.Join(t.scratch, "quorum.key")
	if _, err := t.Run(ctx, "tke", "apikey-add", "--name", "quorum", "--secret-out", path); err != nil {
		return "", err
	}
	secret, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	c, err := client.NewKMS(t.kmsConfig(1, strings.TrimSpace(string(secret))))
	if err != nil {
		return "", err
	}
	defer c.Close()
	key, err := c.Get(ctx, t.secretKeyID)
	saw, err := checkPayload(key.Payload, err)
	keys, failed := t.admin.APIKeys(ctx)
	for _, k := range keys.APIKeys {
		if k.Name == "quorum" {
			_, gone := c.DeleteAPIKey(ctx, k.ID)
			failed = errors.Join(failed, gone)
		}
	}
	return saw, errors.Join(err, failed)
}

// newCertifiedClient issues a client certificate for a role and a name. It returns a client of the
// administration interface with this certificate.
func (t *target) newCertifiedClient(ctx context.Context, role admin.Role, name string) (*client.Client, error) {
	if _, err := t.Run(ctx, "pki", "client", "--name", name, "--role", string(role), "--dir", t.pki("")); err != nil {
		return nil, err
	}
	return t.adminClient("client-"+name, 1)
}

// asOperator returns an attempt that calls do with an operator's certificate. The cluster must
// reject the call with the code want.
func asOperator(want client.Code, do func(context.Context, *target, *client.Client) error) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		c, err := t.newCertifiedClient(ctx, admin.Operator, "mallory")
		if err != nil {
			return "", err
		}
		defer c.Close()
		saw, err := mustBeRejected(want, do(ctx, t, c))
		return saw, errors.Join(err, t.checkAuditLog("tumbler://operator/mallory", 1))
	}
}

// mustBeRejected returns the message of err if the cluster rejected a call with the code want.
// Otherwise it returns an error.
func mustBeRejected(want client.Code, err error) (string, error) {
	var rejection *client.Error
	if !errors.As(err, &rejection) || rejection.Code != want {
		return "", fmt.Errorf("the call should be rejected with %s, but returns: %w", want, err)
	}
	return rejection.Message, nil
}

func auditorChanges(ctx context.Context, t *target) (string, error) {
	rejected := 0
	err := t.eachAdminCall(ctx, admin.Operator, func(call admin.Route, response *http.Response) error {
		if response.StatusCode != http.StatusForbidden {
			return fmt.Errorf("%s %s answers %d", call.Method, call.Path, response.StatusCode)
		}
		rejected++
		return nil
	})
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%d calls are forbidden", rejected), t.checkAuditLog("tumbler://auditor/carol", rejected)
}

// auditorReads searches the answers to all calls that an auditor may make for the secret payload.
func auditorReads(ctx context.Context, t *target) (string, error) {
	dir := filepath.Join(t.scratch, "auditor")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return "", err
	}
	answers := 0
	err := t.eachAdminCall(ctx, admin.Auditor, func(_ admin.Route, response *http.Response) error {
		if response.StatusCode != http.StatusOK {
			return nil
		}
		body, err := io.ReadAll(response.Body)
		answers++
		return errors.Join(err, os.WriteFile(filepath.Join(dir, strconv.Itoa(answers)), body, 0o600))
	})
	if err != nil {
		return "", err
	}
	saw, err := searchForPayload(dir)
	return fmt.Sprintf("%s of %d answers", saw, answers), err
}

// eachAdminCall makes each call of the administration interface that needs the given role, with an
// auditor's certificate. It calls see with each answer.
func (t *target) eachAdminCall(ctx context.Context, role admin.Role, see func(admin.Route, *http.Response) error) error {
	c, err := t.newCertifiedClient(ctx, admin.Auditor, "carol")
	if err != nil {
		return err
	}
	c.Close()
	certificate, err := tls.LoadX509KeyPair(t.pki("client-carol.pem"), t.pki("client-carol.key"))
	if err != nil {
		return err
	}
	transport := floodWorker{target: t}.transport()
	transport.TLSClientConfig.Certificates = []tls.Certificate{certificate}
	defer transport.CloseIdleConnections()
	for _, call := range admin.Routes() {
		if call.Role != role {
			continue
		}
		path := strings.NewReplacer("{number}", "3", "{id}", t.apiKeys[0], "{digest}", strings.Repeat("0", 64)).Replace(call.Path)
		var body io.Reader
		if call.Method != http.MethodGet {
			body = strings.NewReader("{}")
		}
		request, err := floodWorker{target: t}.request(ctx, call.Method, "", client.AdminPrefix+path, body)
		if err != nil {
			return err
		}
		response, err := transport.RoundTrip(request)
		if err != nil {
			return err
		}
		if err := errors.Join(see(call, response), response.Body.Close()); err != nil {
			return err
		}
	}
	return nil
}

// operatorMakesAPIKey tries to create an API key with an operator's certificate, through the
// administration interface and through the interface for programs.
func operatorMakesAPIKey(ctx context.Context, t *target) (string, error) {
	saw := ""
	for _, path := range []string{client.AdminPrefix + "/apikeys", "/api/v2/apikeys"} {
		request, err := floodWorker{target: t}.request(ctx, http.MethodPost, "", path, strings.NewReader(`{"name":"forged","grants":[{"role":"Manager"}]}`))
		if err != nil {
			return "", err
		}
		transport := floodWorker{target: t}.transport()
		transport.TLSClientConfig.Certificates = []tls.Certificate{t.mallory.Certificate}
		status, err := statusOf(transport, request)
		if err != nil {
			return "", err
		}
		if saw += fmt.Sprintf("%s answers %d; ", path, status); status < http.StatusBadRequest {
			return saw, errors.New("an operator has created an API key")
		}
	}
	return strings.TrimSuffix(saw, "; "), t.checkAuditLog("tumbler://operator/mallory", 1)
}

// operatorPauses pauses a rotation while it rewraps keys. The rewrap takes only a fraction of a
// second, so the pause can come too late. Then operatorPauses tries again.
func operatorPauses(ctx context.Context, t *target) (string, error) {
	c, err := t.newCertifiedClient(ctx, admin.Operator, "mallory")
	if err != nil {
		return "", err
	}
	defer c.Close()
	paused := true
	for range 10 {
		err = t.withHeldRotation(ctx, func(ended <-chan error) error {
			for {
				status, err := c.SetThrottle(ctx, client.SetThrottleRequest{Paused: &paused})
				if err == nil && status.Throttle != nil && status.Throttle.Paused {
					return nil
				}
				select {
				case err := <-ended:
					return errors.Join(err, errMissed)
				default:
				}
			}
		})
		if !errors.Is(err, errMissed) {
			break
		}
	}
	return "the rotation is paused", err
}

var errMissed = errors.New("the rotation was over before it could be paused")

// signAPIKeyOrder returns an order for an API key, signed by signers. The order names the current
// administrators, as the node of c reports them.
func signAPIKeyOrder(ctx context.Context, c *client.Client, signers ...order.KeySigner) ([]byte, error) {
	now, err := c.OrderContext(ctx)
	if err != nil {
		return nil, err
	}
	o, err := ceremony.DraftOrder(order.GrantAPIKey, now, time.Now())
	if err != nil {
		return nil, err
	}
	key, _, err := order.NewAPIKey("forged")
	if err != nil {
		return nil, err
	}
	list, err := order.DecodeAdministrators(now.Administrators)
	if err != nil {
		return nil, err
	}
	if o.Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	o.Subject.APIKey = cryptounittest.Encode(key)
	signed := cryptounittest.SignOrder(&o, signers...)
	return signed.Encode()
}
