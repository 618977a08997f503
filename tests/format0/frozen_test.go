// Package format0_test checks that the users of commit 73211af5 can bring their data along.
package format0_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/harness"
)

// The program of commit 73211af5 has written this archive. Never write it again: it stands for the
// data that people have. It is from a cluster of two operational nodes and recovery node 3.
//
//	first.tumbler  a backup without a crypto unit. Its master key is a retired one now
//	open.tumbler   a backup with crypto unit 3, while a rotation was held before its cutover
//	node-3/        a follower, killed later in that rotation
//	node-1/        a node, killed after the cutover, which the rotation made without node 3
//	tke/           the workstation: four signature keys, of which the first was removed, and two key parts
//	receipts/      of the init, and of rotations: from key parts, cancelled, and with quarantined keys
//	orders/        an order and an approval, in files
//	expected.json  what the cluster answered at the times of those backups and kills
//
// The logs have commands that the cluster rejected: for a taken alias, and during a rotation.
const (
	archive       = "testdata/73211af5.tar.gz"
	archiveSHA256 = "fa28ad6424835dea41bb542688d3caa06314d6fab1c48ab07f068ae69921b70e"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func TestTheArchiveWasNotWrittenAgain(t *testing.T) {
	data, err := os.ReadFile(archive)
	require.NoError(t, err)
	require.Equal(t, archiveSHA256, fmt.Sprintf("%x", sha256.Sum256(data)), "take %s back from Git, and change the program instead", archive)
}

// frozen is a copy of the archive's files.
type frozen struct {
	t   *testing.T
	dir string

	Instance        string
	SigKeyPassword  string            `json:"sigkey_password"`
	KeyPartPassword string            `json:"keypart_password"`
	Moments         map[string]moment // first, backup, held and last
}

// moment is what the old cluster had at one time.
type moment struct {
	Keys []struct {
		client.Key
		Versions []string
	}
	Wraps []struct {
		Key, Ciphertext string
		Plaintext       []byte
		AAD             []string
		Quarantined     []byte `json:"quarantined_material"`
	}
	Payloads map[string][]byte
	APIKeys  []struct {
		Name, Role, Secret string
		Deleted            bool
	} `json:"api_keys"`
}

func thaw(t *testing.T) *frozen {
	t.Helper()
	harness.WithoutRaceDetector(t)
	f := &frozen{t: t, dir: t.TempDir()}
	data, err := os.ReadFile(archive)
	require.NoError(t, err)
	unzipped, err := gzip.NewReader(bytes.NewReader(data))
	require.NoError(t, err)
	for files := tar.NewReader(unzipped); ; {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		if header.Typeflag == tar.TypeDir {
			require.NoError(t, os.Mkdir(f.path(header.Name), 0o700))
			continue
		}
		content, err := io.ReadAll(files)
		require.NoError(t, err)
		f.write(header.Name, content)
	}
	require.NoError(t, json.Unmarshal(f.read("expected.json"), f))
	return f
}

func (f *frozen) path(name string) string { return filepath.Join(f.dir, name) }

func (f *frozen) read(name string) []byte {
	f.t.Helper()
	content, err := os.ReadFile(f.path(name))
	require.NoError(f.t, err)
	return content
}

func (f *frozen) write(name string, content []byte) {
	f.t.Helper()
	require.NoError(f.t, os.WriteFile(f.path(name), content, 0o600))
}

// digests returns the SHA-256 of each file, and zeros for each directory.
func (f *frozen) digests() map[string][32]byte {
	f.t.Helper()
	all := map[string][32]byte{}
	require.NoError(f.t, fs.WalkDir(os.DirFS(f.dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if all[name] = [32]byte{}; err == nil && !entry.IsDir() {
			all[name] = sha256.Sum256(f.read(name))
		}
		return err
	}))
	return all
}

// run runs a command in the directory, and returns its output in one line.
func (f *frozen) run(line string) (string, error) {
	command := exec.CommandContext(f.t.Context(), harness.Program(f.t), strings.Fields(line)...)
	command.Dir, command.Env = f.dir, append(os.Environ(), "CLOUDTKEFILES=tke")
	out, err := command.CombinedOutput()
	return strings.Join(strings.Fields(string(out)), " "), err
}

func (f *frozen) mustRun(line string) string {
	f.t.Helper()
	out, err := f.run(line)
	require.NoError(f.t, err, "%s: %s", line, out)
	return out
}

// mustRefuse checks that a command fails with a text, and changes no file. It returns the output.
func (f *frozen) mustRefuse(line, says string) string {
	f.t.Helper()
	before := f.digests()
	out, err := f.run(line)
	require.Error(f.t, err, "%s: %s", line, out)
	require.Contains(f.t, out, says, line)
	require.Equal(f.t, before, f.digests(), "%s has changed files", line)
	return out
}
