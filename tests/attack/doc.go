// Command attack starts a cluster of five nodes, attacks it, and prints one line for each attempt:
// what it tried, and what happened.
//
// There are three kinds of attempts:
//   - Intrusions come from a node that was removed, a node that never joined, a client, and a
//     member that sends random bytes or uses the name of another member.
//   - Floods come from anybody who can reach a port: with a token, with the certificate of a node
//     that never joined, or with neither.
//   - Claims are the lines of the table in docs/design/security.md, which says what somebody with a
//     certain access can do. The attempts check that this person can do what the table says, and no
//     more.
//
// The break-in comes last, in a cluster of its own (-only break-in). It tries the secrets of one
// node before and after the commands of "After a break-in" in docs/design/security.md.
//
// The first word of a line is the result. "refused" means that an intrusion failed, "withstood"
// that a flood had no effect, and "granted" that somebody could do what docs/design/security.md
// says. Two results mean that docs/design/security.md is wrong: "SUCCEEDED", if an attack worked,
// and "DENIED", if somebody could not do what the table says.
//
// After each attempt the command checks the cluster, because an error that the intruder gets proves
// nothing. All nodes must be running with no more memory than allowed, the members and API keys
// must be the same, Raft's term must not have jumped, and honest clients must have been served. The
// last line is one JSON object. The exit code is 1 if an attempt had a wrong result.
//
// The flag -short makes the same attempts with a tenth of each flood. Then the floods no longer
// reach most limits of a node, and a slow answer is no error.
package main
