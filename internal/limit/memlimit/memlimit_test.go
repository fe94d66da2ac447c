package memlimit

import (
	"bytes"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

const mib = 1 << 20

// system writes files under a temporary root directory.
func system(t *testing.T, files map[string]string) (root string) {
	t.Helper()
	root = t.TempDir()
	for name, text := range files {
		path := filepath.Join(root, name)
		testkit.Must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		testkit.Must(t, os.WriteFile(path, []byte(text+"\n"), 0o644))
	}
	return root
}

func TestLowestCgroupLimitApplies(t *testing.T) {
	for name, c := range map[string]struct {
		files map[string]string
		bytes int64
		from  string
	}{
		"none": {files: map[string]string{"proc/self/cgroup": "0::/", "sys/fs/cgroup/memory.stat": "anon 1"}},
		"a unit of systemd": {
			files: map[string]string{
				"proc/self/cgroup": "0::/system.slice/kvd.service", "sys/fs/cgroup/system.slice/memory.max": "max",
				"sys/fs/cgroup/system.slice/kvd.service/memory.max": "157286400", "sys/fs/cgroup/system.slice/kvd.service/memory.high": "max",
			},
			bytes: 150 * mib, from: "system.slice/kvd.service/memory.max",
		},
		"a slice above it": {
			files: map[string]string{
				"proc/self/cgroup": "0::/a.slice/kvd.service", "sys/fs/cgroup/a.slice/memory.max": "104857600",
				"sys/fs/cgroup/a.slice/kvd.service/memory.max": "157286400",
			},
			bytes: 100 * mib, from: "a.slice/memory.max",
		},
		"throttled before": {
			files: map[string]string{
				"proc/self/cgroup": "0::/kvd.service", "sys/fs/cgroup/kvd.service/memory.max": "157286400",
				"sys/fs/cgroup/kvd.service/memory.high": "104857600",
			},
			bytes: 100 * mib, from: "kvd.service/memory.high",
		},
		"a container with groups of its own": {
			files: map[string]string{"proc/self/cgroup": "0::/", "sys/fs/cgroup/memory.max": "157286400"},
			bytes: 150 * mib, from: "sys/fs/cgroup/memory.max",
		},
		"version 1": {
			files: map[string]string{
				"proc/self/cgroup": "5:cpu,cpuacct:/x\n4:memory:/x/y\n0::/", "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
				"sys/fs/cgroup/memory/x/y/memory.limit_in_bytes": "157286400", "sys/fs/cgroup/cpu,cpuacct/x/memory.limit_in_bytes": "1",
			},
			bytes: 150 * mib, from: "memory/x/y/memory.limit_in_bytes",
		},
		"a container of version 1, named as the host names it": {
			files: map[string]string{"proc/self/cgroup": "4:memory:/docker/0123", "sys/fs/cgroup/memory/memory.limit_in_bytes": "157286400"},
			bytes: 150 * mib, from: "cgroup/memory/memory.limit_in_bytes",
		},
		"cgroup v1, limit on a parent that is not mounted": {
			files: map[string]string{
				"proc/self/cgroup": "4:memory:/ecs/task/0123", "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
				"sys/fs/cgroup/memory/memory.stat": "rss 1\nhierarchical_memory_limit 157286400\nhierarchical_memsw_limit 1",
			},
			bytes: 150 * mib, from: "cgroup/memory/memory.stat",
		},
		"cgroup v1 without a limit": {
			files: map[string]string{"proc/self/cgroup": "4:memory:/", "sys/fs/cgroup/memory/memory.stat": "hierarchical_memory_limit 9223372036854771712"},
		},
		"cgroup v2, limit three levels up": {
			files: map[string]string{"proc/self/cgroup": "0::/a/b/c/d", "sys/fs/cgroup/a/memory.max": "157286400", "sys/fs/cgroup/a/b/c/d/memory.max": "max"},
			bytes: 150 * mib, from: "cgroup/a/memory.max",
		},
		"no /proc": {files: map[string]string{"sys/fs/cgroup/memory.max": "157286400"}, bytes: 150 * mib, from: "cgroup/memory.max"},
	} {
		t.Run(name, func(t *testing.T) {
			l := FindLimit(system(t, c.files), math.MaxInt64)
			if l.Bytes != c.bytes || !strings.HasSuffix(l.From, c.from) {
				t.Errorf("%d by %q, want %d by %q", l.Bytes, l.From, c.bytes, c.from)
			}
			if want := c.bytes / 4 * 3; l.Heap != want || l.Explicit {
				t.Errorf("the heap may have %d, want %d", l.Heap, want)
			}
		})
	}
}

func TestOperatorsMemoryLimitWins(t *testing.T) {
	root := system(t, map[string]string{"sys/fs/cgroup/memory.max": "157286400"})
	if l := FindLimit(root, 100*mib); !l.Explicit || l.Heap != 100*mib || l.From != "GOMEMLIMIT" {
		t.Errorf("with GOMEMLIMIT=100MiB: %+v", l)
	}
	if l := FindLimit(root, 1000*mib); !l.Explicit || l.Heap >= 150*mib {
		t.Errorf("queues are made for more than the group may have: %+v", l)
	}
}

func TestBudgetsFollowTheLimit(t *testing.T) {
	none, small := Limit{}, Limit{Bytes: 160 * mib, Heap: 120 * mib}
	for _, c := range []struct {
		l     Limit
		given bool
		want  int64
	}{{none, false, 64 * mib}, {small, false, 15 * mib}, {small, true, 64 * mib}} {
		if got := c.l.OptionBudget(c.given, 64*mib, 8); got != c.want {
			t.Errorf("%+v, given %v: %d, want %d", c.l, c.given, got, c.want)
		}
	}
	if got := small.OptionBudget(false, 0, 8); got != 0 {
		t.Errorf("nothing became %d", got)
	}
}

func TestBuffersShrinkOnlyUnderSmallLimits(t *testing.T) {
	for heap, want := range map[int64]int64{0: 0, 1: 1, 48 * mib: 24 * mib, 96 * mib: 48 * mib, 192 * mib: 160 * mib, 384 * mib: 384 * mib} {
		if got := (Limit{Heap: heap}).ForBuffers().Heap; got != want {
			t.Errorf("buffers divide %d of %d bytes, want %d", got, heap, want)
		}
	}
}

func TestTooSmallLimitIsLoggedOnce(t *testing.T) {
	var said bytes.Buffer
	h := &HeapController{logger: slog.New(slog.NewTextHandler(&said, nil)), limit: Limit{Bytes: 160 * mib, Heap: 120 * mib, From: "memory.max"}}
	for _, live := range []uint64{50 * mib, 95 * mib} {
		h.warn(live)
	}
	if said.Len() > 0 {
		t.Fatalf("warned below the threshold: %s", &said)
	}
	for range 3 {
		h.warn(100 * mib)
	}
	if n := strings.Count(said.String(), "too small for the data"); n != 1 {
		t.Errorf("said %d times: %s", n, &said)
	}
	h.warn(50 * mib)
	h.warn(100 * mib)
	if n := strings.Count(said.String(), "too small for the data"); n != 2 {
		t.Errorf("the second time was not said: %s", &said)
	}
}

func TestIdleProcessReleasesMemoryOnce(t *testing.T) {
	h := &HeapController{logger: slog.New(slog.DiscardHandler)}
	s := heapState{live: 20 * mib, held: 100 * mib}
	given := 0
	for second := range 200 {
		if h.idleLongEnough(s, 100<<10) { // heartbeats
			given++
			if second > 60 {
				t.Errorf("only after %d s", second)
			}
		}
	}
	if given != 1 {
		t.Errorf("given back %d times", given)
	}
	for range 200 {
		if h.idleLongEnough(s, 10*mib) {
			t.Fatal("a busy process collects for nothing")
		}
	}
}
