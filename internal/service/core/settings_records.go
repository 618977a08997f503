package core

import (
	"cmp"
	"slices"
	"strings"

	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
)

// This file reads and writes key rings and mounts. Each is in the settings of the instance, or from
// fsm.IndexLevel on in a record of its own.

// keyRing is an authentic key ring. Calls share it, so they must not change it.
type keyRing struct {
	fsm.KeyRingSettings
	name   string
	record fsm.VaultRecord // empty if the settings have the key ring
}

func (r *keyRing) public() KeyRing { return KeyRing{Name: r.name, Created: r.Created} }

func (c *call) hasSettingsRecords() bool { return c.view.Cluster().FeatureLevel >= fsm.IndexLevel }

// currentInstance is like instance, and makes sure that the call's view is that of the result.
func (c *call) currentInstance() (*instance, error) {
	for {
		if i, err := c.instance(); err != nil || i.cachedFor == c.view.InstanceSettings() {
			return i, err
		}
	}
}

// settingsRecord returns the authentic record of a key ring or a mount, or an empty one.
func (c *call) settingsRecord(kind fsm.RecordKind, name string) (fsm.VaultRecord, error) {
	r, err := c.view.SettingsRecord(kind, name)
	if err != nil || r.Revision == 0 {
		return fsm.VaultRecord{}, TranslateError(err)
	}
	isValid, err := c.isAuthentic(r.AuthenticatedData(), r.Tag)
	if err == nil && !(isValid && r.Kind == kind && r.Name == name) { // nothing authenticates the index
		err = ChangedOnDisk("key ring or mount", r.ID)
	}
	return r, TranslateError(err)
}

// keyRing returns a key ring, or ErrKeyRingNotFound. It does not check the caller's roles.
func (c *call) keyRing(name string) (*keyRing, error) {
	i, err := c.currentInstance()
	if err != nil {
		return nil, err
	}
	if known, ok := i.keyRings.Load(name); ok {
		return known.(*keyRing), nil
	}
	record, err := c.settingsRecord(fsm.KindKeyRing, name)
	r := &keyRing{record.KeyRingSettings(), record.Name, record}
	switch at := slices.IndexFunc(i.KeyRings, func(r KeyRing) bool { return r.Name == name }); {
	case err != nil:
		return nil, err
	case record.Revision != 0:
	case at >= 0:
		r.name, r.Created = i.KeyRings[at].Name, i.KeyRings[at].Created
	case name == DefaultKeyRing:
		r.name = DefaultKeyRing
	default:
		return nil, keyRingNotFound(name)
	}
	for _, w := range i.WrappingKeys {
		if w.KeyRing == name && record.Revision == 0 {
			r.WrappingKeys = append(r.WrappingKeys, w.Key)
		}
	}
	i.keyRings.Store(r.name, r)
	return r, nil
}

// putKeyRing makes an update store a new or changed key ring.
func (c *call) putKeyRing(u *fsm.UpdateInstance, r keyRing) error {
	if c.hasSettingsRecords() {
		removeKeyRing(&u.Settings, r.name)
		return c.putSettingsRecord(u, r.record, fsm.KindKeyRing, r.name, r.KeyRingSettings)
	}
	s := &u.Settings
	if !s.HasKeyRing(r.name) {
		s.KeyRings = append(slices.Clip(s.KeyRings), r.public())
	}
	s.WrappingKeys = withoutKeyRing(s.WrappingKeys, r.name)
	for _, id := range r.WrappingKeys {
		s.WrappingKeys = append(s.WrappingKeys, fsm.WrappingKey{KeyRing: r.name, Key: id})
	}
	return nil
}

func removeKeyRing(s *fsm.InstanceSettings, name string) {
	s.KeyRings = slices.DeleteFunc(slices.Clone(s.KeyRings), func(r KeyRing) bool { return r.Name == name })
	s.WrappingKeys = withoutKeyRing(s.WrappingKeys, name)
}

// putSettingsRecord makes an update store the revision after a record, which may be empty.
func (c *call) putSettingsRecord(u *fsm.UpdateInstance, before fsm.VaultRecord, kind fsm.RecordKind, name string, content any) error {
	body, err := cbor.Marshal(content)
	if err != nil {
		return err
	}
	u.Put = &fsm.VaultRecord{ID: cmp.Or(before.ID, NewID()), Kind: kind, Name: name, Revision: before.Revision + 1, Body: body}
	tags, err := c.recordTags(u.Put.AuthenticatedData())
	if err == nil {
		u.Put.Tag = tags[0]
	}
	return err
}

// deleteSettingsRecord makes an update delete a record, unless that is empty.
func deleteSettingsRecord(u *fsm.UpdateInstance, r fsm.VaultRecord) {
	if r.Revision != 0 {
		u.Delete = &fsm.RecordRevision{ID: r.ID, Revision: r.Revision}
	}
}

// maxCachedMounts is the largest number of entries in instance.mounts.
const maxCachedMounts = 20_000

// mount returns the mount with this path, and whether there is one. It does not check the caller's
// roles.
func (c *call) mount(path string) (m Mount, found bool, _ error) {
	i, err := c.currentInstance()
	if err != nil {
		return m, false, err
	}
	if known, ok := i.mounts.Load(path); ok {
		return known.(Mount), true, nil
	}
	record, err := c.settingsRecord(fsm.KindMount, path)
	if m, found = record.Mount(), record.Revision != 0; !found {
		m, found = i.Mount(strings.Clone(path)) // the text may be part of a large request
	}
	if err != nil || !found {
		return Mount{Path: path}, false, err
	}
	if i.loadedMounts.Add(1) <= maxCachedMounts {
		i.mounts.Store(m.Path, m)
	}
	return m, true, nil
}

// putMount makes an update store a new or changed mount. The update must have its own list of
// mounts.
func (c *call) putMount(u *fsm.UpdateInstance, m Mount) error {
	record, err := c.settingsRecord(fsm.KindMount, m.Path)
	switch at := slices.IndexFunc(u.Settings.Mounts, func(other Mount) bool { return other.Path == m.Path }); {
	case err != nil:
		return err
	case record.Revision != 0 || at < 0 && m.Path != fsm.DefaultMount && c.hasSettingsRecords():
		return c.putSettingsRecord(u, record, fsm.KindMount, m.Path, m)
	case at >= 0:
		u.Settings.Mounts[at] = m
	default:
		u.Settings.Mounts = append(u.Settings.Mounts, m)
	}
	return nil
}

// removeMount is the inverse of putMount.
func (c *call) removeMount(u *fsm.UpdateInstance, path string) error {
	u.Settings.Mounts = slices.DeleteFunc(u.Settings.Mounts, func(other Mount) bool { return other.Path == path })
	record, err := c.settingsRecord(fsm.KindMount, path)
	deleteSettingsRecord(u, record)
	return err
}

// mountPathsWithPrefix returns paths of mounts. It stops reading when it has enough.
func (c *call) mountPathsWithPrefix(prefix string, enough int) (paths []string, _ error) {
	for _, m := range c.view.InstanceSettings().Mounts {
		if strings.HasPrefix(m.Path, prefix) {
			paths = append(paths, m.Path)
		}
	}
	err := c.view.RecordsFrom(fsm.KindMount, fsm.ID{}, prefix, func(path string, _ fsm.ID) (bool, error) {
		if !strings.HasPrefix(path, prefix) {
			return false, nil
		}
		paths = append(paths, path)
		return len(paths) < enough, nil
	})
	return paths, err
}
