package memlimit

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"path/filepath"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"strconv"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/base/prose"
)

// Capacity describes the memory that the process can use before it is killed, whether or not a
// limit is configured.
type Capacity struct {
	host      int64  // the host's RAM, excluding swap; 0 if unknown
	bytes     int64  // usage at which the OOM killer strikes; 0 if unknown
	from      string // the file from which c.bytes was read
	MaxUsage  int64  // the most that the Go runtime may use while a database is loaded
	loadLimit int64  // soft memory limit while loading; 0 if the runtime already has one
}

// PollInterval is how often memory usage is checked while a database is loaded. Loading allocates a
// few MiB in that time.
const PollInterval = 10 * time.Millisecond

// FindCapacity determines the capacity from the proc and sys file systems under root. Only a hard
// cgroup limit counts, because exceeding memory.high or GOMEMLIMIT merely slows the process down.
func FindCapacity(root string, l Limit) Capacity {
	info := filepath.Join(root, "proc/meminfo")
	text, _ := bounded.ReadFile(info) // A sandbox may hide the file.
	host := bytesAfter(text, "MemTotal:")
	swap := bytesAfter(text, "SwapTotal:")
	c := Capacity{host: host, bytes: host + swap, from: info}
	c.MaxUsage = c.bytes / 8 * 7 // Leave the rest to the kernel and other processes.
	if l.Heap == 0 {
		c.loadLimit = c.bytes - c.bytes/nonHeapDivisor
	}
	hard := slices.DeleteFunc(cgroupLimits(root), func(l cgroupLimit) bool { return filepath.Base(l.file) == "memory.high" })
	if len(hard) == 0 {
		return c
	}
	group := slices.MinFunc(hard, func(a, b cgroupLimit) int { return cmp.Compare(a.bytes, b.bytes) })
	if host == 0 || group.bytes < host {
		c.bytes = group.bytes + allowedSwap(root, group.bytes, swap)
		c.from = group.file
		c.MaxUsage = c.bytes - min(c.bytes/nonHeapDivisor, maxNonHeapBytes)/4
	}
	return c
}

// allowedSwap returns how much of the host's swap the process's cgroups may use in addition to their memory limit.
func allowedSwap(root string, limit, swap int64) int64 {
	lower := func(file string, included int64) {
		text, _ := bounded.ReadFile(file) // A missing file and the word "max" set no limit.
		if n, err := strconv.ParseInt(string(bytes.TrimSpace(text)), 10, 64); err == nil {
			swap = min(swap, max(n-included, 0))
		}
	}
	v1, v2 := cgroupDirs(root)
	for _, dir := range v1 {
		lower(filepath.Join(dir, "memory.memsw.limit_in_bytes"), limit)
	}
	for _, dir := range v2 {
		lower(filepath.Join(dir, "memory.swap.max"), 0)
	}
	return swap
}

// bytesAfter returns the size in the /proc/meminfo line with the given label, or 0 if there is
// none.
func bytesAfter(text []byte, label string) int64 {
	var kib int64
	if _, rest, found := bytes.Cut(text, []byte(label)); found {
		_, _ = fmt.Sscan(string(rest), &kib) // kib stays 0 on error.
	}
	return kib << 10
}

// IndexQuota returns the default index quota: a fraction of the heap limit or, without a limit, two
// thirds of the host's memory. The latter fraction is larger because the other budgets do not grow
// with the host's memory.
func (c Capacity) IndexQuota(l Limit) int64 {
	if l.Heap == 0 || c.host > 0 && c.host < l.Heap {
		return c.host / 3 * 2
	}
	return l.Heap / IndexDivisor
}

// Guard monitors memory usage while a database is loaded, until stop is called. Shortly before the
// OOM killer would terminate the process silently, Guard calls fail, which should exit with the
// error. Guard measures usage rather than estimating it, because a database that fits must never be
// rejected.
func (c Capacity) Guard(usage func() int64, fail func(error)) (stop func()) {
	if c.bytes == 0 {
		return func() {}
	}
	if c.loadLimit > 0 {
		debug.SetMemoryLimit(c.loadLimit) // Make the collector run, so that garbage does not count.
	}
	stopWatching := parallel.Start(context.Background(), func(ctx context.Context) {
		for range clock.Every(ctx, PollInterval) {
			if n := usage(); n > c.MaxUsage {
				fail(fmt.Errorf("the database does not fit into memory: %s of %s (%s) are in use, and the index is not fully loaded; "+
					"give this member more memory, then delete keys and compact", prose.Bytes(n), prose.Bytes(c.bytes), c.from))
				return
			}
		}
	})
	return func() {
		stopWatching()
		if c.loadLimit > 0 {
			debug.SetMemoryLimit(math.MaxInt64)
		}
	}
}

// RuntimeUsage returns the memory that the Go runtime has obtained from the operating system and
// not released.
func RuntimeUsage() int64 {
	s := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(s)
	return int64(s[0].Value.Uint64() - s[1].Value.Uint64())
}
