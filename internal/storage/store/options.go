package store

import (
	"log/slog"
	"time"
)

const (
	defaultMmapBytes = 10 << 30
	defaultTimeout   = 3 * time.Second
)

// Options configures a File. A zero field selects the default.
type Options struct {
	NoSync           bool          // never fsync: a power failure may lose acknowledged commits
	FreelistArray    bool          // use bbolt's array freelist instead of its map
	InitialMmapBytes int           // initial mapping size, raised to 4 times the file size; default 10 GiB
	Timeout          time.Duration // how long Open waits for the file lock; default 3 s
	ReadOnly         bool          // open an existing file with a shared lock
	Mlock            bool          // lock the file in memory, so that no read waits for the disk

	// Trim truncates a newly written file after its last page. This saves space if no commit
	// follows soon.
	Trim bool

	// Logger, if set, receives a warning when Open rebuilds a damaged freelist.
	Logger *slog.Logger
	// OnCommit, if set, is called after each commit with its duration.
	OnCommit func(CommitTimes)
	// OnDefragment, if set, is called after each successful defragmentation.
	OnDefragment func(took time.Duration)
	// OnCopyProgress, if set, is called periodically during a defragmentation or CopyInto, with the
	// bytes of rows copied so far and the estimated total.
	OnCopyProgress func(done, total int64)
}

// CommitTimes holds the durations of the phases of a commit.
type CommitTimes struct{ Rebalance, Spill, Write, Total time.Duration }

func (o Options) complete() Options {
	if o.InitialMmapBytes == 0 {
		o.InitialMmapBytes = defaultMmapBytes
	}
	if o.Timeout == 0 {
		o.Timeout = defaultTimeout
	}
	return o
}
