// Command chaos injects faults into a cluster, and checks that nothing is lost. Meanwhile clients
// use keys, and the master key is rotated again and again. The command starts five nodes, each with
// its own IP address, and uses them as users do: with the command line and with IBM's Key Protect
// client. It runs in its own Linux namespaces, so it needs root.
//
// A run has rounds. In each round the command injects some faults, which a seed selects, and
// repairs all nodes. Then it checks that each key unwraps what it has wrapped, that the history of
// all calls is linearizable, that all nodes have the same replicated state, that all crypto units
// have only the current master key, and that the receipt of the last rotation is valid. The last
// line of the output is one JSON object.
//
// Signed rotations take turns with those of a standing order. Unless one with the policy restricted
// is open, no node may refuse a call because of a rotation.
//
// KMIP clients create, change and destroy objects, and rotate the root key of their adapter. No
// rotation may reject their operations. After each round and each disaster, every operational node
// must have each object with its value, state and attributes, and Locate must find it.
//
// With -rsyslog, the nodes send their audit logs to a real rsyslog, which is stopped, killed and
// frozen too. After the rounds its copy must have every change that a client got an answer for,
// except the last ones of a destroyed node, and `tumbler audit verify` must accept the copy.
//
// With -site-faults, whole sites fail in place of single nodes, in each state of a rotation. The
// clients and checks are the same. With -bench, the command measures what the distance between
// sites costs. docs/design/testing.md describes both.
package main
