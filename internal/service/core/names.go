package core

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"

	"tumbler/fsm"
)

// In the transit interface a key has a name in a mount. The alias of such a key is MOUNT/NAME.
// The default mount has all other keys too: there a
// name that can be an ordinary alias is one, and the id of a key is also its name.

const (
	maxTransitName = 512     // bytes
	dotInAlias     = "_dot_" // stands in an ordinary alias for each dot in a name
)

var transitName = regexp.MustCompile(`^\w([\w.-]*\w)?$`)

// TransitAlias returns the alias of the key with a name in a mount. "" is the default mount. ok is
// false if no key can have the name.
func TransitAlias(mount, name string) (alias string, ok bool) {
	if mount == "" {
		if alias = strings.ReplaceAll(name, ".", dotInAlias); CheckAlias(alias) == nil {
			return alias, true
		}
		mount = fsm.DefaultMount
	}
	return mount + "/" + name, len(name) <= maxTransitName && transitName.MatchString(name)
}

// NameInMount is the inverse of TransitAlias.
func NameInMount(mount, alias string) (name string, ok bool) {
	slash := strings.LastIndexByte(alias, '/')
	if name = alias[slash+1:]; slash < 0 {
		name = strings.ReplaceAll(name, dotInAlias, ".")
	}
	same, ok := TransitAlias(mount, name)
	return name, ok && same == alias
}

// isMountAlias reports whether text has the form MOUNT/NAME.
func isMountAlias(text string) bool {
	return len(text) <= maxMountPath+1+maxTransitName && strings.Contains(text, "/")
}

// checkNewAlias is like CheckAlias, but a key may also get a name in a mount of its key ring. So a
// restored key can get its name back.
func (c *call) checkNewAlias(key fsm.Key, alias string) error {
	if !isMountAlias(alias) || key.Metadata.Extractable || !c.hasTransitLevel() {
		return CheckAlias(alias)
	}
	m, found, err := c.mount(alias[:strings.LastIndexByte(alias, '/')])
	if err != nil {
		return err
	}
	path := m.Path
	if path == fsm.DefaultMount {
		path = ""
	}
	_, isName := NameInMount(path, alias)
	if id, isID := ParseID(c.resolveName(alias)); isID {
		if exists, err := c.view.HasAnyKey(id); err != nil || exists { // the alias would hide that key
			return cmp.Or(TranslateError(err), aliasTaken(alias))
		}
	}
	if !found || !isName || path != "" && m.KeyRing != key.Metadata.KeyRing {
		return ErrInvalidField.WithDetail("alias %q: a slash is only for MOUNT/NAME, with a mount of the key's key ring", Printable(alias))
	}
	return nil
}

// resolveName returns the id in an alias of the default mount, unless a key has that alias. The
// alias comes first, since callers can choose the id of a new key.
func (c *call) resolveName(idOrAlias string) string {
	id, inDefault := strings.CutPrefix(idOrAlias, fsm.DefaultMount+"/")
	if !inDefault || c.view == nil {
		return idOrAlias
	}
	if _, isID := ParseID(id); isID {
		if _, err := c.view.KeyByAlias(idOrAlias); IsNotFound(err) {
			return id
		}
	}
	return idOrAlias
}

// namesOf returns the names that a key has in the caller's mount.
func (c *call) namesOf(key fsm.Key) (names []string) {
	if len(key.Metadata.Aliases) == 0 && c.caller.Mount == "" {
		return []string{FormatID(key.ID)}
	}
	for _, alias := range key.Metadata.Aliases {
		if name, ok := NameInMount(c.caller.Mount, alias); ok {
			names = append(names, name)
		}
	}
	return names
}

// MaxTransitNames is how many names one call of TransitNames returns at most.
const MaxTransitNames = 20_000

// TransitNames returns the first names after a name in the caller's mount, sorted, and reports
// whether those are all. A mount with Vault's defaults and no such names gives ErrKeyNotFound.
func (s *Service) TransitNames(ctx context.Context, caller Caller, after string, limit int) (names []string, isComplete bool, err error) {
	c, err := s.begin(ctx, caller, ActionList, "")
	if err != nil {
		return nil, false, err
	}
	defer c.end()
	names, limit, isComplete = []string{}, min(max(limit, 1), MaxTransitNames), true
	err = c.eachNameInMount(after, func(name string) bool {
		if isComplete = len(names) < limit; isComplete {
			names = append(names, name)
		}
		return isComplete
	})
	if err == nil && len(names) == 0 && c.hasVaultDefaults {
		err = ErrKeyNotFound.WithDetail("the mount has no keys")
	}
	return names, isComplete, err
}

// eachNameInMount calls visit for the sorted names after a name that the caller may list in its
// mount, until visit returns false.
func (c *call) eachNameInMount(after string, visit func(name string) bool) error {
	scope, err := c.listScope()
	if err != nil {
		return err
	}
	view := c.view.Clone() // lookupKey may replace that of the call
	defer view.Close()
	scanErr := view.NamesInMount(c.ctx, scope, cmp.Or(c.caller.Mount, fsm.DefaultMount), after, func(name string, id fsm.ID) bool {
		var key fsm.Key
		if key, err = c.lookupKey(FormatID(id)); err != nil { // checks that the record is authentic, see List
			if errors.Is(err, ErrKeyNotFound) { // it was purged meanwhile
				err = nil
			}
			return err == nil
		}
		isListed := c.isAllowedOn(ActionList, key) && key.State != Destroyed && !key.Metadata.Extractable &&
			(c.caller.KeyRing == "" || key.Metadata.KeyRing == c.caller.KeyRing) && slices.Contains(c.namesOf(key), name)
		return !isListed || visit(name)
	})
	return cmp.Or(err, TranslateError(scanErr))
}
