package main

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"kvd/internal/daemon"
	"kvd/internal/logging"
	"kvd/internal/testkit"
)

// lockedDataDir creates a data directory and locks its database, so that a member's startup blocks for a
// while.
func lockedDataDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	p := launch(t, command(t, nil, flags(dir)...))
	p.client(t)
	p.stop(t)
	db := testkit.Value(os.OpenFile(filepath.Join(dir, "member", "snap", "db"), os.O_RDWR, 0))(t)
	t.Cleanup(func() { db.Close() })
	testkit.Must(t, unix.Flock(int(db.Fd()), unix.LOCK_EX))
	return dir
}

func TestSIGTERMCancelsStartup(t *testing.T) {
	t.Parallel()
	m := newManager(t)
	p := launch(t, command(t, []string{"NOTIFY_SOCKET=" + m.path}, flags(lockedDataDir(t))...))
	m.expect(t, "STATUS=opening the database")
	p.stop(t)
	p.awaitLine(t, "stopped before the member was open")
}

func TestSecondSignalExitsImmediately(t *testing.T) {
	m, dir := newManager(t), lockedDataDir(t)
	status := -1
	// The first signal makes the process exit after two seconds. On a busy machine that can happen
	// before the second signal arrives, so retry.
	for range 20 {
		p := launch(t, command(t, []string{"NOTIFY_SOCKET=" + m.path}, flags(dir)...))
		m.expect(t, "STATUS=opening the database")
		p.signal(t, syscall.SIGTERM)
		p.awaitLine(t, "received signal; shutting down")
		time.Sleep(repeatWindow + 50*time.Millisecond) // An earlier signal would count as a duplicate.
		p.cmd.Process.Signal(syscall.SIGINT)           // The exit status shows whether it arrived.
		if status = p.status(t); status == 128+int(syscall.SIGINT) {
			p.awaitLine(t, "received a second stop signal; exiting immediately")
			return
		}
	}
	t.Errorf("status %d", status)
}

func TestDuplicateSignalCountsOnce(t *testing.T) {
	status := -1
	for range 20 { // A busy machine may stall this test or the process between the two signals, so retry.
		p := launch(t, command(t, nil, flags(t.TempDir())...))
		p.client(t)
		p.signal(t, syscall.SIGTERM)
		err := p.cmd.Process.Signal(syscall.SIGINT)
		if status = p.status(t); status == 0 && err == nil {
			return
		}
	}
	t.Errorf("status %d", status)
}

// The test stops a member while clients write and watch. TestStopEndsStreamsImmediately in internal/api shows that
// a watch does not delay the shutdown.
func TestSIGTERMLosesNoAcknowledgedWrite(t *testing.T) {
	dir := t.TempDir()
	p := launch(t, command(t, nil, flags(dir)...))
	c := dial(t, p.client(t))
	events := c.Watch(boundedContext(t), "k", clientv3.WithPrefix())
	var mu sync.Mutex
	acknowledged := map[string]string{}
	var writing sync.WaitGroup
	for w := range 8 {
		writing.Go(func() {
			for i := range 1_000_000 {
				key, value := fmt.Sprintf("k%d/%d", w, i), fmt.Sprint(i)
				if _, err := c.Put(boundedContext(t), key, value); err != nil {
					return
				}
				mu.Lock()
				acknowledged[key] = value
				mu.Unlock()
			}
		})
	}
	testkit.Eventually(t, "500 puts", func() bool { mu.Lock(); defer mu.Unlock(); return len(acknowledged) >= 500 })
	if e, ok := <-events; !ok || len(e.Events) == 0 { // The puts do not wait for the watch.
		t.Error("the watch saw nothing")
	}
	p.stop(t)
	c.Close()
	writing.Wait()

	again := launch(t, command(t, nil, flags(dir)...))
	r := testkit.Value(dial(t, again.client(t)).Get(boundedContext(t), "k", clientv3.WithPrefix()))(t)
	for _, kv := range r.Kvs {
		if acknowledged[string(kv.Key)] == string(kv.Value) {
			delete(acknowledged, string(kv.Key))
		}
	}
	if len(acknowledged) > 0 {
		t.Errorf("%d acknowledged puts are lost, as %v", len(acknowledged), acknowledged)
	}
}

func signalSelf(t *testing.T, s syscall.Signal) {
	t.Helper()
	testkit.Must(t, syscall.Kill(os.Getpid(), s))
}

// A second reload replaces one that has not been consumed yet, because the configuration may have
// changed between the two.
func TestLatestReloadReplacesPendingOne(t *testing.T) {
	reads := make(chan error) // the result of each read of the configuration
	s := watchSignals(&logging.Logger{Logger: slog.New(slog.DiscardHandler)}, func() {}, func() daemon.Reload { return daemon.Reload{Err: <-reads} })
	defer s.release()
	signalSelf(t, syscall.SIGHUP)
	reads <- syscall.ENOENT
	signalSelf(t, syscall.SIGHUP)
	reads <- nil
	signalSelf(t, syscall.SIGHUP) // This signal is received only after the second was handled.
	reads <- nil
	if again := <-s.reload; again.Err != nil {
		t.Errorf("the earlier reload was delivered: %v", again.Err)
	}
}

// Signals are dropped when their channel is full, so pending reloads must not crowd out SIGTERM.
func TestReloadBurstDoesNotBlockShutdown(t *testing.T) {
	reading, goOn, told := make(chan struct{}, 100), make(chan struct{}), make(chan struct{})
	s := watchSignals(&logging.Logger{Logger: slog.New(slog.DiscardHandler)}, func() { close(told) }, func() daemon.Reload {
		reading <- struct{}{}
		<-goOn
		return daemon.Reload{}
	})
	defer s.release()
	signalSelf(t, syscall.SIGHUP)
	<-reading
	for range 10 {
		signalSelf(t, syscall.SIGHUP)
		time.Sleep(10 * time.Millisecond) // Otherwise the kernel coalesces some signals.
	}
	signalSelf(t, syscall.SIGTERM)
	time.Sleep(10 * time.Millisecond)
	close(goOn)
	testkit.Receive(t, "the stop", told)
}
