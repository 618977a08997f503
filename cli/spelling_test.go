package cli

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// TestNoPathIsTakenLiterally gives every flag whose name or help suggests a path some values that
// only a shell or scp understands, and "-" to those that write.
func TestNoPathIsTakenLiterally(t *testing.T) {
	f := newFakeNode(t)
	t.Chdir(t.TempDir())
	isPath := regexp.MustCompile(`^--(\S+-)?(file|files|dir|out|config|socket) | (FILE|DIRECTORY|DIR|PATH)$`)
	isOutput := regexp.MustCompile(`^--(\S+-)?(files|dir|out|ids|socket) `)
	checked := 0
	forEachCommand(func(words []string, c *urfave.Command) {
		if len(c.Subcommands) > 0 && c.ArgsUsage == "" || len(words) == 0 {
			return
		}
		needed := slices.DeleteFunc(strings.Fields(c.ArgsUsage), func(word string) bool { return word[0] == '[' })
		for _, flag := range c.VisibleFlags() {
			name, usage := describeFlag(flag)
			if !isPath.MatchString(name) {
				continue
			}
			checked++
			wrong := map[string]string{"~/a": "only a shell"}
			if isOutput.MatchString(name) && !strings.Contains(usage, "standard output") {
				wrong["-"] = "cannot be - "
			}
			if slices.Contains([]string{"ca", "cert", "key", "api-key-file"}, flag.Names()[0]) && checked > 20 {
				continue // nearly all commands share these
			}
			for value, want := range wrong {
				f.mustExit(command.ExitUsage, want, "", slices.Concat(words, needed, []string{"--" + flag.Names()[0] + "=" + value})...)
			}
		}
	})
	require.Greater(t, checked, 100)
	for args, want := range map[string]string{
		"cluster backup save -":                "cannot be - ",
		"cluster backup save keeper@nas:/keys": "another machine",
		"cluster backup save s3://bucket/keys": "is a URL",
		"pki init --dir $HOME/authority":       "has a variable",
	} {
		f.mustExit(command.ExitUsage, want, "", strings.Fields(args)...)
	}
	f.env["CLOUDTKEFILES"] = "~/tke"
	f.mustExit(command.ExitUsage, "CLOUDTKEFILES ~/tke begins with ~", "", "tke", "sigkeys")
	created, err := os.ReadDir(".")
	require.NoError(t, err)
	require.Empty(t, created)

	t.Log("What exists under such a name stays in use.")
	f.mustRun("", "pki", "init", "--dir", "./~/authority")
	f.mustRun("", "pki", "client", "--dir", "~/authority", "--name", "alice", "--role", "Auditor")
}

func TestFirstGuessesLeadToTheCommand(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	for args, want := range map[string]string{
		"status":                     "Did you mean:\n  tumbler cluster status\n",
		"--output text status":       "Did you mean:\n  tumbler cluster status\n",
		"apikey list":                "Did you mean:\n  tumbler kms apikey list\n",
		"key wrap orders --in -":     "Did you mean:\n  tumbler kms key wrap\n",
		"backup save today":          "Did you mean:\n  tumbler cluster backup save\n",
		"kms key create a --name bc": "no argument together with --name",
	} {
		f.mustExit(command.ExitUsage, want, "", strings.Fields(args)...)
	}
	delete(f.env, command.EnvCert)
	for _, args := range []string{"list", "delete backup"} {
		f.mustFail("Where the CA's key is, run `tumbler pki client --name NAME --role auditor`", "", strings.Fields("kms apikey "+args)...)
	}
}

func TestMessagesNameWhatTheUserWrote(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("keys", []byte(`{"name":"one","title":"x"}`), 0o600))
	require.NoError(t, os.WriteFile("every", []byte("backup:\n  every: 1M\n"), 0o600))
	for _, c := range [][2]string{
		{"cluster backup save new/", "new/ names a directory"},
		{"cluster backup save new/today", "cannot create new/today: "},
		{"cluster backup save nas:backups", "another machine"},
		{"pki init --dir -", "cannot be - "},
		{"kms key unwrap orders --out /dev/stdout", "give --out -"},
		{"kms import --bulk keys", `keys: unknown field "title": a key can have`},
		{"node run --config every", `every: invalid duration "1M"`},
	} {
		t.Run(c[0], func(t *testing.T) {
			f := newFakeNode(t)
			_, out, errs := f.run(t.Context(), "", strings.Fields(c[0])...)
			require.Contains(t, out+errs, c[1])
		})
	}
}
