package harness

import (
	"archive/tar"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"tumbler/cli/devcluster"
)

// savedCluster is the content of savedClusterFile, which describes the cluster in an archive of
// SaveData.
type savedCluster struct {
	Instance string      `json:"instance"`
	APIKey   string      `json:"api_key"`
	Order    string      `json:"order"` // digest of the open rotation
	Nodes    []savedNode `json:"nodes"`
	Keys     []savedKey  `json:"keys"`
}

type savedNode struct {
	Role string `json:"role"`
	Port int    `json:"port"` // must stay the same, because the Raft log has the node's address
}

type savedKey struct {
	ID         string `json:"id"`
	Data       []byte `json:"data"`
	Ciphertext string `json:"ciphertext"`
}

const savedClusterFile = "kept.json"

// SaveData writes the directories of a stopped cluster to a new archive, together with the wrapped
// data keys by which OpenSavedData's caller can check the root keys.
func (c *Cluster) SaveData(keys *Keys, path string) {
	c.t.Helper()
	k := savedCluster{Instance: c.Instance, APIKey: c.APIKey, Order: c.orderDigest}
	for _, n := range c.Nodes {
		if n.Running() {
			c.t.Fatalf("node %d is running: stop it first", n.Number)
		}
		k.Nodes = append(k.Nodes, savedNode{n.Role, n.Port})
	}
	for _, key := range keys.list {
		k.Keys = append(k.Keys, savedKey{key.id, key.data, key.ciphertext})
	}
	text, err := json.MarshalIndent(k, "", "\t")
	if err != nil {
		c.t.Fatal(err)
	}
	c.writeFile(savedClusterFile, string(text)+"\n")
	if err := Pack(c.Dir, path, "pki"); err != nil { // certificates would expire
		c.t.Fatal(err)
	}
}

// isTransient reports whether archives leave out the files with this name, because a node or the
// harness creates them again.
func isTransient(name string) bool {
	return slices.Contains([]string{"log", "pid", "lock", "reserve", "points"}, name)
}

// Pack writes the files below dir to a new archive, with their modes and times, and without their
// owners. It leaves out transient files, and those with one of the names in skip.
func Pack(dir, path string, skip ...string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	defer file.Close()
	zipped, err := gzip.NewWriterLevel(file, gzip.BestCompression)
	if err != nil {
		return err
	}
	out, files := tar.NewWriter(zipped), os.DirFS(dir)
	err = fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		if isTransient(entry.Name()) || slices.Contains(skip, entry.Name()) {
			if entry.IsDir() {
				return fs.SkipDir
			}
			return nil
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		header := &tar.Header{Name: name, Mode: int64(info.Mode().Perm()), ModTime: info.ModTime()}
		var content []byte
		if entry.IsDir() {
			header.Name += "/"
		} else if content, err = fs.ReadFile(files, name); err != nil {
			return err
		}
		header.Size = int64(len(content))
		if err := out.WriteHeader(header); err != nil {
			return err
		}
		_, err = out.Write(content)
		return err
	})
	return errors.Join(err, out.Close(), zipped.Close())
}

// Unpack writes the files of an archive of Pack to dir.
func Unpack(path, dir string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	zipped, err := gzip.NewReader(file)
	if err != nil {
		return err
	}
	for in := tar.NewReader(zipped); ; {
		header, err := in.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		into := filepath.Join(dir, filepath.FromSlash(header.Name))
		if header.Typeflag == tar.TypeDir {
			err = os.MkdirAll(into, 0o700)
		} else {
			err = unpackFile(into, header, in)
		}
		if err != nil {
			return err
		}
	}
}

func unpackFile(path string, header *tar.Header, in io.Reader) error {
	content, err := io.ReadAll(in)
	if err != nil {
		return err
	}
	err = errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, content, header.FileInfo().Mode()))
	if err != nil || header.ModTime.Unix() == 0 {
		return err
	}
	return os.Chtimes(path, header.ModTime, header.ModTime) // a node keeps the cluster's time there
}

// AdoptDevCluster returns a stopped cluster of `tumbler dev up --nodes 1+1 --base-port basePort`.
// fill must create it in dir, with that command or from an archive. Until the test ends, no other
// test of this machine adopts a cluster with this basePort.
func AdoptDevCluster(t *testing.T, basePort int, fill func(dir string)) *Cluster {
	t.Helper()
	reservePort(t, basePort)
	c := newCluster(t)
	c.prepareNode("operational", basePort+10)
	c.prepareNode("recovery", basePort+20)
	if err := os.RemoveAll(c.Dir); err != nil {
		t.Fatal(err)
	}
	fill(c.Dir)
	filled, err := devcluster.Open(c.Dir)
	if err != nil {
		t.Fatal(err)
	}
	c.Instance, c.APIKey, c.sigKeyPassword = filled.Instance, filled.APIKey, filled.Password
	for _, n := range c.Nodes {
		if err := os.Mkdir(n.failpointDir(), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// OpenSavedData starts the nodes in an archive of SaveData, which an older release may have
// written, and waits until they serve clients. The nodes get new certificates, and keep their
// ports.
func OpenSavedData(t *testing.T, path string) (*Cluster, *Keys) {
	t.Helper()
	reservePort(t, firstSavedPort)
	saved := t.TempDir()
	if err := Unpack(path, saved); err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(filepath.Join(saved, savedClusterFile))
	if err != nil {
		t.Fatal(err)
	}
	var k savedCluster
	if err := json.Unmarshal(text, &k); err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	c.Instance, c.APIKey, c.orderDigest = k.Instance, k.APIKey, k.Order
	for _, n := range k.Nodes {
		added := c.prepareNode(n.Role, n.Port)
		added.Flags = []string{"--accept-copy"}
		c.WaitFor(fmt.Sprintf("the ports of node %d", added.Number), func() (bool, string) {
			return portsAreFree(n.Port, portsPerNode), fmt.Sprintf("another program uses port %d or one of the next three", n.Port)
		})
	}
	if err := Unpack(path, c.Dir); err != nil { // overwrites the new configurations and sealing keys
		t.Fatal(err)
	}
	c.Start(c.All()...)
	for _, n := range c.Nodes {
		n.Flags = nil
	}
	keys := &Keys{cluster: c}
	for _, key := range k.Keys {
		keys.list = append(keys.list, wrappedKey{key.ID, key.Data, key.Ciphertext})
	}
	return c, keys
}

// firstSavedPort is the first of the ports that belong to saved clusters.
const firstSavedPort = firstPort - portsPerBlock

// reservePort waits until it can listen at a port, and listens there until the test ends. So tests
// take turns with the ports of a saved cluster, also those of different users.
func reservePort(t *testing.T, port int) {
	t.Helper()
	(&Cluster{t: t}).WaitFor(fmt.Sprintf("port %d, which another test may hold", port), func() (bool, string) {
		claim, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err == nil {
			t.Cleanup(func() { _ = claim.Close() })
		}
		return err == nil, fmt.Sprint(err)
	})
}
