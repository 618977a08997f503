package conformance_test

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/google/uuid"
)

// programChecks returns a check for each program that docs/use/programs describes. Each runs the
// commands of its page, and takes its settings from the example.
func programChecks(t *testing.T) []check {
	portworx := builder(t, "portworx", ".")
	return []check{
		{name: "replay/argocd", run: replayArgoCD},
		{name: "replay/boundary", run: replayBoundary},
		{name: "replay/ceph-csi", run: replayCephCSI},
		{name: "replay/noobaa", run: replayNooBaa},
		{name: "replay/python-client/example", run: replayPythonExample},
		{name: "replay/python-client/keys", run: replayPythonKeys},
		{name: "replay/python-client/kmip", run: replayPythonKMIP},
		changesInstance("replay/python-client/instance", replayPythonInstance),
		{name: "replay/rook", run: replayRook},
		changesInstance("replay/terraform", replayTerraform),
		{name: "library/portworx", run: func(e *env) { runPortworx(e, portworx()) }},
		{name: "example/migration-scripts.md", run: runMigrationScript, alone: true}, // it counts the keys of all checks
	}
}

// randomBase64 returns size random bytes in base64.
func randomBase64(size int) string {
	secret := make([]byte, size)
	rand.Read(secret)
	return base64.StdEncoding.EncodeToString(secret)
}

// configuredClient returns the published Go client with the settings of a program.
func configuredClient(config kp.ClientConfig) *kp.Client {
	return must(kp.New(config, http.DefaultTransport))
}

// storageConfig reads the settings that Ceph CSI, Rook and NooBaa have in common. section is where
// they are, and secret names the Secret with the API key.
func storageConfig(s *pageSettings, section, secret string) kp.ClientConfig {
	s.require(section+".KMS_PROVIDER", "ibmkeyprotect")
	return kp.ClientConfig{
		BaseURL: s.get(section + ".IBM_KP_BASE_URL"), TokenURL: s.get(section + ".IBM_KP_TOKEN_URL"), InstanceID: s.get(section + ".IBM_KP_SERVICE_INSTANCE_ID"),
		APIKey: s.get("Secret/" + secret + ".stringData.IBM_KP_SERVICE_API_KEY"),
	}
}

// unwrapsAfterRotation checks that a program gets its secret back, also after a Manager has rotated
// the root key.
func (e *env) unwrapsAfterRotation(key, secret string, unwrap func() ([]byte, error)) {
	e.Helper()
	same := func(when string) {
		e.Helper()
		if got, err := unwrap(); err != nil || string(got) != secret {
			e.Fatalf("unwrapping %s the key was rotated: %q, not %q: %v", when, got, secret, err)
		}
	}
	same("before")
	e.ok(e.kp.Rotate(e.ctx, key, ""))
	same("after")
}

func replayBoundary(e *env) {
	s := e.followPage("boundary.md").hcl()
	s.require("kms.ibmkp.purpose", "root")
	token := e.withFixedNames().token(kp.DefaultTokenURL, tokenForm+s.get("kms.ibmkp.api_key"))
	published := configuredClient(kp.ClientConfig{
		BaseURL: s.get("kms.ibmkp.endpoint"), InstanceID: s.get("kms.ibmkp.instance_id"), Authorization: token.at("token_type") + " " + token.at("access_token"),
	})
	key, dataKey := s.get("kms.ibmkp.key_id"), randomBase64(32)
	if metadata, err := published.GetKeyMetadata(e.ctx, key); err != nil || metadata.ID == "" {
		e.Fatalf("the metadata of the key: %+v, %v", metadata, err)
	}
	wrapped, err := published.Wrap(e.ctx, key, []byte(dataKey), nil)
	e.ok(err)
	e.unwrapsAfterRotation(key, dataKey, func() ([]byte, error) { return published.Unwrap(e.ctx, key, wrapped, nil) })
}

// replayCephCSI uses a new client for each call, as Ceph CSI does.
func replayCephCSI(e *env) {
	const section = "ConfigMap/csi-kms-connection-details.data.tumbler"
	s := e.followPage("ceph-csi.md").manifests()
	secret := s.get(section + ".IBM_KP_SECRET_NAME")
	config, key := storageConfig(s, section, secret), s.get("Secret/"+secret+".stringData.IBM_KP_CUSTOMER_ROOT_KEY")
	volume := func() *[]string { return &[]string{"0001-0009-rook-ceph-0000000000000002-" + uuid.NewString()} }

	own, passphrase := volume(), randomBase64(20)
	wrapped, err := configuredClient(config).Wrap(e.ctx, key, []byte(passphrase), own)
	e.ok(err)
	e.unwrapsAfterRotation(key, passphrase, func() ([]byte, error) { return configuredClient(config).Unwrap(e.ctx, key, wrapped, own) })
	e.rejected(errorOf(configuredClient(config).Unwrap(e.ctx, key, wrapped, volume())), "UNPROCESSABLE_CIPHERTEXT_ERR")
}

func replayRook(e *env) {
	const section = "CephCluster/rook-ceph.spec.security.kms"
	s := e.followPage("rook.md").manifests()
	published := configuredClient(storageConfig(s, section+".connectionDetails", s.get(section+".tokenSecretName")))
	claim := e.prefix + "set1-data-0x7k2p"
	// Rook offers a new key each time that it looks at a disk. Only the text of the error tells it
	// that a key is stored already.
	put := func(secret string) {
		_, err := published.CreateImportedKeyWithAliases(e.ctx, claim, nil, secret, "", "", true, []string{claim})
		if !strings.Contains(fmt.Sprint(err), "KEY_ALIAS_NOT_UNIQUE_ERR") {
			e.ok(err)
		}
	}
	for _, cluster := range []string{"first", "second"} {
		secret := randomBase64(128)
		put(secret)
		put(randomBase64(128))
		key, err := published.GetKey(e.ctx, claim)
		if err != nil || key.Payload != secret {
			e.Fatalf("the disk of the %s Ceph cluster does not get its key: %+v, %v", cluster, key, err)
		}
		_, err = published.DeleteKey(e.ctx, key.ID, kp.ReturnRepresentation, kp.ForceOpt{Force: true})
		e.ok(err)
	}
}

func replayNooBaa(e *env) {
	const section, pageSize = "NooBaa/noobaa.spec.security.kms", 2000
	s := e.followPage("noobaa.md").manifests()
	config := storageConfig(s, section+".connectionDetails", s.get(section+".tokenSecretName"))
	config.Timeout = 10
	published := configuredClient(config)
	// Only an empty page ends the search.
	find := func(name string) (id string) {
		for offset := 0; ; offset += pageSize {
			page, err := published.GetKeys(e.ctx, pageSize, offset)
			e.ok(err)
			if i := slices.IndexFunc(page.Keys, func(key kp.Key) bool { return key.Name == name }); i >= 0 {
				return page.Keys[i].ID
			}
			if len(page.Keys) == 0 {
				return ""
			}
		}
	}

	name, secret := fmt.Sprint("key-", time.Now().UnixNano()), randomBase64(32)
	if created, err := published.CreateImportedStandardKey(e.ctx, name, nil, secret); err != nil || created.Name != name {
		e.Fatalf("importing the root master key: %+v, %v", created, err)
	}
	key, err := published.GetKey(e.ctx, find(name))
	if err != nil || key.Payload != secret {
		e.Fatalf("reading the root master key: %+v, %v", key, err)
	}
	_, err = published.DeleteKey(e.ctx, key.ID, kp.ReturnRepresentation, kp.ForceOpt{Force: true})
	e.ok(err)
	if find(name) != "" {
		e.Error("the list has the deleted key")
	}
}

func replayArgoCD(e *env) {
	const access, template = "Secret/key-protect-access.stringData.", "SecretTemplate/database."
	s := e.followPage("argocd.md").manifests()
	s.require(template+"annotations.key-manager", "key-protect")
	s.require(template+"spec.values.0.name", "password")
	plugin := e.withFixedNames()
	// The plugin does not escape the API key.
	token := plugin.token("https://iam.cloud.ibm.com/identity/token", tokenForm+s.get(access+"api-key")).at("access_token")
	plugin.send(http.StatusOK, "GET", "https://"+s.get(access+"region")+".kms.cloud.ibm.com/api/v2/keys/"+s.get(template+"spec.values.0.keyId"), "",
		"Accept", "application/vnd.ibm.kms.key+json", "Bluemix-Instance", s.get(access+"instance-id"), "Authorization", "Bearer "+token,
	).has("resources.0.payload", base64.StdEncoding.EncodeToString([]byte("correct horse")))
}

func runPortworx(e *env, program string) {
	p := e.followPage("portworx.md")
	command := exec.CommandContext(e.ctx, program)
	// Each variable must be there: without an address, the library would call the published
	// service.
	variables := p.variables()
	for _, name := range []string{"IBM_BASE_URL", "IBM_TOKEN_URL", "IBM_INSTANCE_ID", "IBM_SERVICE_API_KEY", "IBM_CUSTOMER_ROOT_KEY", "SSL_CERT_FILE"} {
		command.Env = append(command.Env, name+"="+variables.get(name))
	}
	e.equal(outputOf(command), "generated 32 bytes\nread correct horse\n")
}

func runMigrationScript(e *env) {
	p := e.followPage("migration-scripts.md")
	// With these keys no count is zero, and the two counts of each kind differ.
	for i := range 4 {
		key, err := e.kp.CreateKey(e.ctx, e.prefix+"counted", nil, i%2 == 0)
		e.ok(err)
		if i < 2 {
			e.ok(e.deleteKey(key.ID))
		}
	}
	counts := strings.Split(strings.TrimSpace(p.shell(p.block("bash"))), "\r\n")
	if len(counts) != 4 {
		e.Fatalf("the script wrote %q, not four counts", counts)
	}
	lister := plainCaller{env: e, transport: http.DefaultTransport}
	token := lister.token(e.url+"/identity/token", tokenForm+e.apiKey).at("access_token")
	for _, line := range counts {
		query, count, _ := strings.Cut(line, " Key-Total: ")
		lister.send(http.StatusOK, "GET", e.url+"/api/v2/keys?limit=1&totalCount=true&"+query, "", "Authorization", "Bearer "+token, "Bluemix-Instance", e.instance).
			has("metadata.totalCount", count)
	}
}
