// Package leak checks that a cluster leaves no unencrypted keys in files, connections and memory.
// Run it as root with `make leak-test`.
//
// The test runs a demo: it uses a cluster in many ways, and rotates its master key. The demo uses a
// special build of the program, in which crypto units generate keys that the test can recognize,
// and nodes record their connections. Then the test searches the files, the logs, the decrypted TLS
// connections, and the memory that a core dump of each node would contain. It also searches the
// directory of the workstation, temporary files, and the arguments of all processes.
//
// The test looks for master keys, all keys under them, managed keys, the private keys of crypto
// units, key parts, signature keys, passwords and PINs. It finds either half of a secret, as raw
// bytes, hex, base64, base64 of base64, or a list of numbers. Only custodians may know the
// verification patterns of key parts, so the replicated state must not contain them. The test
// cannot read HTTP/2 headers in Huffman coding.
//
// A KMIP key that no client has read must be nowhere. A value that a client has registered or read
// may be only where the payload of a standard key may be: in that client's connection, and in the
// memory of the node that has served it.
//
// A search that finds nothing could be wrong. So `make leak-proof` runs the same demo on a
// build that encrypts and erases nothing. There the search must find keys in every place.
package leak
