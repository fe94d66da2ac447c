package memlimit

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"strings"
	"testing"

	"kvd/internal/base/prose"
)

func TestTightestPoolDeterminesTheHeadroom(t *testing.T) {
	const host, group = "MemTotal: 4194304 kB\nMemAvailable: 2097152 kB", "sys/fs/cgroup/"
	mb := func(n int64) string { return fmt.Sprint(n * mib) }
	for name, c := range map[string]struct {
		files      map[string]string
		gomemlimit int64
		free       int64
		from       string
	}{
		"the host": {free: 2 * gib, from: "meminfo"},
		"v2, where caches are free": {
			files: map[string]string{
				group + "memory.max": mb(512), group + "memory.current": mb(500),
				group + "memory.stat": "active_file " + mb(100) + "\ninactive_file " + mb(190) + "\nslab_reclaimable " + mb(10),
			},
			free: 312 * mib, from: "memory.max",
		},
		"a higher limit of a parent that others have filled": {
			files: map[string]string{
				"proc/self/cgroup": "0::/pod/kvd", group + "pod/kvd/memory.max": mb(512), group + "pod/kvd/memory.current": mb(100),
				group + "pod/memory.max": mb(1024), group + "pod/memory.current": mb(1000),
			},
			free: 24 * mib, from: "pod/memory.max",
		},
		"v1 with a hidden parent": {
			files: map[string]string{
				"proc/self/cgroup":           "4:memory:/ecs/task/0123",
				group + "memory/memory.stat": "hierarchical_memory_limit " + mb(512) + "\ntotal_cache " + mb(300) + "\ntotal_rss " + mb(100) + "\ntotal_shmem " + mb(12),
			},
			free: 400 * mib, from: "memory.stat",
		},
		"GOMEMLIMIT in a cgroup namespace": {
			files:      map[string]string{group + "memory.max": "max", group + "memory.current": mb(112)},
			gomemlimit: 384 * mib, free: 400 * mib, from: "GOMEMLIMIT",
		},
		"GOMEMLIMIT where no limit can be hidden": {gomemlimit: 384 * mib, free: 2 * gib, from: "meminfo"},
	} {
		files := map[string]string{"proc/meminfo": host}
		maps.Copy(files, c.files)
		root := system(t, files)
		h := MeasureHeadroom(FindMemoryPools(root, FindLimit(root, cmp.Or(c.gomemlimit, math.MaxInt64))))
		if h.Free != c.free || !strings.HasSuffix(h.From, c.from) {
			t.Errorf("%s: %s free by %s, want %s by %s", name, prose.Bytes(h.Free), h.From, prose.Bytes(c.free), c.from)
		}
	}
}
