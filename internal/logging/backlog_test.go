package logging

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// reader is a log output that accepts lines only when the test allows it.
type reader struct {
	reads chan bool // closed to accept all lines
	lines []string
}

func (r *reader) write(line []byte) error {
	<-r.reads
	r.lines = append(r.lines, string(line))
	return nil
}

func TestUnreadOutputDoesNotBlockCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &reader{reads: make(chan bool)}
		missing := 0
		b := newBacklog(backlogBytes, r.write, func(lost uint64) { missing += int(lost) })
		began := time.Now()
		const lines = 3 * backlogBytes / 1024
		for i := range lines {
			fmt.Fprintf(b, "%1023d\n", i)
		}
		if took := time.Since(began); took > writeTimeout {
			t.Errorf("%d lines took %v", lines, took)
		}
		if b.count() != 2*lines/3 {
			t.Errorf("%d of %d lines were dropped", b.count(), lines)
		}
		close(r.reads)
		synctest.Wait()
		fmt.Fprintln(b, "after")
		testkit.Must(t, b.close(closeTimeout))
		if len(r.lines)+missing != lines+1 || r.lines[len(r.lines)-1] != "after\n" {
			t.Errorf("%d lines arrived, and %d are said to be missing", len(r.lines), missing)
		}
		for i, line := range r.lines[:len(r.lines)-1] {
			if strings.TrimLeft(line, " ") != fmt.Sprintln(i) {
				t.Fatalf("line %d is %q", i, line)
			}
		}
	})
}

func TestBurstLosesNoLinesIfTheOutputIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := 0
		b := newBacklog(backlogBytes, func([]byte) error { time.Sleep(time.Millisecond); n++; return nil }, func(uint64) { t.Error("a gap") })
		const lines = 3 * backlogBytes / 1024
		for range lines {
			fmt.Fprintf(b, "%1023d\n", 1)
		}
		testkit.Must(t, b.close(time.Minute))
		if n != lines {
			t.Errorf("%d of %d lines", n, lines)
		}
	})
}

// The output is slower than its callers, and pauses as the journal does when it rotates its files.
func TestCallersThatAwaitTheDrainLoseNoLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		written := 0
		b := newBacklog(auditBacklogBytes, func([]byte) error {
			written++
			time.Sleep(time.Microsecond)
			if written%5000 == 0 {
				time.Sleep(drainTimeout / 2)
			}
			return nil
		}, func(uint64) {})
		const lines = 2 * auditBacklogBytes / 1024
		for range lines {
			testkit.Must(t, b.awaitDrain(t.Context()))
			fmt.Fprintf(b, "%1023d\n", 1)
		}
		testkit.Must(t, b.close(time.Minute))
		if written != lines {
			t.Errorf("%d of %d lines were written", written, lines)
		}
	})
}

func TestDeadOutputDelaysCallersOncePerFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &reader{reads: make(chan bool)}
		b := newBacklog(auditBacklogBytes, r.write, func(uint64) {})
		const fit, excess = auditBacklogBytes / 1024, 100
		for failure := range uint64(2) {
			began := time.Now()
			for range fit + excess {
				testkit.Must(t, b.awaitDrain(t.Context()))
				fmt.Fprintf(b, "%1023d\n", 1)
			}
			if took := time.Since(began); took != drainTimeout+writeTimeout {
				t.Errorf("the callers waited for %v", took)
			}
			if b.count() != (failure+1)*excess || !b.lastDropped().Equal(time.Now()) {
				t.Errorf("%d lines were dropped, the last one at %v", b.count(), b.lastDropped())
			}
			for range fit {
				r.reads <- true
			}
			synctest.Wait()
		}
		testkit.Must(t, b.close(closeTimeout))
	})
}

func TestCallersWaitAgainOnceAStalledOutputResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &reader{reads: make(chan bool)}
		b := newBacklog(auditBacklogBytes, r.write, func(uint64) {})
		for range 2 * backlogBytes / 1024 {
			fmt.Fprintf(b, "%1023d\n", 1)
		}
		testkit.Must(t, b.awaitDrain(t.Context()))
		r.reads <- true
		synctest.Wait()
		if !b.congested.Load() {
			t.Error("callers do not wait, although the output works and is behind")
		}
		close(r.reads)
		testkit.Must(t, b.close(closeTimeout))
	})
}

func TestCloseWaitsForQueuedLinesUpToATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &reader{reads: make(chan bool)}
		b := newBacklog(backlogBytes, r.write, func(uint64) {})
		fmt.Fprintln(b, "it ends")
		began := time.Now()
		if err := b.close(closeTimeout); !errors.Is(err, errNotFlushed) || time.Since(began) != closeTimeout {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		close(r.reads)
		<-b.finished
		if len(r.lines) != 1 {
			t.Errorf("%q", r.lines)
		}
	})
}

// The test renames the log file, as logrotate does.
func TestReopenCreatesANewFileAfterARename(t *testing.T) {
	for _, rotation := range []*Rotation{nil, {}} {
		c := Options{Rotation: rotation}
		log, dir := logFile(t, c)
		path := filepath.Join(dir, "kvd.log")
		log.Info("before")
		log.Reopen()
		log.Info("between")
		log.backlog.runAfter(func() { testkit.Must(t, os.Rename(path, path+".1")) })
		log.Info("still there")
		log.Reopen()
		log.Info("anew")
		closeLog(t, log)
		old, now := testkit.Read(t, path+".1"), testkit.Read(t, path)
		if strings.Count(old, "\n") != 3 || strings.Count(now, "\n") != 1 || !strings.Contains(now, "anew") {
			t.Errorf("rotation %t:\n%s---\n%s", rotation != nil, old, now)
		}
	}
}

func TestFullPipeDoesNotBlockLogging(t *testing.T) {
	from, to, err := os.Pipe()
	testkit.Must(t, err)
	defer from.Close()
	defer to.Close()
	log := testkit.Value(New(Options{Format: "json", Level: slog.LevelInfo, Outputs: []string{fmt.Sprintf("/proc/self/fd/%d", to.Fd())}}))(t)
	for range 4 * backlogBytes / 1024 {
		log.Info(strings.Repeat("x", 1024))
	}
	if log.backlog.count() == 0 {
		t.Error("all of it went somewhere")
	}
	// On a standard stream this would kill the process. Here the output fails, and the remaining
	// lines are dropped.
	from.Close()
	closeLog(t, log)
}
