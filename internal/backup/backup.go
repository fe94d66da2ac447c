// Package backup defines the stored format of a continuous backup, and lists and validates what a target
// holds. Package ship writes backups, and package restore restores them.
//
// A target is a directory or a bucket. It holds generations, each an unbroken run of the Raft log. A
// generation consists of objects: snapshots, log segments, and hashes for verification.
//
// Start at [Open], which returns a target's [History]. An [Object] describes one stored object, an
// [ObjectWriter] encodes it, and an [Archive] reads and authenticates it. DESIGN.md describes the format
// and the guarantees of all three packages.
package backup

import (
	"kvd/internal/backup/target"
)

// CheckTarget validates a target URL without accessing the target.
func CheckTarget(url string) error { return target.Check(url) }
