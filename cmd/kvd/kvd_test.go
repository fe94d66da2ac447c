package main

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
)

func TestAllConfigurationErrorsAreListedAtOnce(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, []byte("name = \"n1\"\n\nheartbeet-interval = \"100ms\"\n"), 0o600))
	environ := []string{"KVD_MAX_TXN_OPS=many"}
	data := filepath.Join(dir, "data")
	args := []string{"--config-file=" + file, "--data-dir=" + data, "--election-timeout=1ms", "--no-such-flag"}
	parts := []string{file + ":3:", "heartbeet-interval", "heartbeat-interval", "KVD_MAX_TXN_OPS", "election-timeout", "no-such-flag"}
	wantExit(t, command(t, environ, args...), 78, parts...)
	if _, err := os.Stat(data); err == nil {
		t.Error("something was written")
	}
	wantExit(t, command(t, environ, append([]string{"config", "check"}, args...)...), 78, parts...)
}

func TestConfigurationIsExplained(t *testing.T) {
	wantExit(t, command(t, []string{"KVD_NAME=n7"}, "config", "explain", "--config-file=/dev/null", "--max-txn-ops=9"), 0, "n7", "environment KVD_NAME", "flag --max-txn-ops", "default")
	wantExit(t, command(t, nil, "config", "check", "--config-file=/dev/null"), 0)
	for _, args := range [][]string{{"config"}, {"config", "chekc"}} {
		wantExit(t, command(t, nil, args...), 78, "Usage:")
	}
	wantExit(t, command(t, nil, "config", "--help"), 0, "config explain")
}

func TestVersionAndHelpArePrinted(t *testing.T) {
	for _, args := range [][]string{{"--version"}, {"-version"}, {"version"}, {"--version=true", "--name=x"}} {
		status, output := runToExit(t, nil, args...)
		if status != 0 || !strings.HasPrefix(output, "kvd Version: ") || !strings.Contains(output, "etcd API: 3.7.5") {
			t.Errorf("%q: status %d: %s", args, status, output)
		}
	}
	for _, arg := range []string{"--help", "-h", "help"} {
		status, output := runToExit(t, nil, arg)
		if status != 0 || !strings.Contains(output, "--listen-client-urls") || !strings.Contains(output, "\n  snapshot ") {
			t.Errorf("%s: status %d: %s", arg, status, output)
		}
	}
	// The invalid option makes kvd exit no matter how it interprets "--version".
	if status, output := runToExit(t, nil, "--data-dir", "--version", "--max-txn-ops=many"); status != 78 || strings.HasPrefix(output, "kvd Version") {
		t.Errorf("a value was taken for a flag: status %d: %s", status, output)
	}
}

func TestSecondProcessNamesOwnerOfDataDirLock(t *testing.T) {
	dir := t.TempDir()
	first := launch(t, command(t, nil, flags(dir)...))
	first.client(t)
	wantExit(t, command(t, nil, flags(dir)...), 1, fmt.Sprintf("process %d (kvd)", first.cmd.Process.Pid), dir)
	first.stop(t)
}

func TestSystemdIsNotifiedOfStartReloadAndStop(t *testing.T) {
	m := newManager(t)
	dir := t.TempDir()
	file := filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	args := append(flags(filepath.Join(dir, "data")), "--config-file="+file)
	p := launch(t, command(t, []string{"NOTIFY_SOCKET=" + m.path}, args...))
	before := m.expect(t, "READY=1\nSTATUS=leader")
	p.awaitLine(t, "ready to serve client requests") // Alerts match this phrase.
	if !slices.ContainsFunc(before, func(s string) bool { return strings.Contains(s, "STATUS=opening the database") }) {
		t.Errorf("no progress was reported before it was ready: %q", before)
	}
	testkit.Must(t, os.WriteFile(file, []byte("log-level = \"debug\"\n"), 0o600))
	wantExit(t, command(t, nil, "config", "check", "--config-file="+file), 0)
	p.signal(t, syscall.SIGHUP)
	m.expect(t, "RELOADING=1\nMONOTONIC_USEC=")
	m.expect(t, "READY=1")
	testkit.Contains(t, p.awaitLine(t, "reloaded the configuration"), "changed=[log-level]")

	testkit.Must(t, os.WriteFile(file, []byte("nonsense = 1\n"), 0o600))
	p.signal(t, syscall.SIGHUP)
	m.expect(t, "RELOADING=1")
	m.expect(t, "READY=1")
	testkit.Contains(t, p.awaitLine(t, "failed to reload the configuration"), file+":1", "nonsense")

	p.signal(t, syscall.SIGTERM)
	m.expect(t, "STOPPING=1")
	p.wantStatus(t, 0)
	p.awaitLine(t, "received signal; shutting down signal=terminated")
}

func TestStoppedProcessDoesNotNotifyWatchdog(t *testing.T) {
	t.Parallel()
	const interval = 600 * time.Millisecond
	m := newManager(t)
	p := launch(t, command(t, []string{"NOTIFY_SOCKET=" + m.path, "WATCHDOG_USEC=" + strconv.Itoa(int(interval.Microseconds()))}, flags(t.TempDir())...))
	m.expect(t, "WATCHDOG=1")
	m.expect(t, "WATCHDOG=1")
	p.signal(t, syscall.SIGSTOP)
	waitStopped(t, p.cmd.Process.Pid)
	m.mark(t) // Some earlier notifications may still be unread.
	select {
	case text := <-m.told:
		t.Errorf("a stopped process sent %q", text)
	case <-time.After(2 * interval):
	}
	p.signal(t, syscall.SIGCONT)
	m.expect(t, "WATCHDOG=1")
}

// waitStopped waits until the kernel has stopped all threads of a process.
func waitStopped(t testing.TB, pid int) {
	t.Helper()
	testkit.Eventually(t, "the process is stopped", func() bool {
		threads := testkit.Value(filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid)))(t)
		return len(threads) > 0 && !slices.ContainsFunc(threads, func(path string) bool {
			b, err := os.ReadFile(path)
			_, state, _ := strings.Cut(string(b), ") ")
			return err == nil && !strings.HasPrefix(state, "T")
		})
	})
}

func TestErrorNamesInaccessibleDataDir(t *testing.T) {
	testkit.RequireRoot(t)
	dir := t.TempDir()
	testkit.Must(t, os.Chmod(filepath.Dir(dir), 0o755)) // Let the other user reach dir.
	for _, data := range []string{dir, filepath.Join(dir, "data")} {
		p := asNobody(t, flags(data)...)
		p.wantStatus(t, 1, data, "permission denied", "user ID 65534")
	}
}

// asNobody starts a member as the user "nobody".
func asNobody(t *testing.T, args ...string) *process {
	t.Helper()
	cmd := command(t, nil, args...)
	cmd.Dir = "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	return launch(t, cmd)
}

func TestErrorNamesOwnerOfDataDir(t *testing.T) {
	testkit.RequireRoot(t)
	dir := t.TempDir()
	testkit.Must(t, os.Chmod(filepath.Dir(dir), 0o755))
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
	testkit.Must(t, os.Chmod(dir, 0o700)) // The other user cannot see the contents.
	p := asNobody(t, flags(dir)...)
	p.status(t)
	testkit.Contains(t, p.outputText(), "permission denied", "user ID 65534", dir+" belongs to root", "chown")
}

// The WAL is on a separate disk, below a directory that root owns.
func TestRestartNeedsNoWriteAccessToParentOfWALDir(t *testing.T) {
	testkit.RequireRoot(t)
	top := t.TempDir()
	testkit.Must(t, os.Chmod(filepath.Dir(top), 0o755))
	testkit.Must(t, os.Chmod(top, 0o755))
	data, log := filepath.Join(top, "data"), filepath.Join(top, "log")
	args := flags(data, "--wal-dir="+log)
	first := launch(t, command(t, nil, args...))
	first.client(t)
	first.stop(t)
	chownAll(t, data, 65534)
	chownAll(t, log, 65534)
	asNobody(t, args...).client(t)
}

func TestLowDescriptorLimitIsRejected(t *testing.T) {
	p := launch(t, inShell(command(t, nil, flags(t.TempDir())...), `ulimit -n 150; exec "$@"`))
	p.wantStatus(t, 1, "the open file limit of 150 is too low", "LimitNOFILE=")
}

func TestErrorNamesUnwritableLogOutput(t *testing.T) {
	wantExit(t, command(t, nil, flags(t.TempDir(), "--log-outputs=/no/such/directory/log")...), 1, "log-outputs", "/no/such/directory/log")
}

func TestCorruptWALFailsStartupWithStatusOne(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	p := launch(t, command(t, nil, flags(dir)...))
	c := dial(t, p.client(t))
	for range 20 {
		testkit.Value(c.Put(boundedContext(t), "k", strings.Repeat("v", 100)))(t)
	}
	p.stop(t)
	segments := testkit.Value(filepath.Glob(filepath.Join(dir, "member", "wal", "*.wal")))(t)
	f := testkit.Value(os.OpenFile(segments[0], os.O_RDWR, 0))(t)
	testkit.Value(f.WriteAt([]byte("damage"), 900))(t)
	testkit.Must(t, f.Close())
	wantExit(t, command(t, nil, flags(dir)...), 1, "log is corrupt", segments[0], "at offset", "restore")
}

// limitedCgroup creates a cgroup with the given memory limit, using whichever cgroup version the
// host has.
func limitedCgroup(t *testing.T, bytes int) (dir string) {
	t.Helper()
	for _, v := range []struct{ mount, file string }{{"/sys/fs/cgroup/memory", "memory.limit_in_bytes"}, {"/sys/fs/cgroup", "memory.max"}} {
		dir := filepath.Join(v.mount, fmt.Sprint("kvd-test-", os.Getpid()))
		if os.Mkdir(dir, 0o755) != nil {
			continue
		}
		t.Cleanup(func() { os.Remove(dir) }) // Its process has exited by then.
		if os.WriteFile(filepath.Join(dir, v.file), fmt.Append(nil, bytes), 0o644) == nil {
			return dir
		}
	}
	t.Skip("the test cannot create a cgroup with a memory limit")
	return ""
}

func TestMemberStaysWithinCgroupMemoryLimit(t *testing.T) {
	t.Parallel()
	group := limitedCgroup(t, 150<<20)
	p := launch(t, inShell(command(t, []string{"GROUP=" + group}, flags(t.TempDir())...), `echo $$ >"$GROUP/cgroup.procs"; exec "$@"`))
	if line := p.awaitLine(t, "memory is limited"); !strings.Contains(line, "limit=157286400") || !strings.Contains(line, group) {
		t.Errorf("the log line about the limit is: %s", line)
	}
	c := dial(t, p.client(t))
	value := string(bytes.Repeat([]byte("v"), 10_000))
	for range 1200 { // 120 MB in all
		var puts []clientv3.Op
		for i := range 10 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("k", i), value))
		}
		if _, err := c.Txn(boundedContext(t)).Then(puts...).Commit(); err != nil {
			t.Fatalf("the member did not survive: %v", err)
		}
	}
}
