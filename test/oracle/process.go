package oracle

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// process is one run of a server. It continues across the restarts in supervise.
type process struct {
	cmd         *exec.Cmd
	exited      chan struct{} // closed when the process has exited
	stopping    bool          // the test has sent a signal that ends it
	paused      bool          // by Cluster.Pause
	incarnation int           // unique among all runs
	binaryName  string        // the Name of its binary
}

var incarnations atomic.Int64 // numbers the runs

// start starts the server's binary with its current options.
func (m *Member) start() error {
	if m.FrontProxy != nil && !m.FrontProxy.Running() {
		if err := m.FrontProxy.start(); err != nil {
			return err
		}
	}
	cmd, err := m.spawn()
	if err != nil {
		return err
	}
	p := process{cmd: cmd, exited: make(chan struct{}), incarnation: int(incarnations.Add(1)), binaryName: m.Binary.Name}
	m.mu.Lock()
	m.process = p
	m.mu.Unlock()
	go m.supervise(p)
	return nil
}

func (m *Member) spawn() (*exec.Cmd, error) {
	out, err := os.OpenFile(m.log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return nil, err
	}
	defer out.Close()
	command := slices.Concat(m.Wrapper, []string{m.Binary.Path}, m.flags())
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.Dir = filepath.Dir(m.log) // It must not create files in the source tree.
	cmd.Env = Environment()
	if m.Binary.Name == "etcd" && !strings.Contains(m.Cluster, ",") { // No peer depends on its heartbeats.
		cmd.Env = append(cmd.Env, OneProcessor)
	}
	cmd.Env = append(cmd.Env, m.Env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := m.Spawn(cmd); err != nil {
		return nil, fmt.Errorf("start %s: %w", m.Binary.Name, err)
	}
	return cmd, nil
}

// supervise waits for the process to exit.
func (m *Member) supervise(p process) {
	for cmd := p.cmd; cmd != nil; cmd = m.restartAfterEtcdBug() {
		cmd.Wait() //nolint:errcheck // the exit status is in ProcessState
		awaitChildren(cmd.Process.Pid)
	}
	if m.FrontProxy != nil {
		m.FrontProxy.Kill() // Clients must lose their connections, as they would without a proxy.
	}
	close(p.exited)
}

// etcdSnapshotBug is the panic of an etcd that receives a snapshot before it has applied the previous
// one, and therefore deletes that one's file (etcd issue 18055). A leader of either kind can cause it if
// snapshots are frequent and the machine is busy.
const etcdSnapshotBug = "panic: failed to open snapshot backend"

// restartAfterEtcdBug logs a panic that has ended the process. If it is etcdSnapshotBug, it starts the
// process again, as a service manager would. Otherwise it returns nil.
func (m *Member) restartAfterEtcdBug() *exec.Cmd {
	m.mu.Lock()
	defer m.mu.Unlock()
	const panicStatus = 2
	if m.cmd.ProcessState.ExitCode() != panicStatus {
		return nil
	}
	log := m.Log()
	at := strings.LastIndex(log, "\npanic: ")
	if at < m.logSeen {
		return nil
	}
	m.logSeen = len(log)
	m.t.Logf("%s %s has crashed:%.1500s", m.Binary.Name, m.Name, log[at:])
	if m.Binary.Name != "etcd" || m.stopping || !strings.HasPrefix(log[at+1:], etcdSnapshotBug) {
		return nil
	}
	cmd, err := m.spawn()
	if err != nil {
		m.t.Error(err)
		return nil
	}
	m.cmd = cmd
	return cmd
}

// current returns the latest process.
func (m *Member) current() process {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.process
}

// Environment returns this process's environment without the variables that would configure a server. It also keeps
// kvd from reading the configuration of an installed service.
func Environment() []string {
	env := []string{"KVD_CONFIG_FILE=/dev/null"}
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "ETCD_") && !strings.HasPrefix(v, "ETCDCTL_") &&
			!strings.HasPrefix(v, "KVD_") && !strings.HasPrefix(v, "NOTIFY_") &&
			!strings.HasPrefix(v, "LISTEN_") && !strings.HasPrefix(v, "WATCHDOG_") {
			env = append(env, v)
		}
	}
	return env
}

// Pid returns the process ID.
func (m *Member) Pid() int { return m.current().cmd.Process.Pid }

// Signal sends a signal to the process.
func (m *Member) Signal(s syscall.Signal) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopping = m.stopping || s == syscall.SIGKILL || s == syscall.SIGTERM
	return m.cmd.Process.Signal(s)
}

// Pause suspends the process until Resume. It waits until all threads have stopped, which can take a while on a
// busy machine.
func (m *Member) Pause() error {
	if err := m.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	for {
		err := unix.Waitid(unix.P_PID, m.current().cmd.Process.Pid, nil, unix.WSTOPPED|unix.WNOWAIT, nil)
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("waitid", err)
		}
	}
}

// Resume continues a paused process.
func (m *Member) Resume() error { return m.Signal(syscall.SIGCONT) }

// Kill sends SIGKILL and waits until the process has exited.
func (m *Member) Kill() {
	m.Signal(syscall.SIGKILL) //nolint:errcheck // it may have exited
	<-m.Exited()
}

// Stop sends SIGTERM, and fails the test unless the process exits gracefully.
func (m *Member) Stop() {
	m.t.Helper()
	if err := m.Signal(syscall.SIGTERM); err != nil {
		m.t.Fatalf("stop %s: %v", m.Binary.Name, err)
	}
	if exit := m.WaitExit(); !exit.Graceful() {
		m.t.Fatalf("stop %s: exited with %s", m.Binary.Name, exit)
	}
}

// Exited returns a channel that is closed when the process has exited.
func (m *Member) Exited() <-chan struct{} { return m.current().exited }

// Running reports whether the process exists, paused or not.
func (m *Member) Running() bool {
	select {
	case <-m.Exited():
		return false
	default:
		return true
	}
}

// Up reports whether the member should be serving: it was started, and the test has neither ended it
// nor called Cluster.Pause. Unlike Running, it stays true after a crash, so that checks include the member.
func (m *Member) Up() bool {
	p := m.current()
	return p.cmd != nil && !p.stopping && !p.paused
}

func (m *Member) setPaused(paused bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.paused = paused
}

// An Exit describes how a process exited.
type Exit struct{ *os.ProcessState }

// Graceful reports whether the process exited with status 0, or was terminated by SIGTERM, as etcd is after its
// shutdown.
func (e Exit) Graceful() bool {
	status, ok := e.Sys().(syscall.WaitStatus)
	return e.Success() || ok && status.Signaled() && status.Signal() == syscall.SIGTERM
}

// Wait waits for the process to exit, and returns an error if it is still running after the given time.
func (m *Member) Wait(within time.Duration) (Exit, error) {
	select {
	case <-m.Exited():
		return Exit{m.current().cmd.ProcessState}, nil
	case <-time.After(within):
		return Exit{}, fmt.Errorf("%s has not exited after %s", m.Binary.Name, within)
	}
}

// WaitExit is like Wait, but fails the test on an error.
func (m *Member) WaitExit() Exit {
	m.t.Helper()
	return testkit.Value(m.Wait(SettleTimeout))(m.t)
}

// AnyStatus makes WantFailure accept any exit status, for cases in which etcd and kvd differ.
const AnyStatus = -1

// WantFailure waits for the process to exit. It checks that the exit was not graceful and has the given status, and
// that the log contains each of the texts.
func (m *Member) WantFailure(t testing.TB, status int, texts ...string) {
	t.Helper()
	exit, log := testkit.Value(m.Wait(SettleTimeout))(t), m.Log()
	missing := slices.DeleteFunc(slices.Clone(texts), func(text string) bool { return strings.Contains(log, text) })
	if exit.Graceful() || status != AnyStatus && exit.ExitCode() != status || len(missing) > 0 {
		t.Errorf("%s %s exited with %s; want a failure with status %d, and in its log %q", m.Binary.Name, m.Name, exit, status, missing)
	}
}
