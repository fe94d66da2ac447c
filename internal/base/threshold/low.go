//go:build lowthresholds

package threshold

// The thresholds of a test build.
const (
	BulkKeys           = 4
	KeysForWorker      = 8
	PackAbove          = 64
	RecentRevisions    = 8
	IndexedSpanKeys    = 8
	AloneSkips         = 4
	ScanStepSkips      = 16
	SaveIndexFrom      = 50
	SavedRunBytes      = 4 << 10
	InlineKeys         = 20
	FreelistFrom       = 64 << 10
	LargeRevisionBytes = 4 << 10
	LargeStepBytes     = 2 << 10
	LargeFragmentBytes = 3 << 10
)

// Crossed reports that a path was taken. The output is unbuffered, so that it survives kill -9.
func Crossed(p Path) {
	print(Prefix + string(p) + "\n") // the state machine has no logger
}
