package daemon

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"
)

// The member's reserve is this fraction of a memory pool, up to maxReserve. A child process may not use it.
const (
	reserveFraction = 6
	maxReserve      = 256 << 20
)

// memoryPool is memory that the member and its child process share: a cgroup's or the host's.
type memoryPool struct {
	size int64
	from string       // what sets the size
	used func() int64 // by all processes, without what the kernel can reclaim
}

// headroom is how much of a pool is free at one moment.
type headroom struct {
	memoryPool
	free int64
}

// reserve returns how much of the pool is kept free for the member to grow into.
func (p memoryPool) reserve() int64 { return min(p.size/reserveFraction, maxReserve) }

// spare returns how much a child process may use. It is negative if the reserve is in use.
func (h headroom) spare() int64 { return h.free - h.reserve() }

// findMemoryPools returns every pool that can run out, as seen below root. A parent cgroup with a higher
// limit counts too, because other processes may have filled it.
func findMemoryPools(root string, l limit) (pools []memoryPool) {
	limits := cgroupLimits(root)
	for _, group := range limits {
		used := func() int64 { return cgroupUsage(filepath.Dir(group.file), group.v1) }
		pools = append(pools, memoryPool{size: group.bytes, from: group.file, used: used})
	}
	// The real root cgroup has no memory.current, so a mount that has one hides its ancestors. There GOMEMLIMIT
	// stands for a limit that cannot be read, of which the heap is assumed to have its usual share.
	if top := filepath.Join(root, "sys/fs/cgroup"); l.given && len(limits) == 0 && numberIn(filepath.Join(top, "memory.current")) > 0 {
		size := l.heap + min(l.heap/(outsideHeap-1), mostOutside)
		pools = append(pools, memoryPool{size: size, from: "GOMEMLIMIT", used: func() int64 { return cgroupUsage(top, false) }})
	}
	meminfo := filepath.Join(root, "proc/meminfo")
	read := func(label string) int64 {
		text, _ := os.ReadFile(meminfo) // a sandbox may hide it
		return bytesAfter(text, label)
	}
	if total := read("MemTotal:"); total > 0 {
		pools = append(pools, memoryPool{size: total, from: meminfo, used: func() int64 { return total - read("MemAvailable:") }})
	}
	return pools
}

// cgroupUsage returns the memory of a cgroup that the kernel cannot reclaim. The page cache does not count:
// it fills any limit once the database has been read.
func cgroupUsage(dir string, v1 bool) int64 {
	stat := memoryStat(dir)
	if v1 { // memory.usage_in_bytes includes the kernel's caches, and nothing says how large they are
		return stat["total_rss"] + stat["total_shmem"] + stat["total_unevictable"]
	}
	return max(numberIn(filepath.Join(dir, "memory.current"))-stat["active_file"]-stat["inactive_file"]-stat["slab_reclaimable"], 0)
}

// measureHeadroom returns the headroom of the pool that has the least to spare. There must be a pool.
func measureHeadroom(pools []memoryPool) headroom {
	all := make([]headroom, len(pools))
	for i, pool := range pools {
		all[i] = headroom{pool, max(pool.size-pool.used(), 0)}
	}
	return slices.MinFunc(all, func(a, b headroom) int { return cmp.Compare(a.spare(), b.spare()) })
}
