package core

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/label"
)

// Limits of mounts. No key ring can use up what the others need.
const (
	maxMountPath       = 128 // bytes
	maxMountsOfKeyRing = 50
	maxListedMounts    = 10_000 // Vault's list has no pages
)

var mountPath = regexp.MustCompile(`^\w[\w.-]*(/\w[\w.-]*)*$`)

// Mount is a path of the transit interface. It belongs to a key ring, and has its own names of
// keys.
type Mount = fsm.Mount

// MountChanges are settings of a mount. A nil field changes nothing.
type MountChanges struct {
	Description            *string
	DisableUpsert          *bool
	DefaultLease, MaxLease *uint32
}

func (ch MountChanges) applyTo(m *Mount) error {
	m.Description, m.DisableUpsert = *cmp.Or(ch.Description, &m.Description), *cmp.Or(ch.DisableUpsert, &m.DisableUpsert)
	m.DefaultLease, m.MaxLease = *cmp.Or(ch.DefaultLease, &m.DefaultLease), *cmp.Or(ch.MaxLease, &m.MaxLease)
	if m.Description == "" {
		return nil
	}
	return checkLabel("description", m.Description, 1, 240, label.CheckText)
}

// enterMount limits the call to the key ring of the caller's mount.
func (c *call) enterMount(i *instance) error {
	c.hasVaultDefaults = c.caller.Mount != "" || i.Policies.VaultDefaults.Enabled
	if c.caller.Mount == "" {
		return nil
	}
	m, ok, err := c.mount(c.caller.Mount)
	if err != nil {
		return err
	}
	if !ok || m.KeyRing == "" || c.caller.KeyRing != "" && c.caller.KeyRing != m.KeyRing {
		return ErrEndpointNotFound.WithDetail("no handler for route: there is no mount %s/. "+
			"A Manager makes one with `vault secrets enable -path=%[1]s transit`", Printable(c.caller.Mount))
	}
	c.caller.KeyRing = m.KeyRing
	return nil
}

// Mounts returns the default mount, the caller's mount, and those in the key rings that the caller
// may list.
func (s *Service) Mounts(ctx context.Context, caller Caller) ([]Mount, error) {
	c, err := s.begin(ctx, caller, ActionListMounts, "")
	if err != nil {
		return nil, err
	}
	defer c.end()
	paths, err := c.listedMountPaths()
	if err != nil {
		return nil, TranslateError(err)
	}
	paths = append(paths, fsm.DefaultMount, cmp.Or(caller.Mount, fsm.DefaultMount))
	slices.Sort(paths)
	var all []Mount
	for _, path := range slices.Compact(paths) {
		if m, found, err := c.visibleMount(path); err != nil {
			return nil, err
		} else if found {
			all = append(all, m)
		}
	}
	slices.SortStableFunc(all, func(a, b Mount) int { return cmp.Compare(a.Created.At, b.Created.At) })
	return all, nil
}

// listedMountPaths returns the candidates for the caller's list of mounts.
func (c *call) listedMountPaths() (paths []string, err error) {
	rings := c.grantedKeyRings(ActionListMounts)
	if c.caller.KeyRing != "" {
		rings = []string{c.caller.KeyRing}
	} else if c.isAllowed(ActionListMounts, ScopeInstance.satisfiedBy) {
		if paths, err = c.mountPathsWithPrefix("", maxListedMounts+1); len(paths) > maxListedMounts {
			err = ErrInvalidField.WithDetail("the instance has more than %d mounts: list those of one key ring, with -namespace=RING", maxListedMounts)
		}
		return paths, err
	}
	for _, ring := range rings {
		more, failed := c.view.MountPaths(ring)
		paths, err = append(paths, more...), cmp.Or(err, failed)
	}
	return paths, err
}

// FindMount returns the mount with a path, and whether Mounts would list it.
func (s *Service) FindMount(ctx context.Context, caller Caller, path string) (Mount, bool, error) {
	c, err := s.begin(ctx, caller, ActionListMounts, "")
	if err != nil {
		return Mount{}, false, err
	}
	defer c.end()
	return c.visibleMount(path)
}

func (c *call) visibleMount(path string) (Mount, bool, error) {
	m, found, err := c.mount(path)
	if found && path == fsm.DefaultMount {
		m.ID = c.view.Cluster().Instance
		return m, true, nil
	}
	isVisible := path == c.caller.Mount || c.isAllowed(ActionListMounts, coversKeyRing(m.KeyRing))
	if !found || !isVisible || c.caller.KeyRing != "" && c.caller.KeyRing != m.KeyRing {
		return Mount{}, false, err
	}
	return m, true, nil
}

// changeMounts is a call that changes the list of mounts.
func (s *Service) changeMounts(ctx context.Context, caller Caller, action Action, path string, request any, change func(*call, *fsm.UpdateInstance) error) error {
	c, err := s.beginWithDetail(ctx, caller, action, "mount "+Printable(path))
	if err != nil {
		return err
	}
	defer c.end()
	_, err = c.updateInstance(EncodeRequest([]any{path, caller.KeyRing, request}), func(u *fsm.UpdateInstance) error {
		u.Settings.Mounts = slices.Clone(u.Settings.Mounts)
		if err := change(c, u); err != nil {
			return err
		}
		return c.checkTransitLevel("mounts can be changed")
	})
	return err
}

// EnableMount creates a mount in the caller's key ring. For the default mount it does nothing.
func (s *Service) EnableMount(ctx context.Context, caller Caller, path string, settings MountChanges) error {
	return s.changeMounts(ctx, caller, ActionEnableMount, path, settings, func(c *call, u *fsm.UpdateInstance) error {
		if path == fsm.DefaultMount {
			return errUnchanged
		}
		m := Mount{Path: path, KeyRing: c.keyRingOfNewKeys(), ID: NewID(), Created: fsm.Change{At: u.At, By: u.By}}
		if _, err := c.authorizedKeyRing(m.KeyRing); err != nil {
			return err
		}
		if len(path) > maxMountPath || !mountPath.MatchString(path) {
			return ErrInvalidField.WithDetail("%q is not the path of a mount; want up to %d letters, digits, _, - and dots, "+
				"in segments that begin with neither of the last two", Printable(path), maxMountPath)
		}
		others, err := c.view.MountPaths(m.KeyRing)
		if len(others) >= maxMountsOfKeyRing {
			err = ErrInvalidField.WithDetail("the key ring %q has %d mounts, and cannot have more", m.KeyRing, len(others))
		}
		if err := cmp.Or(c.checkPathIsFree(path), err, settings.applyTo(&m)); err != nil {
			return err
		}
		return c.putMount(u, m)
	})
}

// checkPathIsFree returns an error if a mount has this path, or one above or below it.
func (c *call) checkPathIsFree(path string) error {
	taken, err := c.mountPathsWithPrefix(path+"/", 1)
	for end := len(path); end > 0 && err == nil; end = strings.LastIndexByte(path[:end], '/') {
		var found bool
		if _, found, err = c.mount(path[:end]); found {
			taken = append(taken, path[:end])
		}
	}
	if len(taken) > 0 {
		return ErrInvalidField.WithDetail("path is already in use at %s/", taken[0])
	}
	return err
}

// managedMount returns the mount with this path, and whether there is one in the caller's key ring.
// It returns ErrForbidden unless the caller manages that key ring, and counts for its rate.
func (c *call) managedMount(path string) (Mount, bool, error) {
	m, ok, err := c.mount(path)
	if !ok || m.KeyRing != "" && c.caller.KeyRing != "" && m.KeyRing != c.caller.KeyRing {
		return m, false, err
	}
	if !c.isAllowed(c.event.Action, coversKeyRing(m.KeyRing)) {
		return m, true, ErrForbidden.WithDetail("the roles of this API key (%s) do not allow %s for the mount %s/", FormatGrants(c.apiKey.Grants), c.event.Action, m.Path)
	}
	return m, true, c.spendRate(m.KeyRing, fsm.ID{})
}

// TuneMount changes settings of a mount. Those of the default mount need a Manager of the instance.
func (s *Service) TuneMount(ctx context.Context, caller Caller, path string, changes MountChanges) error {
	return s.changeMounts(ctx, caller, ActionTuneMount, path, changes, func(c *call, u *fsm.UpdateInstance) error {
		before, found, err := c.managedMount(path)
		if err == nil && !found {
			err = ErrInvalidField.WithDetail("there is no mount %s/", Printable(path))
		}
		after := before
		if err := cmp.Or(err, changes.applyTo(&after)); err != nil {
			return err
		}
		if after == before {
			return errUnchanged
		}
		return c.putMount(u, after)
	})
}

// DisableMount removes a mount whose keys are all deleted. The default mount stays.
func (s *Service) DisableMount(ctx context.Context, caller Caller, path string) error {
	return s.changeMounts(ctx, caller, ActionDisableMount, path, nil, func(c *call, u *fsm.UpdateInstance) error {
		if path == fsm.DefaultMount {
			result := errUnchanged
			err := c.eachNameInMount("", func(string) bool { result = fsm.ErrMountNotEmpty; return false })
			return cmp.Or(err, result)
		}
		m, found, err := c.managedMount(path)
		if err != nil || !found {
			return cmp.Or(err, errUnchanged)
		}
		return c.removeMount(u, m.Path)
	})
}

// checkHasNoMounts returns ErrKeyRingNotEmpty if a key ring has a mount.
func (c *call) checkHasNoMounts(ring string) error {
	paths, err := c.view.MountPaths(ring)
	if len(paths) > 0 {
		return ErrKeyRingNotEmpty.WithDetail("the key ring %q has the mount %s/: first run `vault secrets disable %[2]s`", ring, paths[0])
	}
	return err
}

// checkMayLeaveKeyRing returns an error for a key that its mount would no longer find.
func checkMayLeaveKeyRing(key fsm.Key) error {
	for _, alias := range key.Metadata.Aliases {
		if isMountAlias(alias) && !strings.HasPrefix(alias, fsm.DefaultMount+"/") {
			return ErrKeyState.WithDetail("key %s has the name %s, and that mount belongs to its key ring: first delete that alias", FormatID(key.ID), alias)
		}
	}
	return nil
}
