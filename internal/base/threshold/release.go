//go:build !lowthresholds

package threshold

// The thresholds of a release build. Each is documented where it is used.
const (
	BulkKeys           = 64
	KeysForWorker      = 1 << 10
	PackAbove          = 256 << 10
	RecentRevisions    = 512
	IndexedSpanKeys    = 1024
	AloneSkips         = 128
	ScanStepSkips      = 16 << 10
	SaveIndexFrom      = 100_000
	SavedRunBytes      = 4 << 20
	InlineKeys         = 1000
	FreelistFrom       = 64 << 20
	LargeRevisionBytes = 64 << 20
	LargeStepBytes     = 256 << 10
	LargeFragmentBytes = 256 << 10
)

// Crossed does nothing in a release build.
func Crossed(Path) {}
