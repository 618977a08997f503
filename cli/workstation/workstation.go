// Package workstation is the directory of an administrator (CLOUDTKEFILES). It has signature keys,
// key parts, the selection of crypto units and signature keys, and the identities of the crypto
// units that this workstation knows.
//
// A password protects the secret in the file of each signature key and key part (age with scrypt).
// Names, public keys and verification patterns are not encrypted. They are compared with the secret
// before it is used, so a changed file is rejected. A crypto unit whose identity has changed is
// rejected too. Files have mode 0600, and are replaced by renaming a synced file.
package workstation

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/strictjson"
)

// EnvDir is the environment variable with the path of the directory.
const EnvDir = "CLOUDTKEFILES"

// Dir is a workstation directory.
type Dir struct {
	dir        string
	workFactor int
}

// Work factors of scrypt: each step doubles the time to try a password. The default takes about two
// seconds.
const (
	DefaultWorkFactor = 18
	MinWorkFactor     = 10
	MaxWorkFactor     = 22 // the limit of age
)

// Open opens a directory, and creates it if it does not exist.
func Open(dir string, workFactor int) (*Dir, error) {
	if dir == "" {
		return nil, fmt.Errorf("%s is not set: set it to the directory for your signature keys, or give --files DIRECTORY", EnvDir)
	}
	if err := label.CheckPath(dir); err != nil {
		return nil, fmt.Errorf("the workstation directory %q (%s, --files): %w", dir, EnvDir, err)
	}
	if workFactor < MinWorkFactor || workFactor > MaxWorkFactor {
		return nil, fmt.Errorf("the work factor %d is not from %d to %d: the default is %d", workFactor, MinWorkFactor, MaxWorkFactor, DefaultWorkFactor)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("%s: %w", EnvDir, err)
	}
	return &Dir{dir, workFactor}, nil
}

func (f *Dir) Path() string { return f.dir }

// read decodes a JSON file strictly. If there is no file, value does not change.
func (f *Dir) read(name string, value any) error {
	path := filepath.Join(f.dir, name)
	data, err := textfile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var header struct{ Format int }
	if json.Unmarshal(data, &header) == nil && header.Format > cardFormat {
		return fmt.Errorf("%s has format %d, which this release does not read: use a newer release", path, header.Format)
	}
	if err := strictjson.Unmarshal(data, value); err != nil {
		return fmt.Errorf("%s is damaged: %w: correct it, or restore it from a backup", path, err)
	}
	return nil
}

// write writes a JSON file, and replaces an existing one.
func (f *Dir) write(name string, value any) error { return f.encode(name, value, durable.Replace) }

// writeNew writes a JSON file that must not exist yet.
func (f *Dir) writeNew(name string, value any) error { return f.encode(name, value, durable.Create) }

func (f *Dir) encode(name string, value any, write func(path string, content []byte) error) error {
	data, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	path := filepath.Join(f.dir, name)
	if err := write(path, append(data, '\n')); err != nil {
		return err
	}
	var dir syscall.Stat_t
	if os.Geteuid() != 0 || syscall.Stat(f.dir, &dir) != nil || dir.Uid == 0 {
		return nil
	}
	return os.Lchown(path, int(dir.Uid), int(dir.Gid)) // after a command under sudo, such as a restore, the directory's owner must still be able to read the file
}

const selectionFile = "selection.json"

// selection has the signature keys and crypto units that the user has selected for later commands.
type selection struct {
	SigKeys []int `json:"sigkeys"` // KEYNUMs of the current signature keys
	// ServiceKeys are the names of the current signature keys in a signing service.
	ServiceKeys []string            `json:"service_keys,omitempty"`
	Deselects   map[string][]uint32 `json:"deselects"` // crypto units that are not selected, by instance
}

func (f *Dir) loadSelection() (selection, error) {
	s := selection{Deselects: map[string][]uint32{}}
	err := f.read(selectionFile, &s)
	return s, err
}

// SelectSigKeys sets the current signature keys.
func (f *Dir) SelectSigKeys(keyNums []int) error {
	s, err := f.loadSelection()
	if err != nil {
		return err
	}
	keyNums = slices.Clone(keyNums)
	slices.Sort(keyNums)
	s.SigKeys = slices.Compact(keyNums)
	return f.write(selectionFile, s)
}

// SelectedSigKeys returns the KEYNUMs of the current signature keys.
func (f *Dir) SelectedSigKeys() ([]int, error) {
	s, err := f.loadSelection()
	return s.SigKeys, err
}

// SelectServiceKeys sets the current signature keys in a signing service, by their names there.
func (f *Dir) SelectServiceKeys(names []string) error {
	s, err := f.loadSelection()
	if err != nil {
		return err
	}
	s.ServiceKeys = names
	return f.write(selectionFile, s)
}

// SelectedServiceKeys returns the names of the current signature keys in a signing service, or none
// if none were selected.
func (f *Dir) SelectedServiceKeys() ([]string, error) {
	s, err := f.loadSelection()
	return s.ServiceKeys, err
}

// UnitSelected reports whether a crypto unit of an instance is selected. All are at first. The UUID
// of the instance may have capital letters.
func (f *Dir) UnitSelected(instance string, number uint32) (bool, error) {
	s, err := f.loadSelection()
	return !slices.Contains(s.Deselects[strings.ToLower(instance)], number), err
}

// SelectUnit adds a crypto unit to the selection, or removes it.
func (f *Dir) SelectUnit(instance string, number uint32, selected bool) error {
	s, err := f.loadSelection()
	if err != nil {
		return err
	}
	instance = strings.ToLower(instance)
	out := slices.DeleteFunc(s.Deselects[instance], func(n uint32) bool { return n == number })
	if !selected {
		out = append(out, number)
		slices.Sort(out)
	}
	s.Deselects[instance] = out
	return f.write(selectionFile, s)
}

// AdministratorsFile returns the path of the file with an instance's administrators (DER), as this
// workstation set them. Receipts are checked with it.
func (f *Dir) AdministratorsFile(instance order.ID) string {
	return filepath.Join(f.dir, "administrators-"+instance.String()+".der")
}

// SaveAdministrators stores an instance's administrators.
func (f *Dir) SaveAdministrators(instance order.ID, list *order.Administrators) error {
	der, err := list.Encode()
	if err != nil {
		return err
	}
	return durable.Replace(f.AdministratorsFile(instance), der)
}

// ReplaceAdministrators stores a new list of administrators. It keeps the previous list under the
// number of the order that replaced it, because receipts of earlier orders are checked with the
// previous list.
func (f *Dir) ReplaceAdministrators(instance order.ID, list *order.Administrators, number uint64) error {
	current := f.AdministratorsFile(instance)
	previous := filepath.Join(f.dir, f.previousAdministratorsPrefix(instance)+strconv.FormatUint(number, 10)+".der")
	if err := os.Link(current, previous); err != nil && !errors.Is(err, fs.ErrExist) && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return f.SaveAdministrators(instance, list)
}

func (f *Dir) previousAdministratorsPrefix(instance order.ID) string {
	return "administrators-" + instance.String() + "-before-order-"
}

// AdministratorsFileOfOrder returns the path of the file with the list of administrators that was
// valid when an order was signed.
func (f *Dir) AdministratorsFileOfOrder(instance order.ID, number uint64) (string, error) {
	entries, err := os.ReadDir(f.dir)
	path, replaced := f.AdministratorsFile(instance), uint64(math.MaxUint64)
	for _, entry := range entries {
		by, isPrevious := strings.CutPrefix(entry.Name(), f.previousAdministratorsPrefix(instance))
		n, err := strconv.ParseUint(strings.TrimSuffix(by, ".der"), 10, 64)
		if isPrevious && err == nil && number <= n && n < replaced {
			path, replaced = filepath.Join(f.dir, entry.Name()), n
		}
	}
	return path, err
}

// ReadAdministrators reads a file that SaveAdministrators wrote.
func ReadAdministrators(path string) (*order.Administrators, error) {
	der, err := durable.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("there is no list of administrators in %s: give one that you trust with --administrators FILE", path)
	}
	if err != nil {
		return nil, err
	}
	if err := order.CheckFormat(der); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return list, nil
}
