package operations_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/harness"
)

// planCommand returns `tumbler migrate plan` on a workstation that knows no cluster.
func (o *oldService) planCommand(t *testing.T, flags ...string) *exec.Cmd {
	command := exec.CommandContext(t.Context(), o.Binary(), append([]string{"migrate", "plan", "--output", "json", "--out", o.Path("plan.html")}, flags...)...)
	command.Env = append(os.Environ(), o.front.Environment()...)
	return command
}

// plan returns the fate of each kind and name, and the gaps.
func (o *oldService) plan(t *testing.T, flags ...string) (fates map[string]string, gaps string) {
	out, err := o.planCommand(t, flags...).Output()
	require.Equal(t, strings.Contains(string(out), `"failed": true`), err != nil, "%v: %s", err, out)
	require.Equal(t, slices.Contains(flags, o.Path("shop.key")), err != nil, "only the API key for one key ring fails: %s", out)
	var plan struct {
		Assets []struct{ Kind, Name, Fate string }
		Gaps   []struct{ What, Why string }
	}
	require.NoError(t, json.Unmarshal(out, &plan))
	fates = map[string]string{}
	for _, a := range plan.Assets {
		fates[a.Kind+" "+a.Name] = a.Fate
	}
	return fates, fmt.Sprint(plan.Gaps)
}

// mustPlan kills the command on its way, and lets its token expire in the next run.
func mustPlan(t *testing.T, old *oldService, ids map[string]string) {
	ctx, k := t.Context(), old.KMS(1)
	_, err := k.CreateKMIPAdapter(ctx, "vsphere", "", ids["many-1"])
	require.NoError(t, err)
	_, err = k.AddKMIPCertificate(ctx, "vsphere", "vcenter", kmipclient.NewIdentity("vcenter", time.Now().Add(time.Hour)).PEM)
	require.NoError(t, err)
	_, err = k.CreateKMIPKey(ctx, "vsphere", "disk")
	require.NoError(t, err)
	halfway := func(do func()) {
		var once sync.Once
		old.front.Before.Store(new(func(r *http.Request) {
			if r.Method == http.MethodPost || strings.Contains(r.URL.Path, ids["password"]) {
				t.Errorf("the plan uses a key: %s", r.URL)
			}
			if strings.HasSuffix(r.URL.Path, "/registrations") {
				once.Do(do)
			}
		}))
	}
	defer old.front.Before.Store(nil)

	killed, started := old.planCommand(t), make(chan *os.Process, 1)
	halfway(func() { _ = (<-started).Kill() })
	require.NoError(t, killed.Start())
	started <- killed.Process
	require.ErrorContains(t, killed.Wait(), "killed")
	halfway(old.front.ExpireTokens)
	_, gaps := old.plan(t, "--dry-run")
	require.Contains(t, gaps, "[{KMIP adapters The old service has no such list")
	require.Regexp(t, "no orchestrator answers.*PKCS #11 tokens.*GREP11 blobs", gaps)
	require.NoFileExists(t, old.Path("plan.html"))

	old.front.HasKMIP.Store(true)
	fates, gaps := old.plan(t)
	require.NotContains(t, gaps, "KMIP")
	require.NotContains(t, gaps, "Failed")
	for fate, all := range map[string][]string{
		"moves-whole":           {"standard key password", "key ring empty", "instance policy rotation"},
		"moves-through-bridge":  {"root key volumes", "root key disabled", "root key expired"},
		"stays-behind":          {"standard key locked"},
		"must-be-replaced":      {"KMIP adapter vsphere", "KMIP certificate vcenter", "KMIP object disk", "instance policy allowedIP"},
		"used-by-cloud-service": {"root key orders", "root key clash", "root key deleted", "cloud resource bucket bills"},
	} {
		for _, name := range all {
			require.Equal(t, fate, fates[name], "%s in %v", name, fates)
		}
	}
	page, err := os.ReadFile(old.Path("plan.html"))
	require.NoError(t, err)
	require.Regexp(t, `(?s)28 March 2027.*cloud-object-storage.*`+ids["password"], string(page))
	require.NotContains(t, string(page), old.APIKey)
	require.NoError(t, k.DeleteKMIPAdapter(ctx, "vsphere", true))
}

// mustNameRegisteredKeys needs the API key in shop.key, which sees only one key ring.
func mustNameRegisteredKeys(t *testing.T, c *harness.Cluster, old *oldService) {
	objections := func(flags ...string) string {
		return fmt.Sprint(runJSON[struct{ Objections []string }](t, c, append([]string{"migrate", "status"}, flags...)...))
	}
	old.front.Register("volumes", "is", "volume:after-the-copy")
	require.Regexp(t, `VPC infrastructure in the old service: volumes.*cloud-object-storage in the old service: clash, deleted \(deleted there\)`, objections())
	require.Contains(t, c.MustRun("migrate", "kms", "--only", "volumes"), "WARNING: Keys with registrations of VPC infrastructure in the old service: volumes\nA cloud service")
	require.Regexp(t, "postgres in the old service: orders.*may not see all keys", objections("--from-api-key-file", old.Path("shop.key")))
	require.Regexp(t, "were not read.*Other old instances.*"+old.Instance, objections("--from-instance", c.Instance))
	require.NotRegexp(t, "Other old instances|were copied", objections("--from-instance", c.Instance, "--one-instance"))
	_, gaps := old.plan(t, "--from-api-key-file", old.Path("shop.key"))
	require.Regexp(t, "may not see all keys.*KMIP adapters Failed.*401", gaps)
	require.Contains(t, old.ReadFile("plan.html"), "INCOMPLETE")
	missing := runJSON[map[string]any](t, c, "migrate", "status")["missing_keys"]
	require.Contains(t, missing, "locked")
	require.NotContains(t, missing, "password")
	require.NotContains(t, missing, "volumes")
}
