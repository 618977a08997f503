package cli

import (
	"fmt"
	"net/http"
	"path/filepath"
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
		"tke rotation start":       "mean:\n  tumbler tke auto-mk-rotate\n",
		"node list":                "mean:\n  tumbler cluster members\n",
		"node ls --help":           "mean:\n  tumbler cluster members\n",
		"kms key encrypt k --in -": "mean:\n  tumbler kms key wrap\n",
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

func TestEveryGuessLeadsToACommandThatExists(t *testing.T) {
	f := newFakeNode(t)
	above := map[string]string{"rotation": "tke ", "key": "kms ", "backup": "cluster "}
	for _, task := range tasks {
		f.mustPrint("tumbler "+task.command+" - ", "", strings.Fields(task.command+" --help")...)
		for guess := range strings.SplitSeq(task.guesses, ", ") {
			for _, typed := range []string{guess, above[strings.Fields(guess)[0]] + guess} {
				f.mustExit(command.ExitUsage, "  tumbler "+task.command+"\n", "", strings.Fields(typed)...)
			}
		}
	}
}

func TestTheHelpGoesByTask(t *testing.T) {
	require.Regexp(t, `COMMANDS:\n Get started:\n +dev .*\n +setup `, newFakeNode(t).mustRun("", "--help"))
	for _, c := range newApp(command.Streams{Env: func(string) string { return "" }}).VisibleCommands() {
		require.NotEmpty(t, c.Category, c.Name)
	}
}

// Requests and files have limits too, but data that fits those would be refused again.
func TestTooMuchDataGetsTheLimitOfKeys(t *testing.T) {
	parallel(t)
	f, file := newFakeNode(t), filepath.Join(t.TempDir(), "data")
	f.serveKMS()
	for _, size := range []int{100_000, 2 << 20, 17 << 20} {
		data := strings.Repeat("z", size)
		mustWrite(t, file, data)
		for _, args := range []string{"wrap orders --in", "unwrap orders --in", "rewrap orders --in", "create new --import-encoding raw --import"} {
			for _, from := range []string{file, "-"} {
				f.mustFail("at most 7,500", data, append(strings.Fields("kms key "+args), from)...)
			}
		}
	}
}
