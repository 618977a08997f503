//go:build !failpoints && !plantedkeys

package storage

// MinTableFileSize is the size in bytes from which a table has its own file. Smaller ones are in
// Bolt.
const MinTableFileSize = 256 << 10
