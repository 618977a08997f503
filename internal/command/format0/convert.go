package format0

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/fsm"
	"tumbler/node"
)

// progressFunc reports how far a step is. If it returns an error, the conversion ends.
type progressFunc func(step string, done, total int64) error

// conversion is one run of `cluster backup convert`.
type conversion struct {
	sources      []string // one backup, or the data_dir of one or more nodes
	unitFile     string   // "": that of the first source
	sealingKey   string
	out          string
	allowDamaged bool
	progress     progressFunc

	scratch string
	unit    *cryptounit.Converter
	state   *state
	made    time.Time // of the state
	result  converted
}

// converted is the result of `cluster backup convert`.
type converted struct {
	File     string          `json:"file"`
	Digest   backup.Digest   `json:"digest"`
	Manifest backup.Manifest `json:"manifest"`
	Source   string          `json:"source"` // the backup or the data_dir that had the state

	Keys        uint64   `json:"keys"`
	Versions    uint64   `json:"versions"`
	Quarantined uint64   `json:"quarantined"` // versions that a quorum has excluded from a rotation
	Damaged     []string `json:"damaged"`     // ids of the keys with a version that cannot be decrypted
	Rejected    []string `json:"rejected"`    // ids of the keys for which a rotation has rejected new material

	APIKeys             []convertedAPIKey `json:"api_keys"`
	Administrators      []string          `json:"administrators"`
	SignatureThreshold  uint32            `json:"signature_threshold"`
	RevocationThreshold uint32            `json:"revocation_threshold"`
	Warnings            []string          `json:"warnings"`
}

type convertedAPIKey struct {
	ID    order.ID `json:"id"`
	Name  string   `json:"name"`
	Roles []string `json:"roles"`
}

func (c *conversion) warn(format string, args ...any) {
	c.result.Warnings = append(c.result.Warnings, fmt.Sprintf(format, args...))
}

func (c *conversion) run() (err error) {
	c.result = converted{File: c.out, Damaged: []string{}, Rejected: []string{}, APIKeys: []convertedAPIKey{}, Warnings: []string{}}
	isDir, err := c.checkPaths()
	if err != nil {
		return err
	}
	if err := c.openUnit(isDir); err != nil {
		return err
	}
	defer c.unit.Close()
	// The scratch directory is beside the result, so that the result can get its name at once.
	if c.scratch, err = os.MkdirTemp(filepath.Dir(c.out), "."+filepath.Base(c.out)+".unfinished-*"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(c.scratch)) }()
	read := c.readBackup
	if isDir {
		read = c.readDataDirs
	}
	closeSources, err := read()
	if isDir && errors.Is(err, errDamaged) {
		err = fmt.Errorf("%w. Give the directories of other nodes, or a backup", err)
	}
	if err != nil {
		return err
	}
	defer closeSources()
	defer c.state.close()
	if err := c.checkUnit(); err != nil {
		return err
	}
	store, err := fsm.Open(fsm.Config{Dir: filepath.Join(c.scratch, "new")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	if err := c.importRecords(store); err != nil {
		return fmt.Errorf("%s: %w", c.result.Source, err)
	}
	return c.writeBackup(store)
}

// checkPaths reports whether the sources are directories.
func (c *conversion) checkPaths() (isDir bool, err error) {
	if _, err := os.Lstat(c.out); err == nil {
		return false, command.FileExistsError(c.out)
	}
	outDir, err := filepath.Abs(filepath.Dir(c.out))
	if err == nil {
		outDir, err = filepath.EvalSymlinks(outDir)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return false, fmt.Errorf("there is no directory %s for --out: create it", filepath.Dir(c.out))
	} else if err != nil {
		return false, fmt.Errorf("the directory of --out: %w", err)
	}
	for _, path := range c.sources {
		source, err := os.Stat(path)
		if err != nil {
			return false, err
		}
		if isDir = source.IsDir(); !isDir && len(c.sources) > 1 {
			return false, fmt.Errorf("%s is not a directory: give one backup, or the data_dir of each node", path)
		}
		for dir := outDir; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
			if info, err := os.Stat(dir); err == nil && os.SameFile(info, source) {
				return false, fmt.Errorf("--out is in %s, which must not change: choose another directory", path)
			}
		}
	}
	return isDir, nil
}

func (c *conversion) openUnit(isDir bool) error {
	path := cmp.Or(c.unitFile, c.sources[0])
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		path = unitPath(path)
	}
	file, err := readUnitFile(path)
	if isDir && c.unitFile == "" && errors.Is(err, fs.ErrNotExist) {
		return noDataDirError(c.sources[0])
	}
	if err != nil {
		return err
	}
	sealer, err := newSealer(c.sealingKey)
	if err != nil {
		return err
	}
	switch c.unit, err = cryptounit.OpenConverter(sealer, file); {
	case errors.Is(err, errWrongSealingKey):
		return fmt.Errorf("%s: no key in %s decrypts it: give the sealing key of the node of that crypto unit (--sealing-key)", path, c.sealingKey)
	case err != nil:
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

func (c *conversion) readBackup() (closeSources func(), err error) {
	b, closer, err := openBackup(c.sources[0])
	if err != nil {
		return nil, err
	}
	defer closer.Close()
	c.result.Source, c.made = c.sources[0], time.Unix(b.Made, 0)
	dir := filepath.Join(c.scratch, "old")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return nil, err
	}
	if err := b.unpackState(dir, c.progress); err != nil {
		return nil, fmt.Errorf("%s: %w", c.sources[0], err)
	}
	c.state, err = openState(dir)
	return func() {}, err
}

// readDataDirs takes the state from the node with the newest log.
func (c *conversion) readDataDirs() (_ func(), err error) {
	var dirs []*dataDir
	closeAll := func() {
		for _, d := range dirs {
			d.close()
		}
	}
	defer func() {
		if err != nil {
			closeAll()
		}
	}()
	units := map[string]string{} // each write of a unit's file makes it unique
	for _, path := range c.sources {
		d, err := openDataDir(path)
		if err != nil {
			return nil, err
		}
		if dirs = append(dirs, d); !bytes.Equal(d.cluster, dirs[0].cluster) {
			return nil, fmt.Errorf("%s and %s are of different clusters", dirs[0].path, path)
		}
		if other, seen := units[string(d.unitFile)]; seen {
			return nil, fmt.Errorf("%s and %s are of the same node: give each node once", other, path)
		}
		units[string(d.unitFile)] = path
		if !hasBothMetaPages(logPath(path)) {
			c.warn("the log in %s may lack its last write, from damage or a loss of power: if no other node that you gave has that write, "+
				"the newest keys are missing. Give the directories of all nodes to be sure", path)
		}
	}
	newest := slices.MaxFunc(dirs, compareLogs)
	var last members
	if c.state, last, err = newest.replay(c.progress); err != nil {
		return nil, err
	}
	c.result.Source, c.made = newest.path, time.Now()
	if len(dirs) < last.needed() {
		c.warn("the cluster had %d nodes, and you gave the data_dir of %d: if these nodes were behind, the newest keys are missing. "+
			"Give the directories of at least %d nodes to be sure", last.voters+last.others, len(dirs), last.needed())
	}
	if c.result.Rejected = c.state.rejectedKeys(); len(c.result.Rejected) > 0 {
		c.warn("the log has requests for %s or versions that came at the wrong time of a rotation. They are left out, since the cluster "+
			"rejected them (--output json lists the keys). If programs miss one, start the old cluster, save a backup, and convert that",
			command.Plural(len(c.result.Rejected), "new key"))
	}
	return closeAll, nil
}

// writeBackup writes the store and the unit's file to c.out.
func (c *conversion) writeBackup(store *fsm.Store) (err error) {
	unitFile, err := c.unit.SealedFile()
	if err != nil {
		return err
	}
	size, state, err := openSnapshot(store, filepath.Join(c.scratch, "raft"))
	if err != nil {
		return err
	}
	defer state.Close()
	m, err := c.manifest(store, size, len(unitFile))
	if err != nil {
		return err
	}
	file, err := os.OpenFile(filepath.Join(c.scratch, "backup"), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = backup.Write(file, m, func(w io.Writer) error {
		_, err := io.Copy(w, backup.NewProgressReader(state, func(done int64) error { return c.progress("Writing the backup", done, size) }))
		return err
	}, unitFile)
	if err := errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	written, err := backup.Open(file.Name())
	if err != nil {
		return err
	}
	if err := errors.Join(written.Verify(func(done int64) error { return c.progress("Checking the result", done, size) }), written.Close()); err != nil {
		return err
	}
	c.result.Digest, c.result.Manifest = written.Digest, written.Manifest
	if err := os.Link(file.Name(), c.out); err != nil { // unlike a rename, it replaces no file
		return err
	}
	return durable.SyncDir(filepath.Dir(c.out))
}

// openSnapshot returns the state in the form that a backup has, and its size.
func openSnapshot(store *fsm.Store, dir string) (int64, io.ReadCloser, error) {
	snapshots, err := storage.OpenSnapshots(dir, func() string { return "" }, hclog.NewNullLogger())
	if err != nil {
		return 0, nil, err
	}
	checkpoint, err := store.Snapshot()
	if err != nil {
		return 0, nil, err
	}
	defer checkpoint.Release()
	sink, err := snapshots.Create(1, store.AppliedIndex(), 1, raft.Configuration{}, 0, nil)
	if err != nil {
		return 0, nil, err
	}
	if err := checkpoint.Persist(sink); err != nil {
		return 0, nil, err
	}
	meta, state, err := snapshots.Open(sink.ID())
	if err != nil {
		return 0, nil, err
	}
	return meta.Size, state, nil
}

func (c *conversion) manifest(store *fsm.Store, stateSize int64, unitSize int) (backup.Manifest, error) {
	view, err := store.View()
	if err != nil {
		return backup.Manifest{}, err
	}
	defer view.Close()
	state, unit := view.Cluster(), c.unit.Status()
	retired := []string{}
	for _, p := range unit.Retired {
		retired = append(retired, p.String())
	}
	return backup.Manifest{
		CreatedAt: c.made.Unix(), Release: node.Version, Cluster: state.ID.String(), Instance: state.Instance.String(),
		Incarnation: state.Incarnation, FeatureLevel: state.FeatureLevel, Index: view.Index(), Epoch: state.Epochs.Current,
		Patterns:  []string{state.Pattern.String()},
		KeyCounts: backup.KeyCounts{SystemInternal: state.KeyCounts[0], KMS: state.KeyCounts[1], EP11: state.KeyCounts[2]},
		State:     backup.Part{Size: stateSize},
		Unit: &backup.Unit{
			Number: unit.Number, Role: unit.Role.String(), Identity: unit.Identity.String(), Generation: unit.Generation,
			Pattern: state.Pattern.String(), Retired: retired, File: backup.Part{Size: int64(unitSize)},
		},
	}, nil
}
