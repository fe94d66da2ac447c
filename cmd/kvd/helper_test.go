package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
)

// home is the directory in which kvd is built. TestMain creates and removes it.
var home string

// build compiles kvd once for all tests, into a directory from which any user can run it.
var build = sync.OnceValues(func() (string, error) {
	program := filepath.Join(home, "kvd")
	// with the same tags as "make test"
	out, err := exec.Command("go", "build", "-tags=invariants", "-ldflags=-s -w", "-o", program, ".").CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%w\n%s", err, out)
	}
	return program, os.Chmod(home, 0o755)
})

func TestMain(m *testing.M) {
	var err error
	if home, err = os.MkdirTemp("", "kvd-test-"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	for _, name := range []string{"KVD_TEST_ETCD", "KVD_TEST_ETCDCTL", "KVD_TEST_ETCDUTL"} {
		os.Unsetenv(name) // These are meant for other packages, and kvd would read them as options.
	}
	flag.Set("test.parallel", "4") // The tests mostly wait for processes. The command line overrides this value.
	testkit.ResetSignalsInChildren()
	status := m.Run()
	os.RemoveAll(home)
	os.Exit(status)
}

// flags returns the flags of a member that listens on ports chosen by the kernel.
func flags(dir string, more ...string) []string {
	return append([]string{
		"--config-file=/dev/null", "--name=n1", "--data-dir=" + dir,
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
		"--listen-peer-urls=http://127.0.0.1:0", "--initial-advertise-peer-urls=http://127.0.0.1:2",
	}, more...)
}

// kvdProgram returns the path of kvd. The program is built without the race detector, so the step unit/race
// skips the tests that run it.
func kvdProgram(t testing.TB) string {
	t.Helper()
	testkit.Slow(t)
	return testkit.Value(build())(t)
}

// process is a kvd child process.
type process struct {
	cmd    *exec.Cmd
	ended  chan struct{}
	output testkit.Log
}

// command prepares a kvd process. Its environment contains only environ, PATH, HOME, and a variable
// that keeps it from reading the configuration of an installed service.
func command(t testing.TB, environ []string, args ...string) *exec.Cmd {
	t.Helper()
	program := kvdProgram(t)
	cmd := exec.Command(program, args...)
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + t.TempDir(), "KVD_CONFIG_FILE=/dev/null"}, environ...)
	cmd.Dir = t.TempDir()
	return cmd
}

// launch starts a process and kills it when the test ends.
func launch(t testing.TB, cmd *exec.Cmd) *process {
	t.Helper()
	p := &process{cmd: cmd, ended: make(chan struct{})}
	cmd.Stdout, cmd.Stderr = &p.output, &p.output
	testkit.Must(t, cmd.Start())
	go func() {
		defer close(p.ended)
		cmd.Wait() // Tests check the exit status instead of this error.
	}()
	t.Cleanup(func() {
		cmd.Process.Kill()
		<-p.ended
		if t.Failed() {
			t.Logf("process %d said:\n%s", cmd.Process.Pid, p.outputText())
		}
	})
	return p
}

func (p *process) outputText() string { return strings.TrimSuffix(p.output.String(), "\n") }

func (p *process) hasExited() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// awaitLine waits for an output line that contains part, and returns that line.
func (p *process) awaitLine(t testing.TB, part string) string {
	t.Helper()
	testkit.Eventually(t, "a line with "+part, func() bool { return p.hasExited() || p.output.Count(part) > 0 })
	lines := p.output.Lines(part)
	if len(lines) == 0 {
		t.Fatalf("the process exited without printing %q", part)
	}
	return lines[0]
}

// status waits for the process to exit and returns its exit status.
func (p *process) status(t testing.TB) int {
	t.Helper()
	testkit.Receive(t, "the end of the process", p.ended)
	return p.cmd.ProcessState.ExitCode()
}

// wantStatus waits for the process to exit, and checks its exit status and that its output contains
// words.
func (p *process) wantStatus(t testing.TB, status int, words ...string) string {
	t.Helper()
	got, output := p.status(t), p.outputText()
	if got != status || slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(output, w) }) {
		t.Fatalf("%q: status %d, want %d and %q", p.cmd.Args[1:], got, status, words)
	}
	return output
}

// stop shuts the process down gracefully.
func (p *process) stop(t testing.TB) {
	t.Helper()
	p.signal(t, syscall.SIGTERM)
	p.wantStatus(t, 0)
}

func (p *process) signal(t testing.TB, s os.Signal) {
	t.Helper()
	testkit.Must(t, p.cmd.Process.Signal(s))
}

var address = regexp.MustCompile(`address=(\S+)`)

// client waits until the process is ready and returns its client address.
func (p *process) client(t testing.TB) string {
	t.Helper()
	found := address.FindStringSubmatch(p.awaitLine(t, "ready to serve client requests"))
	if found == nil {
		t.Fatal("the output has no client address")
	}
	return found[1]
}

// wantExit runs a command, and checks its exit status and that its output contains words.
func wantExit(t testing.TB, cmd *exec.Cmd, status int, words ...string) string {
	t.Helper()
	return launch(t, cmd).wantStatus(t, status, words...)
}

// inShell wraps a command in a sh script, which must run it as "$@".
func inShell(cmd *exec.Cmd, script string) *exec.Cmd {
	cmd.Path, cmd.Args = "/bin/sh", append([]string{"sh", "-ec", script, "sh"}, cmd.Args...)
	return cmd
}

func chownAll(t testing.TB, dir string, user int) {
	t.Helper()
	testkit.Must(t, filepath.WalkDir(dir, func(path string, _ os.DirEntry, err error) error {
		return errors.Join(err, os.Lchown(path, user, user))
	}))
}

// runToExit runs kvd until it exits, and returns its exit status and output.
func runToExit(t testing.TB, environ []string, args ...string) (status int, output string) {
	t.Helper()
	p := launch(t, command(t, environ, args...))
	status = p.status(t)
	return status, p.outputText()
}

func dial(t testing.TB, endpoint string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop(), DialTimeout: testkit.Timeout})
	testkit.Must(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

func boundedContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// manager is a fake service manager that receives a process's notifications.
type manager struct {
	path string
	told chan string
}

func newManager(t testing.TB) *manager {
	t.Helper()
	m := &manager{path: filepath.Join(t.TempDir(), "notify"), told: make(chan string, 10_000)}
	conn := testkit.Value(net.ListenUnixgram("unixgram", &net.UnixAddr{Name: m.path, Net: "unixgram"}))(t)
	done := make(chan struct{})
	go func() {
		defer close(done)
		buffer := make([]byte, 4096)
		for {
			n, err := conn.Read(buffer)
			if errors.Is(err, net.ErrClosed) {
				return
			}
			m.told <- string(buffer[:n])
		}
	}()
	t.Cleanup(func() { conn.Close(); <-done })
	return m
}

// mark waits until all earlier notifications have been read, and discards them.
func (m *manager) mark(t testing.TB) {
	t.Helper()
	conn := testkit.Value(net.DialUnix("unixgram", nil, &net.UnixAddr{Name: m.path, Net: "unixgram"}))(t)
	defer conn.Close()
	testkit.Value(conn.Write([]byte("MARK")))(t)
	m.expect(t, "MARK")
}

// expect waits for a notification that contains part, and returns the notifications that preceded
// it.
func (m *manager) expect(t testing.TB, part string) (before []string) {
	t.Helper()
	limit := time.After(testkit.Timeout)
	for {
		select {
		case text := <-m.told:
			if strings.Contains(text, part) {
				return before
			}
			before = append(before, text)
		case <-limit:
			t.Fatalf("no notification contains %q; got\n%s", part, strings.Join(before, "\n"))
		}
	}
}
