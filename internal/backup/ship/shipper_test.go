package ship

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// slowTarget simulates a slow or unreliable connection to a target.
type slowTarget struct {
	target.Target
	rate    int64         // bytes per second; 0 means unlimited
	breaks  time.Duration // how long a request runs before it fails; 0 means never
	listing time.Duration // how long listing a generation takes
	down    atomic.Bool
}

func (s *slowTarget) before(at target.Target) target.Target { s.Target = at; return s }

func (s *slowTarget) wait(ctx context.Context, d time.Duration) (err error) {
	if s.down.Load() || s.breaks > 0 && d > s.breaks {
		d, err = s.breaks, target.ErrUnavailable
	}
	select {
	case <-time.After(d):
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *slowTarget) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	takes := time.Duration(0)
	if s.rate > 0 {
		takes = time.Duration(max(size, 0)) * time.Second / time.Duration(s.rate)
	}
	if err := s.wait(ctx, takes); err != nil {
		return err
	}
	return s.Target.Create(ctx, name, content, size)
}

func (s *slowTarget) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	if err := s.wait(ctx, s.listing); err != nil {
		return err
	}
	return s.Target.Walk(ctx, folder, after, visit)
}

func (s *slowTarget) List(ctx context.Context, folder string) ([]target.Object, error) {
	if err := s.wait(ctx, 0); err != nil {
		return nil, err
	}
	return s.Target.List(ctx, folder)
}

// streamRecorder records the last content that was created as a target.Stream.
type streamRecorder struct {
	target.Target
	stream atomic.Pointer[target.Stream]
}

func (r *streamRecorder) before(at target.Target) target.Target { r.Target = at; return r }

func (r *streamRecorder) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	if s, ok := content.(target.Stream); ok {
		r.stream.Store(&s)
	}
	return r.Target.Create(ctx, name, content, size)
}

// A target finds the size of its buffer by the content's type, which any wrapper would hide.
func TestTargetLearnsHowMuchMemoryASnapshotUploadMayUse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const segmentBytes = 100_000
		dir, r := t.TempDir(), &streamRecorder{}
		newRealisticDataDir(t).start(t).backUp(dir, r.before, Options{SegmentBytes: segmentBytes})
		advance(10 * time.Second)
		if plain := testkit.Value(target.Parse("file://" + dir))(t); reflect.TypeOf(r.Target) != reflect.TypeOf(plain) {
			t.Errorf("the target is wrapped in %T, so this test does not see what reaches it", r.Target)
		}
		if s := r.stream.Load(); s == nil || s.BufferBytes != 2*segmentBytes || s.MaxSize <= 0 {
			t.Errorf("the snapshot is uploaded as %+v", s)
		}
	})
}

func TestSenderCatchesUpOverASlowConnection(t *testing.T) {
	for name, breaks := range map[string]time.Duration{"that holds": 0, "that breaks after 20 s": 20 * time.Second} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// 100 kB/s, with both the rate and the data scaled down by ten
				l := &slowTarget{rate: 10_000, breaks: breaks}
				w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), l.before, Options{SegmentBytes: 800_000})
				advance(10 * time.Second)
				for i := range 200 {
					value := make([]byte, 10_000)
					rand.Read(value)
					w.Put(fmt.Sprint("large ", i), string(value))
				}
				w.Put("key", "behind them")
				advance(10 * time.Minute)
				w.checkCurrent(t)
				slow := 0
				for _, p := range backuptest.History(t, w.dir).Generations[0].Segments {
					if p.Size > 500_000 {
						slow++
					}
				}
				if slow > 1 {
					t.Errorf("%d objects have taken 50 s or more", slow)
				}
			})
		})
	}
}

func TestSenderToleratesASlowListing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
		w := n.backUp(dir, nil, Options{})
		w.write("before", 10*time.Second)
		w.stop()
		w = n.backUp(dir, (&slowTarget{listing: 3 * time.Minute}).before, Options{})
		w.write("meanwhile", 2*time.Minute)
		asked, want := time.Now(), w.written
		w.write("meanwhile", 70*time.Second)
		advance(10 * time.Second)
		w.checkCurrent(t)
		checkRestoredAt(t, backuptest.History(t, dir), asked, want)
	})
}

// checkRestoredAt checks that a restore to a given time has the value that backedUpNode.write had
// written by then, within two seconds.
func checkRestoredAt(t *testing.T, h *backup.History, at time.Time, want int) {
	t.Helper()
	_, number, _ := strings.Cut(restored(t, h, backup.PointInTime{Time: at}), " ")
	var got int
	if fmt.Sscan(number, &got); got < want-2 || got > want+1 {
		t.Errorf("at %v there was write %d, and a restore has %d", at, want, got)
	}
}

// A member that cannot reach the target records timestamps as a follower does, so that it has them
// when it starts to send.
func TestTimestampsAreRecordedWhileNothingIsSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n, l := t.TempDir(), newRealisticDataDir(t).start(t), &slowTarget{}
		w := n.backUp(dir, nil, Options{})
		w.write("before", 10*time.Second)
		w.stop()
		l.down.Store(true)
		w = n.backUp(dir, l.before, Options{})
		w.write("meanwhile", 20*time.Second)
		asked, want := time.Now(), w.written
		w.write("meanwhile", 20*time.Second)
		l.down.Store(false)
		advance(2 * time.Minute)
		checkRestoredAt(t, backuptest.History(t, dir), asked, want)
	})
}

func TestUnrecordedTimesAreMarkedUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
		w := n.backUp(dir, nil, Options{})
		w.write("before", 10*time.Second)
		w.stop()
		known, _ := backuptest.History(t, dir).Generations[0].Newest()
		w.write("unnoted", 10*time.Second)
		n.backUp(dir, nil, Options{}).write("after", 20*time.Second)
		history := backuptest.History(t, dir)
		var unknown []backup.Timestamp
		for _, p := range history.Generations[0].Segments {
			h, _, err := history.Archive.Authentic(t.Context(), p)
			testkit.Must(t, err)
			for _, m := range h.Timestamps {
				if !m.Since.IsZero() {
					unknown = append(unknown, m)
				}
			}
		}
		if len(unknown) != 1 || !unknown[0].Since.Equal(known.Time) || unknown[0].Revision < known.Revision+10 {
			t.Errorf("%+v, want one that begins with %v", unknown, known)
		}
	})
}

func TestDownsampledTimestampsAreMarkedUnknown(t *testing.T) {
	var all []backup.Timestamp
	for i := range 20 {
		all = append(all, backup.Timestamp{Time: hour(0).Add(time.Duration(i) * time.Second), Index: uint64(i)})
	}
	if left := downsample(all, 2); !left[0].Since.Equal(all[0].Time) || !left[1].Since.Equal(all[10].Time) {
		t.Errorf("%+v", left)
	}
	if left := downsample(all, 10); !left[1].Since.IsZero() {
		t.Errorf("%+v, though two seconds are as good as noted", left[1])
	}
}

func TestSegmentsRecordTheDigestOfThePreviousEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), nil, Options{MergeInterval: 50 * time.Second})
		w.write("value", 2*time.Minute)
		history := backuptest.History(t, w.dir)
		digests, compared := map[uint64]string{}, 0
		for _, p := range history.Generations[0].Segments {
			h, _, err := history.Archive.Authentic(t.Context(), p)
			testkit.Must(t, err)
			if before, known := digests[p.First-1]; known {
				if compared++; h.Previous != before {
					t.Errorf("%s follows %q, want %q", p, h.Previous, before)
				}
			}
			digests[p.Last] = h.Digest
		}
		if merged := redundantSegments(&history.Generations[0], anyObject); compared < 20 || len(merged) < 16 {
			t.Errorf("%d objects compared, %d merged: too few to show anything", compared, len(merged))
		}
	})
}

// archivedTarget is a target whose identity object is in archival storage, and that denies listing
// unfinished uploads.
type archivedTarget struct{ target.Target }

func (a archivedTarget) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	if name == backup.IdentityName {
		return nil, target.ErrArchived
	}
	return a.Target.Open(ctx, name)
}

func (archivedTarget) RemoveIncomplete(context.Context, time.Time, func(string) bool) error {
	return target.ErrDenied
}

func TestSenderToleratesAnArchivedIdentityAndAMissingPermission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
		w := n.backUp(dir, nil, Options{})
		w.write("before", 10*time.Second)
		w.stop()
		w = n.backUp(dir, func(at target.Target) target.Target { return archivedTarget{at} }, Options{SnapshotInterval: 30 * time.Second, RemovalInterval: 10 * time.Second})
		w.write("after", 40*time.Second)
		advance(10 * time.Second)
		w.checkCurrent(t)
		if w.logs.Count("uploaded a backup snapshot") == 0 || w.logs.Count("level=WARN") != 1 || w.logs.Count("the backup itself is not affected") != 1 {
			t.Error("want a snapshot, and one warning about uploads")
		}

		at := backuptest.DirTarget(t, dir)
		testkit.Must(t, os.Remove(dir+"/"+backup.IdentityName))
		for _, at := range []target.Target{archivedTarget{at}, at} {
			other := testShipper(at, "")
			other.cluster, other.archive.Cluster = "another", "another"
			if err := other.confirmClaim(t.Context()); err == nil || !strings.Contains(err.Error(), "cluster "+backuptest.ClusterID.String()) {
				t.Errorf("%v, want a rejection by the objects", err)
			}
		}
	})
}
