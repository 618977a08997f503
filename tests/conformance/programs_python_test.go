package conformance_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"regexp"
	"strings"
)

// pythonClient sends requests as the Python client does.
type pythonClient struct {
	plainCaller
	base string
}

func (e *env) newPythonClient(tokenBase, base, instance, apiKey string) pythonClient {
	e.Helper()
	c := pythonClient{plainCaller{env: e, transport: http.DefaultTransport}, base + "/api/v2/"}
	token := c.token(tokenBase+"/oidc/token", "response_type=cloud_iam&uaa_client_id=cf&uaa_client_secret=&"+tokenForm+apiKey,
		"Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte("bx:bx")))
	// Without these two the client would get a new token for each call.
	token.has("expires_in", 3600).at("expiration")
	c.headers = map[string]string{"Authorization": "Bearer " + token.at("access_token"), "Bluemix-Instance": instance, "Accept": "*/*"}
	return c
}

// call sends a request such as "GET keys". Only a request with a body has a content type.
func (c pythonClient) call(status int, request, body string, headers ...string) jsonAnswer {
	c.Helper()
	method, path, _ := strings.Cut(request, " ")
	if body != "" {
		headers = append(headers, "Content-Type", "application/json")
	}
	return c.send(status, method, c.base+path, body, headers...)
}

// one returns the body of a request with one resource of a kind.
func (pythonClient) one(kind, fields string) string {
	return fmt.Sprintf(`{"metadata": {"collectionType": "application/vnd.ibm.kms.%s+json", "collectionTotal": 1}, "resources": [{%s}]}`, kind, fields)
}

func (c pythonClient) createRootKey(name, moreFields string) jsonAnswer {
	c.Helper()
	fields := fmt.Sprintf(`"type": "application/vnd.ibm.kms.key+json", "extractable": false, "name": %q%s`, name, moreFields)
	return c.call(201, "POST keys", c.one("key", fields)).has("resources.0.state", 1).has("resources.0.name", name)
}

// replayPythonExample sends the requests for each statement of the example, in its order. It fails
// at a statement that it does not know.
func replayPythonExample(e *env) {
	p := e.followPage("python-client.md")
	variables := p.variables()
	variables.require("REQUESTS_CA_BUNDLE", e.ca)
	rest := strings.Join(strings.Fields(p.block("python")), " ")
	// next removes a statement from the start of the example, and returns the texts that it has in
	// the places of %s.
	next := func(statement string) []string {
		found := regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(statement), "%s", `("[^"]*")`) + " ?").FindStringSubmatch(rest)
		if found == nil {
			return nil
		}
		rest = rest[len(found[0]):]
		for i := range found {
			found[i] = strings.Trim(found[i], `"`)
		}
		return found[1:]
	}
	settings := next(`import os import keyprotect tokens = keyprotect.bxauth.TokenManager( api_key=os.environ[%s], iam_endpoint=%s, ) ` +
		`kp = keyprotect.Client( credentials=tokens, endpoint_url=%s, service_instance_id=%s, )`)
	if settings == nil {
		e.Fatalf("the example does not begin with a client that has all settings: %s", rest)
	}
	c := e.newPythonClient(settings[1], settings[2], settings[3], variables.get(settings[0]))
	encode := func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
	var key, ciphertext string
	for rest != "" {
		if texts := next(`key = kp.create_key(%s, root=True)`); texts != nil {
			key = "keys/" + c.createRootKey(texts[0], "").at("resources.0.id")
		} else if texts := next(`wrapped = kp.wrap(key["id"], b%s, aad=[%s])`); texts != nil {
			ciphertext = c.call(200, "POST "+key+"/actions/wrap", fmt.Sprintf(`{"plaintext": %q, "aad": [%q]}`, encode(texts[0]), texts[1])).at("ciphertext")
		} else if texts := next(`assert kp.unwrap(key["id"], wrapped["ciphertext"], aad=[%s]) == b%s`); texts != nil {
			c.call(200, "POST "+key+"/actions/unwrap", fmt.Sprintf(`{"ciphertext": %q, "aad": [%q]}`, ciphertext, texts[0])).has("plaintext", encode(texts[1]))
		} else if next(`kp.rotate_key(key["id"])`) != nil {
			c.call(204, "POST "+key+"/actions/rotate", "")
		} else if next(`kp.delete_key(key["id"])`) != nil {
			c.call(204, "DELETE "+key, "")
		} else {
			e.Fatalf("the replay does not know the statement at %q", rest)
		}
	}
}

// replayPythonKeys sends the requests of the other methods for keys and key rings, and reads what
// the client's own tests read.
func replayPythonKeys(e *env) {
	const policy = `"type": "application/vnd.ibm.kms.policy+json", `
	c := e.newPythonClient(e.url, e.url, e.instance, e.apiKey)
	alias, ring := e.prefix+"key_alias", e.prefix+"KeyRingPython"
	id := c.createRootKey(e.prefix+"python", fmt.Sprintf(`, "aliases": [%q]`, alias)).at("resources.0.id")
	key := "keys/" + id
	c.call(200, "GET keys/"+alias, "").has("resources.0.id", id).has("resources.0.aliases.0", alias)
	c.call(200, "GET keys", "").at("resources.0.id")

	wrapped := c.call(200, "POST "+key+"/actions/wrap", `{}`)
	c.call(204, "POST "+key+"/actions/rotate", "")
	again := c.call(200, "POST "+key+"/actions/rewrap", fmt.Sprintf(`{"ciphertext": %q}`, wrapped.at("ciphertext")))
	c.call(200, "POST "+key+"/actions/unwrap", fmt.Sprintf(`{"ciphertext": %q}`, again.at("ciphertext"))).has("plaintext", wrapped.at("plaintext"))

	c.call(201, "POST "+key+"/aliases/"+alias+"2", "").has("resources.0.keyId", id).has("resources.0.alias", alias+"2")
	c.call(204, "DELETE "+key+"/aliases/"+alias+"2", "")
	c.call(200, "GET "+key+"/registrations", "").has("metadata.collectionTotal", 0)
	c.call(200, "GET keys/registrations", "").at("metadata.collectionTotal")

	// Unlike the Go client, this one names no policy in the query, and does not say that a rotation
	// policy is enabled.
	c.call(200, "PUT "+key+"/policies", c.one("policy", policy+`"rotation": {"interval_month": 2}`)).has("resources.0.rotation.interval_month", 2).has("resources.0.rotation.enabled", true)
	c.call(200, "PUT "+key+"/policies", c.one("policy", policy+`"dualAuthDelete": {"enabled": false}`)).has("resources.0.dualAuthDelete.enabled", false)
	c.call(200, "GET "+key+"/policies", "").has("metadata.collectionTotal", 2)

	c.call(201, "POST key_rings/"+ring, "")
	c.call(200, "GET key_rings", "").at("resources.1.id")
	c.call(200, "PATCH "+key, fmt.Sprintf(`{"keyRingID": %q}`, ring), "X-Kms-Key-Ring", "default")
	c.call(200, "GET "+key, "").has("resources.0.keyRingID", ring)
	c.call(200, "PATCH "+key, `{"keyRingID": "default"}`, "X-Kms-Key-Ring", ring)
	c.call(204, "DELETE key_rings/"+ring, "")

	c.call(204, "POST "+key+"/actions/disable", "")
	c.call(200, "GET "+key, "").has("resources.0.state", 2)
	c.call(204, "DELETE "+key, "")
	c.call(200, "GET "+key, "").has("resources.0.state", 5)
	// The client shows only errorMsg, and its users look for the code there.
	if message := c.call(410, "DELETE "+key, "").at("resources.0.errorMsg"); !strings.Contains(message, "KEY_DELETED_ERR") {
		e.Errorf("the message does not have the code: %s", message)
	}
}

// replayPythonInstance sets policies of the instance that restrict nothing, each in a request that
// does not name it in the query.
func replayPythonInstance(e *env) {
	c := e.newPythonClient(e.url, e.url, e.instance, e.apiKey)
	for name, attributes := range map[string]string{
		"metrics":               "",
		"allowedNetwork":        `, "attributes": {"allowed_network": "public-and-private"}`,
		"allowedIP":             `, "attributes": {"allowed_ip": ["127.0.0.0/8", "::1/128"]}`,
		"keyCreateImportAccess": `, "attributes": {"create_root_key": true, "create_standard_key": true, "import_root_key": true, "import_standard_key": true, "enforce_token": false}`,
	} {
		// The client sends the attributes also when it switches a policy off.
		for _, enabled := range []bool{true, false} {
			c.call(204, "PUT instance/policies", c.one("policy", fmt.Sprintf(`"policy_type": %q, "policy_data": {"enabled": %t%s}`, name, enabled, attributes)))
			c.call(200, "GET instance/policies?policy="+name, "").has("resources.0.policy_type", name).has("resources.0.policy_data.enabled", enabled)
		}
	}
}
