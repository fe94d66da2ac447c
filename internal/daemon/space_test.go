package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/storage/datadir"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
)

func TestTheFreeSpaceCheckNamesTheDirectory(t *testing.T) {
	dir := t.TempDir()
	if err := checkFreeSpace(dir, 1, 1); err != nil {
		t.Errorf("for two bytes: %v", err)
	}
	if err := checkFreeSpace(dir, math.MaxInt64/2, 1); !errors.Is(err, errNoSpace) || !strings.Contains(err.Error(), dir) {
		t.Errorf("for all bytes there are: %v", err)
	}
}

func TestNearlyFullDatabaseIsReportedInLogsMetricsAndStatus(t *testing.T) {
	m, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir(), "--quota-backend-bytes=4000000")...), Notifier: notifier})
	d.ready(t)
	c := d.dial(t)
	level := func() string {
		_, _, text := httpGet(t, "http://"+d.client(t)+"/metrics")
		for line := range strings.Lines(text) {
			if rest, ok := strings.CutPrefix(line, "kvd_quota_level "); ok {
				return strings.TrimSpace(rest)
			}
		}
		return "none"
	}
	if got := level(); got != "0" {
		t.Errorf("the level of an empty database is %s", got)
	}
	value := strings.Repeat("x", 100<<10)
	for range 34 { // 3.4 of 4 MB
		testkit.Must(t, put(t, c, "k", value))
	}
	low := d.log.wait(t, "the database is nearly full: compact or delete keys, or raise quota-backend-bytes", 0)
	if field(low, "message_id") != systemd.MessageSpaceLow || field(low, "quota") != "4000000" {
		t.Errorf("it is %v", low)
	}
	m.expect(t, "STATUS=", "nearly full")
	if got := level(); got != "1" {
		t.Errorf("the level is %s", got)
	}
	now := testkit.Value(c.Get(t.Context(), "k"))(t)
	testkit.Value(c.Compact(t.Context(), now.Header.Revision, clientv3.WithCompactPhysical()))(t)
	plenty := d.log.wait(t, "the database is no longer near its quota", 0)
	if field(plenty, "message_id") != systemd.MessageSpaceEnough {
		t.Errorf("it is %v", plenty)
	}
	if got := level(); got != "0" {
		t.Errorf("after space was freed, the level is %s", got)
	}
	testkit.Must(t, d.stop(t))
}

func TestTheStatusNamesAFullIndex(t *testing.T) {
	m, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir(), "--quota-index-bytes=1MiB")...), Notifier: notifier})
	d.ready(t)
	c := d.dial(t)
	for i := 0; put(t, c, fmt.Sprint(i, strings.Repeat("k", 20<<10)), "") == nil; i++ {
		if i > 1000 {
			t.Fatal("the index quota does not stop the writes")
		}
	}
	m.expect(t, "STATUS=", "(the index's memory quota)")
	testkit.Must(t, d.stop(t))
}

func TestLowDiskSpaceAndInodesAreSymptoms(t *testing.T) {
	plenty := datadir.Space{FreeBytes: 1 << 30, Inodes: 65536, FreeInodes: 1000}
	for name, c := range map[string]struct {
		data, wal datadir.Space
		want      string
	}{
		"plenty":                  {plenty, plenty, "[]"},
		"no inode counts":         {datadir.Space{FreeBytes: 1 << 30}, plenty, "[]"},
		"unlimited inodes":        {datadir.Space{FreeBytes: 1 << 30, Inodes: 5000, FreeInodes: math.MaxUint64}, plenty, "[]"},
		"a small file system":     {datadir.Space{FreeBytes: 1 << 30, Inodes: 500, FreeInodes: 450}, plenty, "[]"},
		"both on one full disk":   {datadir.Space{}, datadir.Space{}, "[disk-space-low: low disk space: the file system of data has 0 B free]"},
		"a full disk for the WAL": {plenty, datadir.Space{}, "[disk-space-low: low disk space: the file system of wal has 0 B free]"},
		"few inodes": {
			plenty,
			datadir.Space{FreeBytes: 1 << 30, Inodes: 65536, FreeInodes: 999},
			"[inodes-low: low on inodes: the file system of wal has 999 free]",
		},
	} {
		d := diskMonitor{dirs: []string{"unknown", "data", "wal"}, logger: slog.New(slog.DiscardHandler)}
		d.spaceOf = func(dir string) (datadir.Space, error) {
			if dir == "unknown" {
				return datadir.Space{}, errors.New("the file system does not report its size")
			}
			return map[string]datadir.Space{"data": c.data, "wal": c.wal}[dir], nil
		}
		if got := fmt.Sprint(d.check(nil)); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestADiskThatStaysNearlyFullIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, checks := &testkit.Log{}, 0
		d := diskMonitor{dirs: []string{"data"}, logger: log.Logger()}
		d.spaceOf = func(string) (datadir.Space, error) {
			checks++
			return datadir.Space{FreeBytes: lowDiskBytes - 1 + int64(checks%2)*walReserve}, nil // a WAL segment comes and goes
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		testkit.Must(t, d.run(ctx))
		if n := log.Count("the disk is nearly full"); n != 1 {
			t.Errorf("it was logged %d times", n)
		}
	})
}
