package cli

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
)

// printedFields has the fields that commands have printed, such as ".keys[].id: string". The keys
// are such as "tumbler kms key list", and "" has the fields of all commands.
type printedFields map[string]map[string]bool

// run runs a command with --output json, and returns what it has printed.
func (p printedFields) run(f *fakeNode, command, arguments string) string {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Minute)
	defer cancel()
	_, out, errs := f.run(ctx, "", strings.Fields(command+" "+arguments+" --output json")...)
	var document map[string]any
	if err := json.Unmarshal([]byte(out), &document); err != nil || document["error"] != nil {
		f.t.Errorf("tumbler %s %s: %s%s", command, arguments, out, errs)
	}
	p.add("tumbler "+command, "", document)
	p.add("", "", document)
	return out
}

func (p printedFields) add(command, path string, value any) {
	if p[command] == nil {
		p[command] = map[string]bool{}
	}
	switch v := value.(type) {
	case map[string]any:
		for name, inner := range v {
			p.add(command, path+"."+name, inner)
		}
	case []any:
		p[command][path+"[]"] = true
		for _, inner := range v {
			p.add(command, path+"[]", inner)
		}
	case bool:
		p[command][path+": boolean"] = true
	case float64:
		p[command][path+": integer"], p[command][path+": number"] = v == float64(int64(v)), true
	case string:
		p[command][path+": string"], p[command][path+": base64"] = true, true
	}
}

// TestOutputHasTheFieldsOfFormat0 looks for each field of that release that is not in the record of
// tests/compatibility, whose own tests keep the others. A field that was always there must be in
// the output of each of its commands, and any other one in that of some command.
func TestOutputHasTheFieldsOfFormat0(t *testing.T) {
	printed := printedFields{}
	printed.runOnExamples(t)
	printed.runCeremonies(t)
	printed.runOnOldData(t)

	files, err := filepath.Glob("../tests/compatibility/testdata/*.txt")
	require.NoError(t, err)
	recorded := map[string]bool{}
	for _, file := range files {
		for fact := range strings.SplitSeq(string(mustRead(t, file)), "\n") {
			recorded[fact], recorded[fact+", optional"] = true, true
		}
	}
	for fact := range strings.SplitSeq(string(mustRead(t, "testdata/format0_output.txt")), "\n") {
		subject, isFact := strings.CutPrefix(fact, "output ")
		if !isFact || recorded[fact] || strings.Contains(fact, ".statement.at:") { // format 0 never set that field
			continue
		}
		command, field, _ := strings.Cut(subject, " .")
		field, isOptional := strings.CutSuffix("."+field, ", optional")
		isThreshold := field == ".Signature: integer" || field == ".Revocation: integer" // the others fail before they print it
		if isOptional || isThreshold || strings.Contains(field, "[]") {
			command = ""
		}
		if strings.HasPrefix(field, ".late[]") { // this list is always empty
			field = ".late[]"
		}
		if !printed[command][field] {
			t.Errorf("this field is missing: %s", subject)
		}
	}
}

// runOnExamples runs the commands that print what a node answers. The node has a value in every
// field.
func (p printedFields) runOnExamples(t *testing.T) {
	f := newFakeNode(t)
	for route, name := range map[string]string{
		"GET /status": "status", "POST /cluster/digest": "digest_report", "GET /rotation": "rotation_status", "GET /rotations": "rotations",
		"POST /rotation/throttle": "rotation_status", "POST /dry-run": "dry_run", "POST /cluster/bootstrap": "bootstrapped",
	} {
		example := json.RawMessage(mustRead(t, "../api/client/testdata/wire/"+name+".json"))
		f.answer(route, func(*http.Request) any { return example })
	}
	for _, command := range []string{"cluster status", "cluster digest", "tke rotation status", "tke rotation history", "tke rotation pause", "tke rotation resume"} {
		p.run(f, command, "")
	}
	p.run(f, "tke rotation throttle", "100")
	units := newFakeCluster(t, 1, 1)
	f.answer("GET /orders/context", units.orderContext)
	p.run(f, "tke auto-mk-rotate", "--dry-run")

	keys := client.APIKeys{APIKeys: []client.APIKey{
		{ID: "sf", Name: "shop", Grants: []client.Grant{{Role: client.RoleManager}}, CreatedAt: noon, CreatedBy: "admin"},
		{ID: "other", Name: "bank", Grants: []client.Grant{{Role: client.RoleReader}}, CreatedAt: noon, CreatedBy: "admin"},
	}}
	f.serveKMS()
	f.answer("GET /apikeys", func(*http.Request) any { return keys })
	f.mux.HandleFunc("GET /api/v2/apikeys", func(w http.ResponseWriter, _ *http.Request) { _ = json.NewEncoder(w).Encode(keys) })
	f.mux.HandleFunc("POST /api/v2/apikeys", func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, `{"id":"sf","secret":"sg"}`) })
	p.run(f, "kms apikey list", "")
	const created = `{"id":"sf","secret":"sg","name":"shop","role":"Manager","created_at":"NOON","created_by":"admin"}`
	want := strings.Replace(created, "NOON", noon.Format(time.RFC3339), 1)
	require.JSONEq(t, want, p.run(f, "kms apikey create", "--name shop --role Manager"))
	require.JSONEq(t, `{"cluster":"sc","instance":"sd","api_key":`+want+`}`, p.run(f, "cluster bootstrap", ""))
}

// runCeremonies runs the commands that sign orders.
func (p printedFields) runCeremonies(t *testing.T) {
	f := newFakeCluster(t, 2, 1)
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.rotation = client.RotationStatus{State: client.StateComplete}
	p.run(f.fakeNode, "tke auto-init", "--signature-threshold 1 --revocation-threshold 1 --administrators 2 --name Alice --name Bob --yes")
	f.setMasterKey()
	f.mustRun("", "tke", "sigkey-add", "--name", "Carol")
	p.run(f.fakeNode, "tke cryptounit-admin-add", "--administrator 3")
	p.run(f.fakeNode, "tke cryptounit-admin-rm", "--administrator Carol --yes")
	for range 2 { // the second run finds nothing to do, and prints other fields
		p.run(f.fakeNode, "tke cryptounit-thrhld-set", "--signature-threshold 1 --revocation-threshold 2")
	}
	f.retired = []client.RetiredKey{{Pattern: patternOf(1).String(), Units: []uint32{3}}}
	require.Contains(t, p.run(f.fakeNode, "tke retired destroy", patternOf(1).String()+" --yes"), `"late": []`)
	f.setOpenOrder("rotate", client.StateRewrapped)
	p.run(f.fakeNode, "tke rotation cancel", "--yes")
	f.setOpenOrder("rotate", client.StateBlocked)
	f.rotation.SuspectBlobs = []client.SuspectBlob{{Number: 17, Class: "KMS", SHA256: strings.Repeat("cd", 32), Units: []uint32{1, 2}}}
	unblocking := newFakeNode(t) // the same cluster, in which an order completes the rotation
	unblocking.env[workstation.EnvDir], unblocking.env[signing.EnvSigKeyPassword] = f.env[workstation.EnvDir], testPassword
	unblocking.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		if f.mux.ServeHTTP(w, r); r.Method == http.MethodPost {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.rotation.State = client.StateComplete
		}
	})
	p.run(unblocking, "tke rotation settle", "--yes")

	first := newLoadedCluster(t, false)
	p.run(first.fakeNode, "tke cryptounit-mk-commit", "")
	p.run(first.fakeNode, "tke cryptounit-mk-setimm", "--yes")

	c := newLoadedCluster(t, true)
	for _, line := range []string{
		"cryptounit-mk-clrnew|--yes", "cryptounit-mk-load|--parts 2 --part 1 --mk 1 --yes", "cryptounit-mk-load|--part 2 --mk 2 --keynum 2 --yes",
		"cryptounit-mk-commit|", "cryptounit-mk-rotate|--yes", "auto-mk-rotate|--hold", "rotation activate|", "rotation watch|", "rotation receipt|",
		"cryptounit-mk-clrcur|--units 2 --yes", "auto-recover|--yes", "cryptounit-zeroize|--units 3 --yes",
	} {
		command, arguments, _ := strings.Cut(line, "|")
		p.run(c.fakeNode, "tke "+command, arguments)
	}

	offline := newFakeCluster(t, 2, 1)
	offline.mustInit()
	evidence := offline.rotationEvidence()
	evidence.Statements = evidence.Statements[:len(evidence.Statements)-1] // so that a unit is silent
	p.run(offline.fakeNode, "tke rotation receipt", "--verify "+offline.writeReceipt(evidence))
}

// runOnOldData runs the commands for backups. It restores the data that format 0 has written.
func (p printedFields) runOnOldData(t *testing.T) {
	f, dir := newFakeNode(t), t.TempDir()
	f.serveBackup(new(string), func() []byte { return testBackup(t, false) }, func(b []byte) int { return len(b) })
	require.Contains(t, p.run(f, "cluster snapshot save", dir+"/saved"), `"made": 1780000000`)
	p.run(f, "cluster snapshot show", dir+"/saved")

	out, err := exec.CommandContext(t.Context(), "tar", "-xzf", "../tests/format0/testdata/73211af5.tar.gz", "-C", dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	var expected struct {
		Password string `json:"sigkey_password"`
	}
	require.NoError(t, json.Unmarshal(mustRead(t, dir+"/expected.json"), &expected))
	f.env[workstation.EnvDir], f.env[signing.EnvSigKeyPassword] = dir+"/tke", expected.Password
	p.run(f, "cluster backup convert", dir+"/node-3/data --sealing-key "+dir+"/node-3/sealing.key --out "+dir+"/converted")
	require.NoError(t, os.RemoveAll(dir+"/node-3/data"))
	p.run(f, "pki init", "--dir "+dir+"/pki")
	p.run(f, "pki node", "--dir "+dir+"/pki --number 3")
	p.run(f, "cluster snapshot restore", dir+"/converted --config "+dir+"/node-3/node.yaml --lost --yes")
}
