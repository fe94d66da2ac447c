package memlimit

import (
	"cmp"
	"path/filepath"
	"slices"

	"kvd/internal/base/bounded"
)

// The member's reserve is 1/reserveFraction of a memory pool, up to maxReserve. A child process
// must not use it.
const (
	reserveFraction = 6
	maxReserve      = 256 << 20
)

// MemoryPool is memory that the member and its child process share: a cgroup's or the host's.
type MemoryPool struct {
	Size int64
	From string       // where Size comes from
	Used func() int64 // usage of all processes, excluding reclaimable memory
}

// Headroom is a measurement of a pool's free memory.
type Headroom struct {
	MemoryPool
	Free int64
}

// Reserve returns how much of the pool is kept free for the member to grow into.
func (p MemoryPool) Reserve() int64 { return min(p.Size/reserveFraction, maxReserve) }

// Spare returns how much a child process may use. It is negative if the reserve is in use.
func (h Headroom) Spare() int64 { return h.Free - h.Reserve() }

// FindMemoryPools returns every pool that can be exhausted, according to the file systems under
// root. A parent cgroup with a higher limit also counts, because other processes may have filled
// it.
func FindMemoryPools(root string, l Limit) (pools []MemoryPool) {
	limits := cgroupLimits(root)
	for _, group := range limits {
		used := func() int64 { return cgroupUsage(filepath.Dir(group.file), group.v1) }
		pools = append(pools, MemoryPool{Size: group.bytes, From: group.file, Used: used})
	}
	// The real root cgroup has no memory.current. If the top of the mount has that file, it is a
	// nested cgroup whose ancestors are hidden. In that case, assume that an ancestor has a limit,
	// and that GOMEMLIMIT was set to the usual heap share of that limit.
	top := filepath.Join(root, "sys/fs/cgroup")
	if l.Explicit && len(limits) == 0 && numberIn(filepath.Join(top, "memory.current")) > 0 {
		size := l.Heap + l.NonHeapBytes()
		pools = append(pools, MemoryPool{Size: size, From: "GOMEMLIMIT", Used: func() int64 { return cgroupUsage(top, false) }})
	}
	meminfo := filepath.Join(root, "proc/meminfo")
	read := func(label string) int64 {
		text, _ := bounded.ReadFile(meminfo) // A sandbox may hide the file.
		return bytesAfter(text, label)
	}
	if total := read("MemTotal:"); total > 0 {
		pools = append(pools, MemoryPool{Size: total, From: meminfo, Used: func() int64 { return total - read("MemAvailable:") }})
	}
	return pools
}

// cgroupUsage returns the memory of a cgroup that the kernel cannot reclaim. It excludes the page
// cache, which fills any limit once the database has been read.
func cgroupUsage(dir string, v1 bool) int64 {
	stat := memoryStat(dir)
	if v1 { // memory.usage_in_bytes includes kernel caches, whose size v1 does not report.
		return stat["total_rss"] + stat["total_shmem"] + stat["total_unevictable"]
	}
	reclaimable := stat["active_file"] + stat["inactive_file"] + stat["slab_reclaimable"]
	return max(numberIn(filepath.Join(dir, "memory.current"))-reclaimable, 0)
}

// MeasureHeadroom returns the headroom of the pool with the least spare memory. pools must not be
// empty.
func MeasureHeadroom(pools []MemoryPool) Headroom {
	all := make([]Headroom, len(pools))
	for i, pool := range pools {
		all[i] = Headroom{pool, max(pool.Size-pool.Used(), 0)}
	}
	return slices.MinFunc(all, func(a, b Headroom) int { return cmp.Compare(a.Spare(), b.Spare()) })
}
