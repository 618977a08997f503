package cli

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/backup"
	"tumbler/cli/command"
)

// testBackup returns a backup as a node sends it.
func testBackup(t *testing.T, unit bool) []byte {
	t.Helper()
	m := backup.Manifest{
		CreatedAt: 1_780_000_000, Release: "0.1.0", Cluster: "11111111-1111-4111-8111-111111111111", Instance: testInstance, Incarnation: 1, FeatureLevel: 2, Index: 1234,
		Epoch: 3, Patterns: []string{strings.Repeat("ab", 32)}, KeyCounts: backup.KeyCounts{SystemInternal: 1, KMS: 60}, State: backup.Part{Size: 9},
	}
	var file []byte
	if unit {
		file = []byte("sealed")
		m.Unit = &backup.Unit{Number: 4, Role: "recovery", Pattern: m.Patterns[0], Retired: []string{}, File: backup.Part{Size: int64(len(file))}}
	}
	var b bytes.Buffer
	if _, err := backup.Write(&b, m, func(w io.Writer) error { _, err := io.WriteString(w, "the state"); return err }, file); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// serveBackup makes the node send a file as its backup. size returns what the node says in
// Content-Length.
func (f *fakeNode) serveBackup(asked *string, file func() []byte, size func([]byte) int) {
	f.mux.HandleFunc("GET "+client.AdminPrefix+"/cluster/backup", func(w http.ResponseWriter, r *http.Request) {
		*asked = r.URL.RawQuery
		b := file()
		w.Header().Set("Content-Length", strconv.Itoa(size(b)))
		_, _ = w.Write(b)
	})
}

func TestBackupSave(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var asked string
	unit := true
	f.serveBackup(&asked, func() []byte { return testBackup(t, unit) }, func(b []byte) int { return len(b) })
	dir := t.TempDir()
	path := filepath.Join(dir, "archive")
	code, out, errs := f.run(t.Context(), "", "cluster", "backup", "save", "--unit", "4", path)
	if code != command.ExitDone || asked != "unit=4" {
		t.Fatal(code, asked, errs)
	}
	checkGolden(t, "cluster-backup.txt", strings.ReplaceAll(out, dir, "DIR"))
	if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, testBackup(t, true)) {
		t.Error("the file does not have the backup that the node sent:", err)
	}
	if code, shown, errs := f.run(t.Context(), "", "cluster", "backup", "show", path); code != command.ExitDone || !strings.HasPrefix(shown, out) || !strings.Contains(shown, "4 (recovery), with 0 retired master keys") {
		t.Error(code, shown, errs)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Error(info, err)
	}
	f.mustFail("exists already", "", "cluster", "backup", "save", path)
	unit = false
	if code, out, errs := f.run(t.Context(), "", "cluster", "backup", "save", path+"2"); code != command.ExitDone || !strings.Contains(out, "has no crypto unit's file") || asked != "" {
		t.Error(code, out, errs)
	}
}

func TestDamagedBackupIsNotSaved(t *testing.T) {
	parallel(t)
	good := func() []byte { return testBackup(t, true) }
	whole := func(b []byte) int { return len(b) }
	for name, tc := range map[string]struct {
		file     func() []byte
		size     func([]byte) int
		wantText string
	}{
		"it breaks off":    {good, func(b []byte) int { return len(b) + 1 }, "is incomplete"},
		"it is cut":        {func() []byte { return good()[:40] }, whole, "damaged or incomplete"},
		"a bit is changed": {func() []byte { b := good(); b[18] ^= 1; return b }, whole, "damaged or incomplete"},
		"it is something":  {func() []byte { return []byte("something") }, whole, "not a backup"},
		"it is of no unit": {func() []byte { return testBackup(t, false) }, whole, "does not have the file of crypto unit 4"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeNode(t)
			var asked string
			f.serveBackup(&asked, tc.file, tc.size)
			dir := t.TempDir()
			f.mustFail(tc.wantText, "", "cluster", "backup", "save", "--unit", "4", filepath.Join(dir, "archive"))
			if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
				t.Error("a damaged backup was kept:", left, err)
			}
		})
	}
}
