package backup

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
	"testing/synctest"

	"kvd/internal/backup/target"
	"kvd/internal/store"
	"kvd/internal/testseed"
)

// witness writes to a member, and notes what it answers about its keys.
type witness struct {
	*node
	answers map[int64]hashed
}

func (w *witness) write(times int) {
	w.t.Helper()
	for range times {
		w.put(fmt.Sprintf("key-%d", len(w.answers)%7), fmt.Sprint(len(w.answers)))
		w.flush() // a hash is taken of what is in the database
		keys := w.View().Keys
		w.answers[keys.Revision()] = hashOf(w.t, keys)
	}
}

// hashAt makes a database of a moment, and returns the hash of its keys.
func hashAt(t *testing.T, dir string, goal PointInTime) (h hashed, err error) {
	t.Helper()
	plan, err := history(t, dir).Plan(context.Background(), goal)
	if err != nil {
		return h, err
	}
	path := filepath.Join(t.TempDir(), "db")
	if _, err := plan.Rebuild(context.Background(), path, nil); err != nil {
		return h, err
	}
	file, err := store.Open(path, store.Options{})
	ok(t, err)
	defer file.Close()
	reader, err := file.Read()
	ok(t, err)
	defer reader.Close()
	return hashOf(t, viewOf(t, file, reader).Keys), nil
}

// TestNoDamageIsASilentGap damages parts of a backup in all ways at random: whoever asks for a
// revision gets what the cluster had, or hears what is wrong.
func TestNoDamageIsASilentGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(testseed.New(t, testseed.Variable), 1))
		whole := t.TempDir()
		w := &witness{newHome(t).start(t), map[int64]hashed{}}
		o := quick()
		o.PartBytes, o.SnapshotBytes = 400, 2000
		stop := w.send(whole, o)
		eventually(t, "there is a snapshot", func() bool { return snapshots(whole) > 0 })
		first := w.View().Keys.Revision()
		for range 5 {
			w.write(20)
			eventually(t, "the backup has all", func() bool {
				newest, _ := history(t, whole).Generations[0].newest()
				return newest.Revision == w.View().Keys.Revision()
			})
		}
		stop()
		last := w.View().Keys.Revision()
		refused, right := 0, 0
		for range 60 {
			dir := t.TempDir()
			ok(t, os.CopyFS(dir, os.DirFS(whole)))
			var done []string
			for range 1 + random.IntN(2) {
				done = append(done, damage(t, random, dir))
			}
			revision := first + 1 + random.Int64N(last-first)
			got, err := hashAt(t, dir, PointInTime{Revision: revision})
			var damage *DamagedError
			var gap *GapError
			switch {
			case err == nil && got == w.answers[revision]:
				right++
			case errors.As(err, &damage), errors.As(err, &gap), errors.Is(err, ErrNoPointInTime), errors.Is(err, ErrNoBackup):
				refused++
			default:
				t.Errorf("revision %d after %q: %+v, %v; the member had %+v", revision, done, got, err, w.answers[revision])
			}
		}
		t.Logf("%d refused, %d right", refused, right)
		if refused == 0 || right == 0 {
			t.Error("all ended alike, which shows nothing")
		}
	})
}

// damage does something to a part, and says what.
func damage(t *testing.T, random *rand.Rand, dir string) string {
	t.Helper()
	parts, err := filepath.Glob(filepath.Join(dir, "0*", "*-*"))
	ok(t, err)
	one, other := parts[random.IntN(len(parts))], parts[random.IntN(len(parts))]
	content, err := os.ReadFile(one)
	ok(t, err)
	name := filepath.Base(one)
	switch random.IntN(5) {
	case 0:
		ok(t, os.Remove(one))
		return "lost " + name
	case 1:
		ok(t, os.WriteFile(one, content[:random.IntN(len(content))], 0o600))
		return "cut " + name
	case 2:
		content[random.IntN(len(content))] ^= 1 << random.IntN(8)
		ok(t, os.WriteFile(one, content, 0o600))
		return "flipped a bit of " + name
	case 3:
		ok(t, os.WriteFile(other, content, 0o600))
		return "copied " + name + " over " + filepath.Base(other)
	}
	second, err := os.ReadFile(other)
	ok(t, err)
	ok(t, errors.Join(os.WriteFile(one, second, 0o600), os.WriteFile(other, content, 0o600)))
	return "exchanged " + name + " and " + filepath.Base(other)
}

// mishap is what happens to a request of a sender.
type mishap string

const (
	refusal mishap = "it is refused"
	silence mishap = "it is done, and the answer lost"
	half    mishap = "half of it arrives"
	death   mishap = "the sender ends, and nothing after it arrives"
)

var errMishap = errors.New("by the test")

// clumsy is a target at which one request meets a mishap.
type clumsy struct {
	target.Target
	what mishap

	mu   sync.Mutex
	left int // requests before it
	met  bool
}

// next returns what happens to a request; "" is nothing.
func (c *clumsy) next() mishap {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.left--
	if c.left == 0 {
		c.met = true
	}
	if c.left == 0 || c.left < 0 && c.what == death {
		return c.what
	}
	return ""
}

func (c *clumsy) List(ctx context.Context, folder string) ([]target.Object, error) {
	if c.next() != "" {
		return nil, errMishap
	}
	return c.Target.List(ctx, folder)
}

func (c *clumsy) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	if c.next() != "" {
		return nil, errMishap
	}
	return c.Target.Open(ctx, name)
}

func (c *clumsy) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	switch c.next() {
	case "":
		return c.Target.Create(ctx, name, content, size)
	case silence:
		if err := c.Target.Create(ctx, name, content, size); err != nil {
			return err
		}
	case half:
		all, err := io.ReadAll(content)
		if err != nil {
			return err
		}
		some := io.MultiReader(bytes.NewReader(all[:len(all)/2]), broken{})
		return c.Target.Create(ctx, name, some, size)
	}
	return errMishap
}

type broken struct{}

func (broken) Read([]byte) (int, error) { return 0, errMishap }

// TestNoStepOfASenderLosesAnything lets each request of a sender fail in turn, in each way. The
// next sender goes on, and at the end every revision is in the backup.
func TestNoStepOfASenderLosesAnything(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := &witness{newHome(t).start(t), map[int64]hashed{}}
		first := int64(0)
		for _, what := range []mishap{refusal, silence, half, death} {
			for step := 1; step <= 9; step++ {
				at, err := target.Parse("file://" + dir)
				ok(t, err)
				c := &clumsy{Target: at, what: what, left: step}
				_, stop := w.sendTo(dir, c, quick())
				eventually(t, fmt.Sprintf("%s at step %d", what, step), func() bool {
					w.write(1)
					c.mu.Lock()
					defer c.mu.Unlock()
					return c.met
				})
				stop()
				if first == 0 && snapshots(dir) > 0 {
					first = history(t, dir).Generations[0].Snapshots[0].Revision
				}
			}
		}
		w.write(1)
		stop := w.send(dir, quick())
		eventually(t, "the backup has all", func() bool {
			newest, _ := history(t, dir).Generations[0].newest()
			return newest.Revision == w.View().Keys.Revision()
		})
		stop()
		there := history(t, dir)
		t.Logf("%d generations, %d revisions", len(there.Generations), len(w.answers))
		var all []int64
		for revision := range w.answers {
			if revision > first {
				all = append(all, revision)
			}
		}
		slices.Sort(all)
		for i := 0; i < len(all); i += 1 + len(all)/40 {
			if got, err := hashAt(t, dir, PointInTime{Revision: all[i]}); err != nil || got != w.answers[all[i]] {
				t.Errorf("revision %d: %+v, %v; the member had %+v", all[i], got, err, w.answers[all[i]])
			}
		}
	})
}

// TestOfTwoClustersThatBeginAtOnceOneIsRefused lets two clusters claim a target at the same moment.
func TestOfTwoClustersThatBeginAtOnceOneIsRefused(t *testing.T) {
	for range 20 {
		at, err := target.Parse("file://" + t.TempDir())
		ok(t, err)
		refused := make(chan error, 2)
		for _, cluster := range []string{"one", "other"} {
			s := newSession(t, at, "").stream
			s.at.cluster = cluster
			go func() { refused <- s.claim(context.Background()) }()
		}
		if first, second := <-refused, <-refused; (first == nil) == (second == nil) {
			t.Fatalf("%v and %v, want one refusal", first, second)
		}
	}
}
