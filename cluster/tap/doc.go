// Package tap copies everything that is sent on a node's connections to files, and writes the TLS
// keys to decrypt it, so that the leak test can search for secrets. It does that only in builds
// with the tag plantedkeys. In all others its functions do nothing.
package tap
