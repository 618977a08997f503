// Package readsim runs the real package cluster/reads in simulated clusters. Time is that of
// testing/synctest. Raft, the state, the network and the clocks are models (cluster_test.go,
// process_test.go). The model of Raft promises less than the library: any node may start an
// election at any time.
//
// The judge is exact, since the state is one log: a read is wrong if it shows less than a read or a
// write that had ended before it began.
//
// random_test.go injects random faults. A seed chooses them, but not the order of goroutines, so a
// failure may need several runs to come again. rules_test.go has schedules for what random faults
// seldom find, and for the rules that only save time.
//
// The tests do not run with the race detector, which would make them ten times slower. Package
// cluster/reads meets it in the tests of cluster.
package readsim
