package outbound

import (
	"cmp"
	"net/netip"
	"slices"
	"syscall"
)

// ForbiddenError is the error for an address that IsForbidden lists. Its value is the kind of
// server, such as "a bucket".
type ForbiddenError string

func (e ForbiddenError) Error() string {
	return cmp.Or(string(e), "a server") + " cannot have a link-local, multicast or unspecified address, or that of a metadata service"
}

var (
	// metadataServices are the addresses of clouds' metadata services that are not link-local.
	metadataServices = []netip.Prefix{
		netip.MustParsePrefix("fd00:ec2::/32"), netip.MustParsePrefix("fd20:ce::254/128"), netip.MustParsePrefix("100.100.100.200/32"),
		netip.MustParsePrefix("168.63.129.16/32"), netip.MustParsePrefix("192.0.0.192/32"),
	}
	nat64 = netip.MustParsePrefix("64:ff9b::/96") // RFC 6052
)

// IsForbidden reports whether a node must not connect to an address that a user has given.
func IsForbidden(a netip.Addr) bool {
	if a = a.WithZone("").Unmap(); nat64.Contains(a) {
		a = netip.AddrFrom4([4]byte(a.AsSlice()[12:]))
	}
	return a.IsLinkLocalUnicast() || a.IsMulticast() || a.IsUnspecified() || slices.ContainsFunc(metadataServices, func(p netip.Prefix) bool { return p.Contains(a) })
}

// checkAddress runs after a name is resolved, so a name cannot hide a forbidden address.
func (c Config) checkAddress(_, address string, _ syscall.RawConn) error {
	if a, err := netip.ParseAddrPort(address); err != nil || IsForbidden(a.Addr()) {
		return c.Forbidden
	}
	return nil
}
