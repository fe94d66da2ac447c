package daemon

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"kvd/internal/backup/ship"
	"kvd/internal/limit/memlimit"
	"kvd/internal/testkit"
)

// childArgs returns the arguments that make this test binary act as a child process.
func childArgs(behavior string) []string { return []string{"-test.run=^TestChildProcess$", behavior} }

// TestChildProcess is the child process of the other tests.
func TestChildProcess(t *testing.T) {
	if !IsChild() {
		testkit.SkipExpected(t, "other tests run it in a child process")
	}
	GuardChild(os.Stderr)
	switch flag.Arg(0) {
	case "score":
		fmt.Print(testkit.Read(t, "/proc/self/oom_score_adj"))
	case "grow":
		live := make([]byte, 200*mib) // untouched, so it costs the host nothing
		time.Sleep(testkit.Timeout)
		runtime.KeepAlive(live)
	case "block":
		testkit.Must(t, os.WriteFile(filepath.Join(os.TempDir(), "started"), nil, 0o600))
		time.Sleep(testkit.Timeout)
	case "flood":
		fmt.Print(strings.Repeat("x", 16*mib))
	case "killed":
		syscall.Kill(os.Getpid(), syscall.SIGKILL)
	case "unreachable":
		fmt.Fprintln(os.Stderr, "Error: 503 Service Unavailable")
		os.Exit(1)
	case "damaged":
		fmt.Fprintln(os.Stderr, "Error: the snapshot is damaged")
		os.Exit(ExitBackupBroken)
	case "panic":
		go panic("in the replay")
		time.Sleep(testkit.Timeout)
	}
	os.Exit(0)
}

// testRunner returns a runner with a pool of 120 MiB, and the usage of that pool.
func testRunner(t *testing.T) (*childRunner, *atomic.Int64) {
	used := new(atomic.Int64)
	return &childRunner{
		slot: make(chan struct{}, 1), home: t.TempDir(),
		pools: func() []memlimit.MemoryPool {
			return []memlimit.MemoryPool{{Size: 120 * mib, From: "memory.max", Used: used.Load}}
		},
		indexBytes: func() int64 { return 30 * mib },
		fileBytes:  func() int64 { return 0 },
	}, used
}

// startBlockedChild returns once a child runs. The channel receives its error.
func startBlockedChild(ctx context.Context, t *testing.T, r *childRunner) <-chan error {
	ended := make(chan error, 1)
	go func() {
		_, err := r.run(ctx, "blocked", childArgs("block")...)
		ended <- err
	}()
	testkit.Eventually(t, "the child runs", func() bool {
		_, err := os.Stat(filepath.Join(r.home, "kvd", "blocked", "started"))
		return err == nil
	})
	return ended
}

func TestChildIsTheFirstChoiceOfTheOOMKiller(t *testing.T) {
	r, _ := testRunner(t)
	if score := testkit.Value(r.run(t.Context(), "test", childArgs("score")...))(t); strings.TrimSpace(string(score)) != "1000" {
		t.Errorf("oom_score_adj is %q", score)
	}
}

func TestChildThatDoesNotFitIsNotStarted(t *testing.T) {
	r, used := testRunner(t)
	used.Store(60 * mib)
	_, err := (&spaceMonitor{children: r}).readBackup(t.Context(), nil, childArgs("score")...)
	testkit.Contains(t, fmt.Sprint(err), "not enough memory", "48 MB are needed", "63 MB of 126 MB (memory.max)", "on another host")
}

func TestChildIsKilledWhenTheMemberNeedsTheMemory(t *testing.T) {
	r, used := testRunner(t)
	ended := startBlockedChild(t.Context(), t, r)
	used.Store(111 * mib)
	if err := testkit.Receive(t, "the end of the child", ended); !errors.Is(err, errNoMemory) {
		t.Errorf("%v, want %v", err, errNoMemory)
	}
	if left := testkit.Value(os.ReadDir(filepath.Join(r.home, "kvd")))(t); len(left) > 0 {
		t.Errorf("%v is left", left)
	}
}

func TestOnlyOneChildRunsAtATime(t *testing.T) {
	r, _ := testRunner(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := startBlockedChild(ctx, t, r)
	if _, err := (&spaceMonitor{children: r}).readBackup(t.Context(), nil, childArgs("score")...); !errors.Is(err, errChildBusy) {
		t.Errorf("a preview beside a verification: %v", err)
	}
	cancel()
	testkit.Value(r.run(t.Context(), "test", childArgs("score")...))(t)
	if err := testkit.Receive(t, "the end of the child", ended); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

func TestOnlyTheChildCanReportABackupAsBroken(t *testing.T) {
	for behavior, want := range map[string]struct {
		skipped bool
		message string
	}{
		"grow":        {true, "needs more than the 105 MB"},
		"flood":       {true, "output of the child process exceeds"},
		"killed":      {true, "signal: killed"},
		"unreachable": {true, "503 Service Unavailable"},
		"damaged":     {false, "the snapshot is damaged"},
		"panic":       {false, "in the replay"},
	} {
		t.Run(behavior, func(t *testing.T) {
			r, _ := testRunner(t)
			_, err := r.run(t.Context(), "test", childArgs(behavior)...)
			err = classifyVerification(err)
			if errors.Is(err, ship.ErrVerifySkipped) != want.skipped || !strings.Contains(fmt.Sprint(err), want.message) {
				t.Errorf("%v, want %+v", err, want)
			}
		})
	}
}

func TestMemberPostponesAVerificationThatDoesNotFit(t *testing.T) {
	t.Parallel()
	d := run(t, Inputs{
		Config:       configured(t, flags(t.TempDir(), "--backup=file://"+t.TempDir())...),
		Root:         system(t, map[string]string{"proc/meminfo": "MemTotal: 4194304 kB\nMemAvailable: 1024 kB"}),
		VerifyBackup: func(string, string, string) []string { return childArgs("damaged") },
	})
	testkit.Eventually(t, "the verification is postponed", func() bool { return strings.Contains(d.log.String(), "cannot be verified now") })
	testkit.Contains(t, d.log.String(), "not enough memory", "give the member more memory")
	testkit.Must(t, d.stop(t))
}
