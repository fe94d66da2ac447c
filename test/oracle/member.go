package oracle

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/testkit"
)

// A Member is one server, as one process after another. One goroutine at a
// time may end or restart it; the rest may be used by any.
type Member struct {
	Options
	Binary Binary
	Front  *Member // the proxy that clients pass, which lives as long as the process; nil: none

	t    testing.TB
	log  string // the file that holds what its processes wrote
	http *http.Client

	mu sync.Mutex // guards what a restart exchanges
	process
}

// process is one run of a server.
type process struct {
	cmd   *exec.Cmd
	ended chan struct{} // closed when the process has ended
}

// Launch starts a server without waiting for it. It is killed with the test;
// its log is printed if the test fails.
func Launch(t testing.TB, bin Binary, o Options) *Member {
	t.Helper()
	m, err := launch(t, bin, o)
	testkit.Must(t, err)
	return m
}

func launch(t testing.TB, bin Binary, o Options) (*Member, error) {
	t.Helper()
	if err := o.complete(t); err != nil {
		return nil, err
	}
	proxy, err := between(t, bin, &o)
	if err != nil {
		return nil, err
	}
	m := &Member{Options: o, Binary: bin, t: t, Front: proxy}
	transport := &http.Transport{DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		return o.Connect(ctx, address)
	}}
	t.Cleanup(transport.CloseIdleConnections)
	m.http = &http.Client{Transport: transport}
	m.log = filepath.Join(t.TempDir(), bin.Name+".log")
	if err := m.start(); err != nil {
		return nil, err
	}
	t.Cleanup(func() {
		m.Kill()
		if t.Failed() {
			t.Logf("%s %s wrote:\n%s", bin.Name, o.Name, m.tail(80))
		}
	})
	return m, nil
}

// start runs the server's program with its options as they are now.
func (m *Member) start() error {
	if m.Front != nil && !m.Front.Running() {
		if err := m.Front.start(); err != nil {
			return err
		}
	}
	out, err := os.OpenFile(m.log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer out.Close()
	command := slices.Concat(m.Under, []string{m.Binary.Path}, m.flags())
	cmd := exec.Command(command[0], command[1:]...)
	if len(m.Sockets) > 0 { // they are addressed to a process by its id, which is the shell's here
		cmd = exec.Command("/bin/sh", append([]string{"-c", `LISTEN_PID=$$ exec "$0" "$@"`}, command...)...)
	}
	cmd.Stdout, cmd.Stderr = out, out
	cmd.Dir = filepath.Dir(m.log) // nothing may land in the tree
	cmd.Env = Environment()
	if m.Binary.Name == "etcd" && !strings.Contains(m.Cluster, ",") { // nobody waits for its heartbeats
		cmd.Env = append(cmd.Env, OneProcessor)
	}
	cmd.Env = append(cmd.Env, m.Env...)
	var names []string
	for _, s := range m.Sockets {
		cmd.ExtraFiles, names = append(cmd.ExtraFiles, s.File), append(names, s.Name)
	}
	if len(names) > 0 {
		cmd.Env = append(cmd.Env, fmt.Sprintf("LISTEN_FDS=%d", len(names)), "LISTEN_FDNAMES="+strings.Join(names, ":"))
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start %s: %w", m.Binary.Name, err)
	}
	p := process{cmd: cmd, ended: make(chan struct{})}
	go func() {
		cmd.Wait() //nolint:errcheck // the exit status is in ProcessState
		awaitChildren(cmd.Process.Pid)
		if m.Front != nil {
			m.Front.Kill() // clients are to lose what they would lose without it
		}
		close(p.ended)
	}()
	m.mu.Lock()
	m.process = p
	m.mu.Unlock()
	return nil
}

// current returns the latest process.
func (m *Member) current() process {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.process
}

// Relaunch starts the member again, once its process has ended, with its
// options as they are now, and does not wait for it.
func (m *Member) Relaunch() {
	m.t.Helper()
	if m.Running() {
		m.t.Fatalf("%s %s is to start again while it runs", m.Binary.Name, m.Name)
	}
	testkit.Must(m.t, m.start())
}

// Restart is Relaunch that waits until the member is ready.
func (m *Member) Restart() {
	m.t.Helper()
	m.Relaunch()
	m.WaitReady()
}

// WaitReady is Ready that fails the test.
func (m *Member) WaitReady() {
	m.t.Helper()
	if err := m.Ready(ReadyWithin); err != nil {
		m.t.Fatalf("%s: %v", m.Name, err)
	}
}

// Environment is ours without what would configure a server.
func Environment() []string {
	var env []string
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "ETCD_") && !strings.HasPrefix(v, "ETCDCTL_") &&
			!strings.HasPrefix(v, "KVD_") && !strings.HasPrefix(v, "NOTIFY_") &&
			!strings.HasPrefix(v, "LISTEN_") && !strings.HasPrefix(v, "WATCHDOG_") {
			env = append(env, v)
		}
	}
	return env
}

// Ready waits until the server says that it is ready, has ended, or the time
// is over.
func (m *Member) Ready(within time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	p := m.current()
	for {
		err := m.ready(ctx)
		select {
		case <-p.ended: // if there is an answer, another server is at the port
			return fmt.Errorf("%s ended before it was ready: %s", m.Binary.Name, p.cmd.ProcessState)
		default:
		}
		if err == nil {
			return nil
		}
		select {
		case <-p.ended: // as above
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %s: %w", m.Binary.Name, within, err)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// ready asks once, and wants the versions of cluster and storage settled too:
// until then answers of a fresh server change by themselves. A server that was
// restarted under a CORRUPT alarm answers calls, though its page says no.
func (m *Member) ready(ctx context.Context) error {
	page := "/readyz?exclude=data_corruption"
	if m.Learner {
		page = "/livez"
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second) // then it is asked anew
	defer cancel()
	status, body, err := m.Get(ctx, page)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return fmt.Errorf("%s: %d %s", page, status, body)
	}
	if m.Proxy != "" {
		return nil
	}
	if _, body, err = m.get(ctx, m.listen+"/version"); err != nil {
		return err
	}
	var version struct{ Etcdcluster, Storage string }
	if err := json.Unmarshal([]byte(body), &version); err != nil || version.Etcdcluster != version.Storage {
		return fmt.Errorf("/version: %s", body)
	}
	return nil
}

// Get asks for a page of the client port.
func (m *Member) Get(ctx context.Context, path string) (status int, body string, err error) {
	return m.get(ctx, m.ClientURL+path)
}

func (m *Member) get(ctx context.Context, url string) (status int, body string, err error) {
	ctx, cancel := context.WithTimeout(ctx, SettleWithin)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0, "", err
	}
	resp, err := m.http.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), err
}

// Address is where clients connect, host:port.
func (m *Member) Address() string { return strings.TrimPrefix(m.ClientURL, "http://") }

// Dial connects to the client port; the connection ends with the test. Nothing
// is retried by it.
func (m *Member) Dial(more ...grpc.DialOption) *grpc.ClientConn {
	m.t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+m.Address(), append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithContextDialer(m.Connect),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.MaxCallSendMsgSize(1<<30)),
	}, more...)...)
	testkit.Must(m.t, err)
	m.t.Cleanup(func() { conn.Close() })
	return conn
}

// Client returns a client of etcd's library that knows this member alone, and so
// retries nothing at another. It ends with the test.
func (m *Member) Client() *clientv3.Client {
	m.t.Helper()
	return NewClient(m.t, clientv3.Config{Endpoints: []string{m.ClientURL}})
}

// NewClient returns a client of etcd's library that logs nothing and ends with the test.
func NewClient(t testing.TB, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Logger = zap.NewNop()
	client := testkit.Value(clientv3.New(config))(t)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// Pid of the process.
func (m *Member) Pid() int { return m.current().cmd.Process.Pid }

// Signal sends a signal to the process.
func (m *Member) Signal(s syscall.Signal) error { return m.current().cmd.Process.Signal(s) }

// Pause stops the process without ending it; Resume lets it go on. On a busy
// machine its threads run on for a while after the signal: that is waited for.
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

// Resume is the end of a Pause.
func (m *Member) Resume() error { return m.Signal(syscall.SIGCONT) }

// Kill ends the process at once, as kill -9 does, and waits until it is gone.
func (m *Member) Kill() {
	p := m.current()
	select {
	case <-p.ended:
		return
	default:
	}
	p.cmd.Process.Kill() //nolint:errcheck // it may have ended just now
	<-p.ended
}

// Stop ends the process with SIGTERM and fails the test unless it ends in
// order: with status 0, or of the signal itself as etcd does.
func (m *Member) Stop() {
	m.t.Helper()
	if err := m.Signal(syscall.SIGTERM); err != nil {
		m.t.Fatalf("stop %s: %v", m.Binary.Name, err)
	}
	if exit := m.WaitExit(); !exit.InOrder() {
		m.t.Fatalf("stop %s: ended with %s", m.Binary.Name, exit)
	}
}

// Ended is closed when the process has ended.
func (m *Member) Ended() <-chan struct{} { return m.current().ended }

// Running reports whether the process is there, paused or not.
func (m *Member) Running() bool {
	select {
	case <-m.Ended():
		return false
	default:
		return true
	}
}

// An Exit is how a process ended.
type Exit struct{ *os.ProcessState }

// InOrder tells whether the process ended by its own decision, without fault.
func (e Exit) InOrder() bool {
	status, ok := e.Sys().(syscall.WaitStatus)
	return e.Success() || ok && status.Signaled() && status.Signal() == syscall.SIGTERM
}

// Wait returns how the process ended, or an error if it is still there after
// the time given.
func (m *Member) Wait(within time.Duration) (Exit, error) {
	p := m.current()
	select {
	case <-p.ended:
		return Exit{p.cmd.ProcessState}, nil
	case <-time.After(within):
		return Exit{}, fmt.Errorf("%s has not ended after %s", m.Binary.Name, within)
	}
}

// WaitExit is Wait that fails the test.
func (m *Member) WaitExit() Exit {
	m.t.Helper()
	return testkit.Value(m.Wait(SettleWithin))(m.t)
}

// WaitLog waits until the log has a text. A member does not wait for its log, so a
// line may come after the answer to the call that it is about.
func (m *Member) WaitLog(text string) {
	m.t.Helper()
	testkit.Eventually(m.t, fmt.Sprintf("%s logs %q", m.Name, text), func() bool { return strings.Contains(m.Log(), text) })
}

// LogFile names the file that holds what all processes of the member wrote.
func (m *Member) LogFile() string { return m.log }

// Log returns what the member has written so far.
func (m *Member) Log() string {
	b, err := os.ReadFile(m.log)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err.Error()
	}
	return string(b)
}

// tail returns the last lines of the log.
func (m *Member) tail(lines int) string {
	all := bytes.Split(bytes.TrimSpace([]byte(m.Log())), []byte("\n"))
	if len(all) > lines {
		all = all[len(all)-lines:]
	}
	for i, line := range all {
		all[i] = line[:min(len(line), 600)]
	}
	return string(bytes.Join(all, []byte("\n")))
}
