// Package orchestrator tests a vault with real processes, and with a keystore of every kind. The
// test needs C code for PKCS #11. The race detector would make the RSA keys of the nodes too slow.
package orchestrator
