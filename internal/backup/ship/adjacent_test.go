package ship

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// writeBoth makes each of two members write 20 times during d. The first member does not write if
// value is empty.
func writeBoth(d time.Duration, one *backedUpNode, value string, other *backedUpNode) {
	var writing sync.WaitGroup
	for w, value := range map[*backedUpNode]string{one: value, other: "copy"} {
		writing.Go(func() {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(d / 20) {
				if value != "" {
					w.Put("key", value)
				}
			}
		})
	}
	writing.Wait()
	synctest.Wait()
}

func TestClusterAndItsCopyBothReportASecondWriter(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		ahead     time.Duration // how long the original cluster writes before the copy starts
		value     string        // what the original cluster writes afterwards
		snapshots int           // maximum for both clusters together
	}{
		"the copy is behind, and begins a generation":    {20 * time.Second, "real", 2},
		"the copy is behind a cluster that is idle":      {20 * time.Second, "", 2},
		"the copy goes on with the same generation":      {0, "real", 3},
		"the copy goes on where an idle cluster will be": {0, "", 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir, h := t.TempDir(), newRealisticDataDir(t)
				n := h.start(t)
				first := n.backUp(dir, nil, Options{})
				first.write("real", 10*time.Second)
				advance(10 * time.Second)
				n.Persist()
				image := h.image(t)
				first.write("real", test.ahead)
				advance(10 * time.Second)
				second := image.start(t).backUp(dir, nil, Options{})
				advance(2 * time.Second)

				writeBoth(2*time.Minute, first, test.value, second)
				if first.activeFaults() != string(secondWriter) || second.activeFaults() != string(secondWriter) {
					t.Errorf("after two minutes the real one has the fault %q, and the copy %q", first.activeFaults(), second.activeFaults())
				}
				writeBoth(8*time.Minute, first, test.value, second)
				if sent := first.logs.Count("uploaded a backup snapshot") + second.logs.Count("uploaded a backup snapshot"); sent > test.snapshots {
					t.Errorf("they fight: %d snapshots", sent)
				}
				for _, w := range []*backedUpNode{first, second} {
					if w.activeFaults() != string(secondWriter) || w.logs.Count("level=ERROR") != 1 {
						t.Errorf("fault %q, told %d times", w.activeFaults(), w.logs.Count("level=ERROR"))
					}
				}
				var overlap *backup.OverlapError
				if _, err := restore.NewPlan(t.Context(), backuptest.History(t, dir), backup.PointInTime{}); !errors.As(err, &overlap) {
					t.Fatalf("a restore does not ask: %v", err)
				}

				second.stop()
				first.write("real again", 10*time.Second)
				advance(7 * time.Minute)
				history := backuptest.History(t, dir)
				newest, _ := history.Generations[0].Newest()
				if got := restored(t, history, backup.PointInTime{Generation: newest.Generation, Index: newest.Last}); first.activeFaults() != "" || !strings.HasPrefix(got, "real again") {
					t.Errorf("without the copy: fault %q, and the newest generation has %q", first.activeFaults(), got)
				}
			})
		})
	}
}

func TestInactiveGenerationIsNotASecondWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, h := t.TempDir(), newRealisticDataDir(t)
		h.start(t).Stop()
		image := h.image(t)
		w := h.start(t).backUp(dir, nil, Options{})
		w.write("lost", 30*time.Second)
		w.stop()
		w = image.start(t).backUp(dir, nil, Options{})
		w.write("rolled back", 40*time.Second) // until its revision has caught up
		advance(6 * time.Minute)
		if w.checkCurrent(t); w.logs.Count("level=ERROR") != 0 || w.logs.Count("uploaded a backup snapshot") != 1 {
			t.Error("want one snapshot, and no error")
		}
	})
}

// The previous leader's segment may arrive after the next leader has listed the target.
func TestLateSegmentOfThePreviousLeaderIsNotASecondWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
		last := n.backUp(dir, nil, Options{})
		last.write("value", 20*time.Second)
		next := n.backUp(dir, nil, Options{})
		last.write("value", 8*time.Second)
		last.stop()
		next.write("value", 2*time.Minute)
		if next.logs.Count("level=INFO") != next.logs.Count("level=") || len(backuptest.History(t, dir).Generations) != 1 {
			t.Error("want one generation, and nothing to worry about")
		}
	})
}

// precededTarget makes every segment exist already, as if another leader had just uploaded it with a
// header of another length.
type precededTarget struct {
	target.Target
	t *testing.T
}

func (p precededTarget) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	if !strings.Contains(name, "/"+string(backup.KindSegment)+"-") {
		return p.Target.Create(ctx, name, content, size)
	}
	// An object is a format line, a JSON header, the header's digest, the content and a digest of all that.
	object := testkit.Value(io.ReadAll(content))(p.t)
	parts := bytes.SplitAfterN(object[:len(object)-sha256.Size], []byte("\n"), 4)
	other := slices.Concat(parts[0], []byte(" "), parts[1])
	other = append(fmt.Appendf(other, "%x\n", sha256.Sum256(other)), parts[3]...)
	digest := sha256.Sum256(other)
	other = append(other, digest[:]...)
	return cmp.Or(p.Target.Create(ctx, name, bytes.NewReader(other), int64(len(other))), target.ErrExists)
}

func TestSegmentUploadedByThePreviousLeaderIsNotALoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), func(at target.Target) target.Target { return precededTarget{at, t} }, Options{})
		w.write("value", 2*time.Minute)
		advance(10 * time.Second)
		if w.logs.Count("level=INFO") != w.logs.Count("level=") {
			t.Error("want no warning and no error")
		}
		w.checkCurrent(t)
	})
}

func TestRecorderDistinguishesAnotherProcessFromItsOwn(t *testing.T) {
	for run, want := range map[string]int{"one": 0, "other": 2} {
		synctest.Test(t, func(t *testing.T) {
			dir, log := t.TempDir(), &testkit.Log{}
			older := newTestRecorder(t, dir, "one", log)
			record(t, 20*time.Second, older)
			if record(t, 3*time.Minute, older, newTestRecorder(t, dir, run, log)) || log.Count("SECOND WRITER") != want {
				t.Errorf("want %d errors, and no other snapshot:\n%s", want, log)
			}
		})
	}
}
