// Package orchestrator tests a vault with real processes, and with a keystore of every kind. Run
// the test with `make story`. The nodes need C code for PKCS #11, and the race detector would make
// their RSA keys too slow, so `make test` leaves the test out.
package orchestrator
