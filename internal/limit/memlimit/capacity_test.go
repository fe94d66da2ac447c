package memlimit

import (
	"math"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/base/prose"
)

const (
	gib         = 1 << 30
	fourGiBHost = "MemTotal:        4194304 kB\nMemFree:          100000 kB\nSwapTotal:             0 kB"
)

func TestCapacityIsTheHostsMemoryUnlessALimitIsLower(t *testing.T) {
	const info, group = "proc/meminfo", "sys/fs/cgroup/"
	for name, c := range map[string]struct {
		files        map[string]string
		ofRuntime    int64
		bytes, quota int64
		from         string
	}{
		"nothing is known":    {nil, math.MaxInt64, 0, 0, "meminfo"},
		"the host alone":      {map[string]string{info: fourGiBHost}, math.MaxInt64, 4 * gib, 4 * gib / 3 * 2, "meminfo"},
		"with swap":           {map[string]string{info: "MemTotal: 1048576 kB\nSwapTotal: 1048576 kB"}, math.MaxInt64, 2 * gib, gib / 3 * 2, "meminfo"},
		"a limit":             {map[string]string{info: fourGiBHost, group + "memory.max": "536870912"}, math.MaxInt64, 512 * mib, 192 * mib, "memory.max"},
		"one beyond the host": {map[string]string{info: fourGiBHost, group + "memory.max": "68719476736"}, math.MaxInt64, 4 * gib, 4 * gib / 3 * 2, "meminfo"},
		"one that throttles":  {map[string]string{info: fourGiBHost, group + "memory.high": "536870912"}, math.MaxInt64, 4 * gib, 192 * mib, "meminfo"},
		"a limit above one that throttles": {
			map[string]string{info: fourGiBHost, group + "memory.high": "536870912", group + "memory.max": "1073741824"},
			math.MaxInt64, gib, 192 * mib, "memory.max",
		},
		"a limit without swap": {
			map[string]string{info: "MemTotal: 4194304 kB\nSwapTotal: 1048576 kB", group + "memory.max": "536870912", group + "memory.swap.max": "0"},
			math.MaxInt64, 512 * mib, 192 * mib, "memory.max",
		},
		"GOMEMLIMIT": {map[string]string{info: fourGiBHost}, 100 * mib, 4 * gib, 50 * mib, "meminfo"},
	} {
		root := system(t, c.files)
		l := FindLimit(root, c.ofRuntime)
		got := FindCapacity(root, l)
		if got.bytes != c.bytes || got.IndexQuota(l) != c.quota || filepath.Base(got.from) != c.from {
			t.Errorf("%s: %+v with a quota of %d, want %+v", name, got, got.IndexQuota(l), c)
		}
		if kept := max(got.loadLimit, min(l.Heap, got.bytes/2)); got.bytes > 0 && (got.MaxUsage <= kept || got.MaxUsage >= got.bytes) {
			t.Errorf("%s: a start is given up at %d, though garbage may gather up to %d and there are %d", name, got.MaxUsage, kept, got.bytes)
		}
	}
}

func TestGuardFailsALoadThatExceedsTheCapacity(t *testing.T) {
	c := FindCapacity(system(t, map[string]string{"proc/meminfo": fourGiBHost}), Limit{})
	synctest.Test(t, func(t *testing.T) {
		var taken atomic.Int64
		failures := make(chan error, 2)
		stop := c.Guard(taken.Load, func(err error) { failures <- err })
		taken.Store(c.MaxUsage)
		if time.Sleep(time.Second); len(failures) > 0 {
			t.Fatalf("while it fits: %v", <-failures)
		}
		taken.Store(c.MaxUsage + 1)
		time.Sleep(time.Second)
		if stop(); len(failures) != 1 {
			t.Fatalf("%d failures", len(failures))
		}
		if err := <-failures; !strings.Contains(err.Error(), prose.Bytes(c.MaxUsage)+" of "+prose.Bytes(4*gib)+" ("+c.from+")") {
			t.Errorf("it says: %v", err)
		}
	})
}
