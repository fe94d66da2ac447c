// Package threshold defines the sizes at which kvd switches to code paths for large amounts of
// data. None of them affects what a client reads.
//
// The build tag "lowthresholds" lowers all thresholds, so that a test reaches these paths with a
// few hundred keys. It also makes Crossed report each path that is taken. Such a build is for tests
// only.
package threshold

// Path names a code path that is taken only above a threshold.
type Path string

// The paths that are reported to Crossed.
const (
	BulkDeletion     Path = "bulk deletion"
	ParallelDeletion Path = "parallel deletion"
	PackedKeys       Path = "packed keys"
	DeferredRange    Path = "deferred range"
	StoredEvents     Path = "events from the store"
	SharedScan       Path = "shared scan"
	LargeRevision    Path = "large revision"
	RebuiltFreelist  Path = "rebuilt freelist"
)

// Prefix begins the line that Crossed writes to standard error in a build with low thresholds.
const Prefix = "threshold crossed: "
