package oracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Server is a binary with its options and its log, which may be restarted as a new process. It needs no testing.TB,
// so that the benchmark can use it; tests use Member. Only one goroutine at a time may stop or restart it. Its other
// methods are safe for concurrent use.
type Server struct {
	Options
	Binary Binary

	log string // the file that holds the output of its processes

	mu sync.Mutex // guards process
	process
}

// process is one run of a server. It continues across the restarts in supervise.
type process struct {
	cmd         *exec.Cmd
	started     time.Time     // just before it was executed
	exited      chan struct{} // closed when the process has exited
	stopping    bool          // the test has sent a signal that ends it
	paused      bool          // by Cluster.Pause
	incarnation int           // unique among all runs
	binaryName  string        // the Name of its binary
}

var incarnations atomic.Int64 // numbers the runs

// NewServer returns a server that has not been started. It creates dir, which holds the log and, by default, the data.
// The server gets no cluster token unless the options have one.
func NewServer(bin Binary, o Options, dir string) (*Server, error) {
	o.DataDir = cmp.Or(o.DataDir, filepath.Join(dir, "data"))
	if err := o.setDefaults(); err != nil {
		return nil, err
	}
	return &Server{Options: o, Binary: bin, log: filepath.Join(dir, bin.Name+".log")}, os.MkdirAll(dir, 0o700)
}

// InitialCluster returns the value of --initial-cluster that lists the servers.
func InitialCluster(servers ...*Server) string {
	var entries []string
	for _, s := range servers {
		entries = append(entries, s.Name+"="+s.PeerURL)
	}
	return strings.Join(entries, ",")
}

// Exec starts a process with the current options, and does not wait for it. Any previous process must have exited.
func (s *Server) Exec() error { return s.supervise(nil, func() *exec.Cmd { return nil }) }

// supervise is like Exec, with more environment variables. It calls afterExit whenever the process has exited. If that
// returns another process, the run continues with it.
func (s *Server) supervise(env []string, afterExit func() *exec.Cmd) error {
	cmd, started, err := s.spawn(env)
	if err != nil {
		return err
	}
	exited := make(chan struct{})
	s.mu.Lock()
	s.process = process{cmd: cmd, started: started, exited: exited, incarnation: int(incarnations.Add(1)), binaryName: s.Binary.Name}
	s.mu.Unlock()
	go func() {
		defer close(exited)
		for ; cmd != nil; cmd = afterExit() {
			cmd.Wait() //nolint:errcheck // the exit status is in ProcessState
			awaitChildren(cmd.Process.Pid)
		}
	}()
	return nil
}

func (s *Server) spawn(env []string) (cmd *exec.Cmd, started time.Time, err error) {
	out, err := os.OpenFile(s.log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return nil, started, err
	}
	defer out.Close()
	command := slices.Concat(s.Wrapper, []string{s.Binary.Path}, s.Flags())
	cmd = exec.Command(command[0], command[1:]...)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.Dir = filepath.Dir(s.log) // It must not create files in the source tree.
	cmd.Env = slices.Concat(Environment(), env, s.Env)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	started = time.Now()
	if err := s.Spawn(cmd); err != nil {
		return nil, started, fmt.Errorf("start %s: %w", s.Binary.Name, err)
	}
	return cmd, started, nil
}

// current returns the latest process.
func (s *Server) current() process {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.process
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
func (s *Server) Pid() int { return s.current().cmd.Process.Pid }

// Age returns the time since the latest process was executed.
func (s *Server) Age() time.Duration { return time.Since(s.current().started) }

// Await calls ready until it succeeds, the process exits or ctx is done. The pause between two calls grows by a quarter
// each time, up to maxPause.
func (s *Server) Await(ctx context.Context, pause, maxPause time.Duration, ready func(context.Context) error) error {
	exited := s.Exited()
	for ; ; pause = min(pause*5/4, maxPause) {
		err := ready(ctx)
		select {
		case <-exited: // Any response has come from another server on the port.
			return fmt.Errorf("%s exited before it was ready: %s", s.Binary.Name, s.current().cmd.ProcessState)
		default:
		}
		if err == nil {
			return nil
		}
		select {
		case <-exited: // as above
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %s: %w", s.Binary.Name, s.Age().Round(time.Second), err)
		case <-time.After(pause):
		}
	}
}

// Signal sends a signal to the process.
func (s *Server) Signal(signal syscall.Signal) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopping = s.stopping || signal == syscall.SIGKILL || signal == syscall.SIGTERM
	return s.cmd.Process.Signal(signal)
}

// Pause suspends the process until Resume. It waits until all threads have stopped, which can take a while on a
// busy machine.
func (s *Server) Pause() error {
	if err := s.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	for {
		err := unix.Waitid(unix.P_PID, s.current().cmd.Process.Pid, nil, unix.WSTOPPED|unix.WNOWAIT, nil)
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("waitid", err)
		}
	}
}

// Resume continues a paused process.
func (s *Server) Resume() error { return s.Signal(syscall.SIGCONT) }

// Kill sends SIGKILL and waits until the process has exited.
func (s *Server) Kill() {
	s.Signal(syscall.SIGKILL) //nolint:errcheck // it may have exited
	<-s.Exited()
}

// Terminate sends SIGTERM and waits like Wait.
func (s *Server) Terminate(within time.Duration) (Exit, error) {
	if err := s.Signal(syscall.SIGTERM); err != nil {
		return Exit{}, fmt.Errorf("stop %s: %w", s.Binary.Name, err)
	}
	return s.Wait(within)
}

// Exited returns a channel that is closed when the process has exited.
func (s *Server) Exited() <-chan struct{} { return s.current().exited }

// Running reports whether the process exists, paused or not.
func (s *Server) Running() bool {
	select {
	case <-s.Exited():
		return false
	default:
		return true
	}
}

// Up reports whether the member should be serving: it was started, and the test has neither ended it
// nor called Cluster.Pause. Unlike Running, it stays true after a crash, so that checks include the member.
func (s *Server) Up() bool {
	p := s.current()
	return p.cmd != nil && !p.stopping && !p.paused
}

func (s *Server) setPaused(paused bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.paused = paused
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
func (s *Server) Wait(within time.Duration) (Exit, error) {
	select {
	case <-s.Exited():
		return Exit{s.current().cmd.ProcessState}, nil
	case <-time.After(within):
		return Exit{}, fmt.Errorf("%s has not exited after %s", s.Binary.Name, within)
	}
}
