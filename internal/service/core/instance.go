package core

import (
	"errors"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
)

// instance has the settings of the instance, after the crypto unit has authenticated them. Calls
// share it, so they must not change it.
type instance struct {
	*fsm.InstanceSettings
	// cachedFor is the stored record from which this value was made. Views return the same pointer
	// until the settings change, so comparing pointers shows whether a cached instance is current.
	cachedFor  *fsm.InstanceSettings
	allowedIPs []netip.Prefix   // Policies.AllowedIP.Networks
	mechanisms mechanism.Policy // Policies.Mechanisms

	// These are the key rings and mounts that calls have read. A change of one also changes the
	// settings, so no entry can be out of date.
	keyRings     sync.Map // name → *keyRing
	mounts       sync.Map // path → Mount
	loadedMounts atomic.Int64
}

func newInstance(settings *fsm.InstanceSettings) *instance {
	i := &instance{InstanceSettings: settings}
	m := MechanismsOf(settings.Policies)
	i.mechanisms, _ = mechanism.NewPolicy(m.Profile, m.Add, m.Remove) // a later release may know more names
	for _, text := range settings.Policies.AllowedIP.Networks {
		if network, ok := parseNetwork(text); ok {
			i.allowedIPs = append(i.allowedIPs, network)
		}
	}
	return i
}

// instance returns the settings of the instance, or ErrRecordNotAuthentic.
func (c *call) instance() (*instance, error) {
	record := c.view.InstanceSettings()
	if known := c.service.instanceCache.Load(); known != nil && known.cachedFor == record {
		return known, nil
	}
	settings := new(fsm.InstanceSettings) // nobody has set anything yet, so there is no tag, and whatever else the record has does not count
	if record.Revision != 0 {
		authentic, err := c.isAuthentic(record.AuthenticatedData(), record.Tag)
		if err == nil && !authentic {
			err = ChangedOnDisk("instance", c.view.Cluster().Instance)
		}
		if err != nil {
			return nil, TranslateError(err)
		}
		settings = record
	}
	i := newInstance(settings)
	i.cachedFor = record
	c.service.instanceCache.Store(i)
	return i, nil
}

// updateInstance changes the settings of the instance, unless the same request has done that
// before. Either way it returns the settings after the change. content is everything in the request
// but its caller and its action.
//
// change edits update.Settings, which shares its slices with the current settings. If another call
// changes the settings at the same time, updateInstance calls change again. change may return
// errUnchanged.
func (c *call) updateInstance(content []byte, change func(update *fsm.UpdateInstance) error) (after *fsm.InstanceSettings, err error) {
	digest, err := c.digestRequest(c.event.Action, fsm.ID{}, content)
	if err != nil {
		return nil, err
	}
	err = c.retryWithFreshView(func() error {
		before, err := c.instance()
		if err != nil {
			return err
		}
		made := c.newChange(digest)
		if after = before.InstanceSettings; slices.ContainsFunc(before.RecentChanges, made.SameRequest) {
			return nil
		}
		update := &fsm.UpdateInstance{Settings: before.WithChange(made), By: made.By, At: made.At}
		if err := change(update); errors.Is(err, errUnchanged) {
			return nil
		} else if err != nil {
			return err
		}
		tags, err := c.recordTags(update.Settings.AuthenticatedData())
		if err != nil {
			return err
		}
		update.Settings.Tag, after = tags[0], &update.Settings
		err = c.propose(update)
		if errors.Is(err, fsm.ErrRevisionConflict) || errors.Is(err, fsm.ErrKeyNotFound) { // one of update.MovedKeys was changed or purged
			return fsm.ErrInstanceChanged
		}
		return err
	})
	return after, TranslateError(err)
}

// DefaultPrivateNetworks returns the networks that count as private unless Config.PrivateNetworks
// names others: loopback, and those of RFC 1918 and RFC 4193.
func DefaultPrivateNetworks() (networks []netip.Prefix) {
	for _, text := range []string{"127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "::1/128", "fc00::/7"} {
		networks = append(networks, netip.MustParsePrefix(text))
	}
	return networks
}

// parseNetwork parses a network such as 192.0.2.0/24, or a single address.
func parseNetwork(text string) (netip.Prefix, bool) {
	network, err := netip.ParsePrefix(text)
	if address, notOne := netip.ParseAddr(text); notOne == nil && address.Zone() == "" {
		network, err = address.Prefix(address.BitLen())
	}
	// 10.0.0.1/0 looks like one address, and would allow all. No caller has an IPv4 address in the
	// form of IPv6.
	return network, err == nil && network == network.Masked() && !network.Addr().Is4In6()
}

// callerAddress returns the IP address from which the call comes. If it is unknown, it is in no
// network.
func (c *call) callerAddress() netip.Addr {
	remote, _ := netip.ParseAddrPort(c.caller.RemoteAddr)
	return remote.Addr().Unmap().WithZone("")
}

// excludingPolicy returns the name of a policy that does not allow calls from the caller's address,
// or "" if there is none.
func (c *call) excludingPolicy(i *instance) string {
	isIn := func(networks []netip.Prefix) bool {
		address := c.callerAddress()
		return slices.ContainsFunc(networks, func(network netip.Prefix) bool { return network.Contains(address) })
	}
	switch p := &i.Policies; {
	case p.AllowedIP.Enabled && !isIn(i.allowedIPs):
		return PolicyAllowedIP
	case p.AllowedNetwork.Enabled && p.AllowedNetwork.PrivateOnly && !isIn(c.service.cfg.PrivateNetworks):
		return PolicyAllowedNetwork
	}
	return ""
}

// rescueTime is how long an API key that administrators have ordered may change the policies of the
// instance from any address. Without this exception, a change of the network could shut out all
// programs forever.
const rescueTime = time.Hour

// checkNetwork returns ErrNetworkNotAllowed if a policy of the instance does not allow calls from
// the address of the caller, who must be authenticated.
func (c *call) checkNetwork(i *instance, action Action) error {
	policy := c.excludingPolicy(i)
	if policy == "" {
		return nil
	}
	isRescue := action == ActionIssueToken || action == ActionGetInstancePolicies || action == ActionSetInstancePolicies
	if isRescue && c.apiKey.IsOrdered() && c.now().Sub(c.apiKey.Created.At.Time()).Abs() < rescueTime {
		return nil
	}
	return ErrNetworkNotAllowed.WithDetail("the policy %s of the instance does not allow calls from %v", policy, c.callerAddress())
}
