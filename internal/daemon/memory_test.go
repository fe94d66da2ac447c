package daemon

import (
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/backup/target"
	"kvd/internal/config"
	"kvd/internal/limit/memlimit"
	"kvd/internal/testkit"
)

const mib = 1 << 20

// system writes files below a new temporary root directory.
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

func TestBackupTargetsShareOneBudget(t *testing.T) {
	segmentBytes := func(heap int64, targets int) int {
		s := &settings{config: &config.Config{}, limit: memlimit.Limit{Heap: heap}}
		s.config.Backup.Targets = make([]string, targets)
		return s.backupSegmentBytes()
	}
	if one, three := segmentBytes(384*mib, 1), segmentBytes(384*mib, 3); three != one/3 {
		t.Errorf("segments have %d bytes with one target, and %d with three", one, three)
	}
	if got := segmentBytes(96*mib, 3); got != 384<<10 {
		t.Errorf("under the smallest limit, segments have %d bytes with three targets", got)
	}
	if got := segmentBytes(0, 3); got != 8*mib {
		t.Errorf("without a limit, segments have %d bytes", got)
	}
}

func TestAllBudgetsFitIntoTheLimit(t *testing.T) {
	const smallest = memlimit.MinHeapBytes / 3 * 4 / mib
	for _, limit := range []int64{smallest, 160, 192, 256, 384, 448, 512, 1024, 4096, 5120, 65536} {
		t.Run(fmt.Sprint(limit, " MiB"), func(t *testing.T) {
			root := system(t, map[string]string{"sys/fs/cgroup/memory.max": fmt.Sprint(limit * mib)})
			checkBudgetsFit(t, memlimit.FindLimit(root, math.MaxInt64))
		})
	}
}

func checkBudgetsFit(t *testing.T, l memlimit.Limit) {
	p := &settings{config: testkit.Value(config.Load(flags(t.TempDir()), nil, os.ReadFile))(t), limit: l}
	requests, replica, watch := l.RequestLimits(), p.replicaOptions(), p.watchOptions(nil)
	if int64(replica.QueueBytes) <= requests.Admitted*3/2 {
		t.Error("admitted requests can fill the queue of proposals, and then small ones are refused")
	}
	for _, index := range []int64{0, p.indexQuota() / 4, p.indexQuota() / 2, p.indexQuota()} {
		p.indexBytes.Store(index)
		for _, kept := range []int64{replica.SendingBytes(), replica.SendingBytes() / 2, 0} {
			p.logBytes.Store(kept)
			sum := index + p.valueCache() + p.apiOptions(nil).OpenRequestBytes +
				p.memberResponseLimits().Bytes()*5/4 + requests.Admitted*3/2 + requests.MaxBuffered*5/4 +
				max(int64(replica.CatchupBytes), kept) +
				int64(replica.QueueBytes+replica.PendingBytes+watch.QueueBytes+watch.TotalBytes*3/2) +
				int64(p.machineOptions().Keys.RecentBytes*9/8+p.backupSegmentBytes()*12+max(p.backupSegmentBytes()*2, target.MinPartBytes))
			if sum > l.Bytes-32*mib {
				t.Errorf("with an index of %d MiB and %d MiB of log entries, %d MiB leave too little for the runtime and the program",
					index/mib, kept/mib, sum/mib)
			}
		}
	}
	if p.indexBytes.Store(0); p.availableRangeBytes()() != min(l.Heap/4, 1024*mib) {
		t.Errorf("beside a small index, ranges have %d bytes", p.availableRangeBytes()())
	}
}

func TestLimitBelowTheSmallestThatFitsIsReported(t *testing.T) {
	for heap, want := range map[int64]bool{0: false, memlimit.MinHeapBytes - 1: true, memlimit.MinHeapBytes: false} {
		var log testkit.Log
		s := &settings{config: configured(t), limit: memlimit.Limit{Bytes: heap / 3 * 4, Heap: heap}}
		s.logLimit(slog.New(slog.NewTextHandler(&log, nil)))
		if got := strings.Contains(log.String(), "raise it to 128 MiB"); got != want {
			t.Errorf("with a heap of %d bytes, the log is: %s", heap, &log)
		}
	}
}

func TestWithoutAMemoryLimitOnlyTheIndexHasAQuota(t *testing.T) {
	root := system(t, map[string]string{"proc/meminfo": "MemTotal: 805306368 kB"})
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir())...), Root: root})
	d.ready(t)
	testkit.Eventually(t, "the quota is in the metrics", func() bool {
		_, _, text := httpGet(t, "http://"+d.client(t)+"/metrics")
		return strings.Contains(text, "\nkvd_index_quota_bytes 5.49755813888e+11\n")
	})
	if s := (&settings{config: configured(t), capacity: memlimit.FindCapacity(root, memlimit.Limit{})}); s.maxWatchers() != 0 || s.maxLeases() != 0 {
		t.Errorf("%d watchers, %d leases at most", s.maxWatchers(), s.maxLeases())
	}
}
