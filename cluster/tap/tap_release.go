//go:build !plantedkeys

package tap

import (
	"crypto/tls"
	"net"
)

// Listener returns the listener. With the tag plantedkeys, it also copies the connections to files
// whose names contain the given name.
func Listener(_ string, l net.Listener) net.Listener { return l }

// Keys returns the configuration. With the tag plantedkeys, it also writes the keys of the
// connections to a file.
func Keys(c *tls.Config) *tls.Config { return c }
