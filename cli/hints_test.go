package cli

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cli/command"
)

func TestWordsOfOtherToolsLeadToTheCommand(t *testing.T) {
	f := newFakeNode(t)
	t.Chdir(t.TempDir())
	mustWrite(t, "r", "a receipt")
	for args, want := range map[string]string{
		"kms key describe orders":  "mean:\n  tumbler kms key show\n",
		"kms key search":           "mean:\n  tumbler kms key list --search TEXT\n",
		"kms key import":           "mean:\n  tumbler kms key create NAME --import FILE\n",
		"kms key import --help":    "mean:\n  tumbler kms key create NAME --import FILE\n",
		"kms key dump":             `no command "dump": see`,
		"kms key details":          `no command "details": see`,
		"kms key lst":              `Did you mean "list"?`,
		"rotate":                   "tumbler tke auto-mk-rotate\n",
		"logs":                     "tumbler audit show",
		"tke rotation verify r":    "mean:\n  tumbler tke rotation receipt --verify FILE\n",
		"tke rotation receipt r":   "--verify r",
		"kms key list -o json":     "--output json",
		"-o json kms key list":     "--output json",
		"kms key wrap k --out r":   "> FILE",
		"kms key rewrap k --out r": "> FILE",
		"kms key wrap k":           "--in -",
	} {
		f.mustExit(command.ExitUsage, want, "", strings.Fields(args)...)
	}
}

func TestAKeyThatIsNotFoundLeadsToTheList(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	f.mustFail("`tumbler kms key list --all`", "", "kms", "key", "show", "none")
	// A pattern with a host comes before that of serveKMS.
	for _, host := range []string{"127.0.0.1", "localhost"} {
		f.mux.HandleFunc("GET "+host+"/api/v2/keys", func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, "{}")
		})
	}
	f.mustPrint("no wildcards", "", "kms", "key", "list", "--search", "ord*")
}

func TestHexThatIsImportedAsBase64GetsAWarning(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	args := strings.Fields("kms key create k --import - --import-encoding base64")
	f.mustExit(command.ExitDone, "looks like hex", strings.Repeat("0f", 16), args...)
	f.mustRun(strings.Repeat("0g", 16), args...)
}

func TestBulkImportExplainsOtherJSON(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	for _, text := range []string{`[{"name":"a"}]`, "[\n{\"name\":\"a\"}\n]", "{\n\"name\":\"a\"\n}"} {
		f.mustFail("one object on each line", text, "kms", "import", "--bulk", "-")
	}
}

func TestUnwrapTakesTheJSONOfWrap(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	wrapped := f.mustRun("data", "kms", "key", "wrap", "orders", "--in", "-", "--output", "json")
	require.Equal(t, "data", f.mustRun(wrapped, "kms", "key", "unwrap", "orders"))
	f.mustExit(command.ExitUsage, `"ciphertext"`, `{"error":{}}`, "kms", "key", "unwrap", "orders")
}
