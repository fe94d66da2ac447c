package ship

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// hashingNode writes to a member and records the hash of its keys at each revision.
type hashingNode struct {
	*node
	hashes map[int64]backup.KeysHash
}

func (w *hashingNode) write(times int) {
	w.T.Helper()
	for range times {
		w.Put(fmt.Sprintf("key-%d", len(w.hashes)%7), fmt.Sprint(len(w.hashes)))
		w.Persist() // The hash covers only flushed data.
		keys := w.View().Keys
		w.hashes[keys.Revision()] = backuptest.HashOf(w.T, keys)
	}
}

// hashAt restores a point in time, and returns the hash of its keys.
func hashAt(t *testing.T, dir string, goal backup.PointInTime) (backup.KeysHash, error) {
	t.Helper()
	_, view, err := backuptest.TryRebuild(t, backuptest.History(t, dir), goal)
	if err != nil {
		return backup.KeysHash{}, err
	}
	return backuptest.HashOf(t, view.Keys), nil
}

// TestRandomDamageNeverCausesSilentDataLoss damages a backup's objects in random ways. A restore of any revision
// must either produce the cluster's data or report the damage.
func TestRandomDamageNeverCausesSilentDataLoss(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(testkit.Seed(t), 1))
		whole := t.TempDir()
		w := &hashingNode{newDataDir(t).start(t), map[int64]backup.KeysHash{}}
		o := fastOptions()
		o.SegmentBytes, o.SnapshotBytes = 400, 2000
		stop := w.send(whole, o)
		first := w.View().Keys.Revision()
		for range 5 {
			w.write(20)
			w.AwaitSent(whole)
		}
		stop()
		last := w.View().Keys.Revision()
		rejected, right := 0, 0
		for range 60 {
			dir := backuptest.CopyDir(t, whole)
			var done []string
			for range 1 + random.IntN(2) {
				done = append(done, damage(t, random, dir))
			}
			revision := first + 1 + random.Int64N(last-first)
			got, err := hashAt(t, dir, backup.PointInTime{Revision: revision})
			var damage *backup.DamagedError
			var gap *backup.GapError
			switch {
			case err == nil && got == w.hashes[revision]:
				right++
			case errors.As(err, &damage), errors.As(err, &gap), errors.Is(err, restore.ErrNoPointInTime), errors.Is(err, backup.ErrNoBackup):
				rejected++
			default:
				t.Errorf("revision %d after %q: %+v, %v; the member had %+v", revision, done, got, err, w.hashes[revision])
			}
		}
		t.Logf("%d rejected, %d right", rejected, right)
		if rejected == 0 || right == 0 {
			t.Error("all ended alike, which shows nothing")
		}
	})
}

// damage corrupts or removes a random object, and returns a description of what it did.
func damage(t *testing.T, random *rand.Rand, dir string) string {
	t.Helper()
	parts := testkit.Value(filepath.Glob(filepath.Join(dir, "0*", "*-*")))(t)
	one, other := parts[random.IntN(len(parts))], parts[random.IntN(len(parts))]
	content := testkit.Value(os.ReadFile(one))(t)
	name := filepath.Base(one)
	switch random.IntN(5) {
	case 0:
		testkit.Must(t, os.Remove(one))
		return "lost " + name
	case 1:
		testkit.Must(t, os.WriteFile(one, content[:random.IntN(len(content))], 0o600))
		return "cut " + name
	case 2:
		content[random.IntN(len(content))] ^= 1 << random.IntN(8)
		testkit.Must(t, os.WriteFile(one, content, 0o600))
		return "flipped a bit of " + name
	case 3:
		testkit.Must(t, os.WriteFile(other, content, 0o600))
		return "copied " + name + " over " + filepath.Base(other)
	}
	second := testkit.Value(os.ReadFile(other))(t)
	testkit.Must(t, errors.Join(os.WriteFile(one, second, 0o600), os.WriteFile(other, content, 0o600)))
	return "exchanged " + name + " and " + filepath.Base(other)
}

// failureMode specifies how a sender's request fails.
type failureMode string

const (
	failRejected     failureMode = "it is rejected"
	failLostResponse failureMode = "it is done, and the response lost"
	failPartial      failureMode = "half of it arrives"
	failCrash        failureMode = "the sender ends, and nothing after it arrives"
)

var errInjected = errors.New("by the test")

// faultyTarget is a target at which one request fails.
type faultyTarget struct {
	target.Target
	what failureMode

	mu   sync.Mutex
	left int // requests until the one that fails
	met  bool
}

// next returns how the next request fails, or "" if it succeeds.
func (f *faultyTarget) next() failureMode {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.left--
	if f.left == 0 {
		f.met = true
	}
	if f.left == 0 || f.left < 0 && f.what == failCrash {
		return f.what
	}
	return ""
}

func (f *faultyTarget) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	if f.next() != "" {
		return errInjected
	}
	return f.Target.Walk(ctx, folder, after, visit)
}

func (f *faultyTarget) List(ctx context.Context, folder string) ([]target.Object, error) {
	if f.next() != "" {
		return nil, errInjected
	}
	return f.Target.List(ctx, folder)
}

func (f *faultyTarget) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	if f.next() != "" {
		return nil, errInjected
	}
	return f.Target.Open(ctx, name)
}

func (f *faultyTarget) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	switch f.next() {
	case "":
		return f.Target.Create(ctx, name, content, size)
	case failLostResponse:
		if err := f.Target.Create(ctx, name, content, size); err != nil {
			return err
		}
	case failPartial:
		all, err := io.ReadAll(content)
		if err != nil {
			return err
		}
		some := io.MultiReader(bytes.NewReader(all[:len(all)/2]), iotest.ErrReader(errInjected))
		return f.Target.Create(ctx, name, some, size)
	}
	return errInjected
}

// TestFailureOfAnyRequestLosesNoRevision fails each of a sender's requests in turn, in each failure mode.
// The next sender resumes, and in the end the backup must contain every revision.
func TestFailureOfAnyRequestLosesNoRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := &hashingNode{newDataDir(t).start(t), map[int64]backup.KeysHash{}}
		first := int64(0)
		for _, what := range []failureMode{failRejected, failLostResponse, failPartial, failCrash} {
			for step := 1; step <= 9; step++ {
				c := &faultyTarget{what: what, left: step}
				stop := w.backUp(dir, func(at target.Target) target.Target { c.Target = at; return c }, fastOptions()).stop
				backuptest.Eventually(t, fmt.Sprintf("%s at step %d", what, step), func() bool {
					w.write(1)
					c.mu.Lock()
					defer c.mu.Unlock()
					return c.met
				})
				stop()
				if first == 0 && backuptest.CountSnapshots(dir) > 0 {
					first = backuptest.History(t, dir).Generations[0].Snapshots[0].Revision
				}
			}
		}
		w.write(1)
		w.sendRest(dir, fastOptions())
		history := backuptest.History(t, dir)
		t.Logf("%d generations, %d revisions", len(history.Generations), len(w.hashes))
		var all []int64
		for revision := range w.hashes {
			if revision > first {
				all = append(all, revision)
			}
		}
		slices.Sort(all)
		for i := 0; i < len(all); i += 1 + len(all)/40 {
			if got, err := hashAt(t, dir, backup.PointInTime{Revision: all[i]}); err != nil || got != w.hashes[all[i]] {
				t.Errorf("revision %d: %+v, %v; the member had %+v", all[i], got, err, w.hashes[all[i]])
			}
		}
	})
}

// Two clusters claim a target at the same time.
func TestOnlyOneOfTwoConcurrentClaimsSucceeds(t *testing.T) {
	for range 20 {
		at := backuptest.DirTarget(t, t.TempDir())
		rejected := make(chan error, 2)
		for _, cluster := range []string{"one", "other"} {
			s := testShipper(at, "")
			s.cluster, s.archive.Cluster = cluster, cluster
			go func() { rejected <- s.confirmClaim(context.Background()) }()
		}
		if first, second := <-rejected, <-rejected; (first == nil) == (second == nil) {
			t.Fatalf("%v and %v, want one rejection", first, second)
		}
	}
}
