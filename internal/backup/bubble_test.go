package backup

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"kvd/internal/backup/target"
	"kvd/internal/replica"
)

// journal is a log that a test reads while it is written.
type journal struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (j *journal) Write(b []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(b)
}

func (j *journal) String() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.String()
}

func (j *journal) count(text string) int { return strings.Count(j.String(), text) }

// newSlowHome returns a home whose member has the timing of a real one, for a clock that does not wait.
func newSlowHome(t *testing.T) *home {
	h := newHome(t)
	h.segmentBytes, h.writeTime = 1<<20, 0
	h.tune = func(o *replica.Options) {
		o.Heartbeat, o.Election, o.FlushInterval, o.SnapshotCount = time.Second, 10*time.Second, 0, 0
	}
	return h
}

// image returns a copy of a home whose member does not run.
func (h *home) image(t *testing.T) *home {
	image := *h
	image.dir = t.TempDir()
	ok(t, os.CopyFS(image.dir, os.DirFS(h.dir)))
	return &image
}

// watched is a member and its sender with the default intervals, within synctest.Test.
type watched struct {
	*node
	journal
	dir     string
	metrics targetMetrics
	end     func() // ends the sender
	written int
}

// watch backs up the member to a directory, by way of a target unless that is nil.
func (n *node) watch(dir string, by func(target.Target) target.Target, o Options) *watched {
	w := &watched{node: n, dir: dir}
	o.MinLeaseTTL = 1
	s, err := New([]string{"file://" + dir}, o, Dependencies{Replica: n.Replica, Log: n.log, Cluster: cluster, Logger: slog.New(slog.NewTextHandler(&w.journal, nil))})
	ok(n.t, err)
	if w.metrics = s.streams[0].metrics; by != nil {
		s.streams[0].at.Target = by(s.streams[0].at.Target)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { s.Run(ctx) })
	w.end = func() { cancel(); running.Wait() }
	n.t.Cleanup(func() {
		if w.end(); n.t.Failed() {
			n.t.Logf("the journal:\n%s", &w.journal)
		}
	})
	return w
}

// write puts a key once a second, for a while.
func (w *watched) write(value string, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		w.written++
		w.put("key", fmt.Sprint(value, " ", w.written))
	}
	synctest.Wait()
}

// pass lets time pass.
func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func gaugeOf(t testing.TB, g prometheus.Gauge) float64 {
	t.Helper()
	var m dto.Metric
	ok(t, g.Write(&m))
	return m.GetGauge().GetValue()
}

// holds returns the faults that the metrics say are not mended.
func (w *watched) holds() (kinds string) {
	for kind, g := range w.metrics.fault {
		if gaugeOf(w.t, g) == 1 {
			kinds += string(kind)
		}
	}
	return kinds
}

// restored returns the key as a restore has it.
func restored(t *testing.T, h *History, goal PointInTime) string {
	t.Helper()
	_, view := rebuild(t, h, goal)
	return valueOf(t, view, "key")
}

// isCurrent checks that a restore has what the member has.
func (w *watched) isCurrent(t *testing.T) {
	t.Helper()
	if got, want := restored(t, history(t, w.dir), PointInTime{}), valueOf(t, w.View(), "key"); got != want {
		t.Errorf("a restore has %q, the member %q", got, want)
	}
}

// removeAll removes what a pattern matches in a directory.
func removeAll(t *testing.T, dir, pattern string) {
	t.Helper()
	all, err := filepath.Glob(filepath.Join(dir, pattern))
	ok(t, err)
	for _, one := range all {
		ok(t, os.RemoveAll(one))
	}
}

// anyPart takes every part for authentic.
func anyPart(Part) bool { return true }
