package conformance_test

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/stretchr/testify/require"

	"tumbler/internal/textfile"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/issuer"
)

// serviceAccountToken creates a service account checkout in a namespace, and returns a token for
// it.
func (k *controlPlane) serviceAccountToken(namespace, audience string) string {
	accounts := k.api + "/api/v1/namespaces/" + namespace + "/serviceaccounts"
	_, _ = k.call("POST", k.api+"/api/v1/namespaces", "{metadata: {name: "+namespace+"}}") // they may exist
	_, _ = k.call("POST", accounts, "{metadata: {name: checkout}}")
	var request struct{ Status struct{ Token string } }
	k.ok(json.Unmarshal([]byte(k.mustCall("POST", accounts+"/checkout/token", "{spec: {audiences: ["+audience+"]}}")), &request))
	return request.Status.Token
}

// signInWithServiceAccounts tries the tokens of the running kube-apiserver, and then gives one to
// the plugin in place of its API key.
func (k *controlPlane) signInWithServiceAccounts(plugin *daemon.Daemon) {
	k.mustCall("POST", k.api+"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", `{metadata: {name: issuer-keys},
		roleRef: {kind: ClusterRole, name: "system:service-account-issuer-discovery"}, subjects: [{kind: Group, name: "system:unauthenticated"}]}`)
	write := func(name, content string) string {
		k.ok(os.WriteFile(filepath.Join(k.dir, name), []byte(content), 0o600))
		return filepath.Join(k.dir, name)
	}
	write("keys.json", k.mustCall("GET", k.api+"/openid/v1/jwks", ""))
	k.waitFor("anonymous discovery", func() bool {
		answer := must(k.http.Get(k.api + "/openid/v1/jwks"))
		return answer.Body.Close() == nil && answer.StatusCode == http.StatusOK
	})
	k.shell("tumbler kms issuer add found --server-ca apiserver.crt --url " + k.api + "; tumbler kms issuer add stored --keys keys.json --url " + k.api)

	valid := k.serviceAccountToken("shop", "tumbler")
	parts := strings.Split(valid, ".")
	// kube-apiserver makes no token that lasts less than ten minutes, and none for another issuer.
	signedAgain := func(key any, claim string, value any) string {
		var claims map[string]any
		k.ok(json.Unmarshal(must(base64.RawURLEncoding.DecodeString(parts[1])), &claims))
		claims[claim] = value
		return issuer.SignWith(k.T, jose.ES256, key, claims)
	}
	k.shell("openssl ecparam -name prime256v1 -genkey -noout -out other.key")
	keyIn := func(name string) any { return must(textfile.PrivateKey(must(os.ReadFile(filepath.Join(k.dir, name))))) }
	own, post := keyIn("accounts.key"), func(path, token, body string) (int, string) {
		request := must(http.NewRequestWithContext(k.ctx, "POST", "https://"+k.cluster.Node(k.node).Address()+"/v1/"+path, strings.NewReader(body)))
		request.Header.Set("X-Vault-Token", token)
		answer := must(k.cluster.Transport().RoundTrip(request))
		defer answer.Body.Close()
		return answer.StatusCode, string(must(io.ReadAll(answer.Body)))
	}
	for _, rule := range []string{"found", "stored"} {
		k.shell(fmt.Sprintf("tumbler kms sign-in-rule create %s --issuer %[1]s --audience tumbler --subject 'system:serviceaccount:shop:*' "+
			"--claim kubernetes.io.serviceaccount.name=checkout --role Reader --only-key %s", rule, k.rootKey))
		for _, c := range []struct{ token, problem string }{
			{valid, ""},
			{signedAgain(own, "exp", time.Now().Add(time.Hour).Unix()), ""},
			{k.serviceAccountToken("shop", "other"), "audience"},
			{k.serviceAccountToken("bank", "tumbler"), "subject"},
			{signedAgain(own, "iss", "https://other.example.com"), "from the issuer"},
			{signedAgain(keyIn("other.key"), "iss", k.api), "no key"},
			{signedAgain(own, "exp", time.Now().Add(-time.Second).Unix()), "expired"},
			{base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + parts[1] + ".", "not a JWT"},
		} {
			status, answer := post("auth/kubernetes/login", "", fmt.Sprintf(`{"role":%q,"jwt":%q}`, rule, c.token))
			if c.problem != "" {
				require.Equal(k, http.StatusForbidden, status, answer)
				require.Contains(k, answer, c.problem)
				continue
			}
			var login struct {
				Auth struct {
					Token string `json:"client_token"`
				}
			}
			k.ok(json.Unmarshal([]byte(answer), &login))
			status, answer = post("transit/encrypt/"+k.rootKey, login.Auth.Token, `{"plaintext":"AA=="}`)
			require.Equal(k, http.StatusOK, status, answer)
		}
	}

	k.stopPlugin(plugin)
	args := strings.NewReplacer("--api-key-file", "--token-file", "api.key", "token").Replace(strings.Join(plugin.Command.Args[1:], "\n"))
	write("token", valid)
	k.startProcess(plugin.Command.Path, append(strings.Split(args, "\n"), "--sign-in-rule=stored")...).WaitForOutput(k.T, "the root key works")
}
