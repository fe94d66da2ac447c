package oracle

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// A Member is a Server that belongs to a test.
type Member struct {
	Server
	FrontProxy *Member // the proxy in front of it, or nil; it exits with the server

	t    testing.TB
	http *http.Client

	// Server.mu guards the fields below.
	retired bool // see SetRetired
	logSeen int  // the length of the log at the last panic
}

// Launch starts a server without waiting for it. The server is killed when the test ends, and its log is printed if
// the test fails.
func Launch(t testing.TB, bin Binary, o Options) *Member {
	t.Helper()
	m := testkit.Value(launch(t, bin, o))(t)
	return m
}

func launch(t testing.TB, bin Binary, o Options) (*Member, error) {
	t.Helper()
	m := &Member{Server: Server{Options: o, Binary: bin}, t: t}
	return m, m.launch()
}

// launch completes the options, and starts a process with a new log.
func (m *Member) launch() (err error) {
	t := m.t
	t.Helper()
	m.Token = cmp.Or(m.Token, "kvd-test")
	if m.DataDir == "" {
		m.DataDir = filepath.Join(t.TempDir(), "data")
	}
	if err := m.setDefaults(); err != nil {
		return err
	}
	if m.FrontProxy, err = startFrontProxy(t, m.Binary, &m.Options); err != nil {
		return err
	}
	if m.http == nil {
		dial := func(ctx context.Context, _, address string) (net.Conn, error) { return m.Connect(ctx, address) }
		m.http = &http.Client{Transport: &http.Transport{TLSClientConfig: m.TLS.Clone(), DialContext: dial}}
		t.Cleanup(m.http.CloseIdleConnections)
	}
	m.http.CloseIdleConnections() // They lead to the previous process.
	name := m.Binary.Name
	log := filepath.Join(t.TempDir(), name+".log")
	m.log = log
	m.logSeen = 0
	if err := m.start(); err != nil {
		return err
	}
	t.Cleanup(func() {
		m.Kill()
		if t.Failed() {
			t.Logf("%s %s wrote:\n%s", name, m.Name, tail(readLog(log), 80))
		}
	})
	return nil
}

// start starts the member's proxy, if it has one, and its binary with its current options.
func (m *Member) start() error {
	if m.FrontProxy != nil && !m.FrontProxy.Running() {
		if err := m.FrontProxy.start(); err != nil {
			return err
		}
	}
	return m.supervise(m.testEnv(), func() *exec.Cmd {
		restarted := m.restartAfterEtcdBug()
		if restarted == nil && m.FrontProxy != nil {
			m.FrontProxy.Kill() // Clients must lose their connections, as they would without a proxy.
		}
		return restarted
	})
}

// testEnv returns the environment variables that save CPU time in tests.
func (m *Member) testEnv() []string {
	if m.Binary.Name == "etcd" && !strings.Contains(m.Cluster, ",") { // No peer depends on its heartbeats.
		return []string{OneProcessor}
	}
	return nil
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
	cmd, _, err := m.spawn(m.testEnv())
	if err != nil {
		m.t.Error(err)
		return nil
	}
	m.cmd = cmd
	return cmd
}

// Relaunch starts the member again with its current options, and does not wait for it. The previous process must
// have exited.
func (m *Member) Relaunch() {
	m.t.Helper()
	if m.Running() {
		m.t.Fatalf("%s %s cannot be restarted while it is running", m.Binary.Name, m.Name)
	}
	testkit.Must(m.t, m.start())
}

// SetRetired records whether the member has left its cluster, or serves no clients for another reason.
// A Cluster omits a retired member wherever it lists members.
func (m *Member) SetRetired(retired bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.retired = retired
}

// Retired returns what SetRetired has recorded.
func (m *Member) Retired() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.retired
}

// Restart is like Relaunch, but waits until the member is ready.
func (m *Member) Restart() {
	m.t.Helper()
	m.Relaunch()
	m.WaitReady()
}

// WaitReady is like Ready, but fails the test on an error.
func (m *Member) WaitReady() {
	m.t.Helper()
	if err := m.Ready(ReadyTimeout); err != nil {
		m.t.Fatalf("%s: %v", m.Name, err)
	}
}

// Ready waits until the server reports that it is ready. It returns an error if the server exits or the time runs
// out.
func (m *Member) Ready(within time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	return m.Await(ctx, 10*time.Millisecond, 100*time.Millisecond, m.ready) // An election may take seconds.
}

// ready checks readiness once. It also requires the cluster and storage versions to be settled, because the
// responses of a new server change until then. It ignores a CORRUPT alarm, because a server that was restarted with
// one still responds to requests.
func (m *Member) ready(ctx context.Context) error {
	path := "/readyz?exclude=data_corruption"
	if m.Learner {
		path = "/livez"
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second) // Ready retries after that.
	defer cancel()
	status, body, err := m.Get(ctx, path)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return fmt.Errorf("%s: %d %s", path, status, body)
	}
	if m.Proxy != "" {
		return nil
	}
	if _, body, err = m.get(ctx, m.listen+"/version"); err != nil {
		return err
	}
	var version struct{ Etcdcluster, Storage string }
	err = json.Unmarshal([]byte(body), &version)
	if err != nil || version.Etcdcluster != cmp.Or(version.Storage, "3.5.0") { // etcd 3.5 has no storage version
		return fmt.Errorf("/version: %s", body)
	}
	return nil
}

// Stop sends SIGTERM, and fails the test unless the process exits gracefully.
func (m *Member) Stop() {
	m.t.Helper()
	if exit := testkit.Value(m.Terminate(SettleTimeout))(m.t); !exit.Graceful() {
		m.t.Fatalf("stop %s: exited with %s", m.Binary.Name, exit)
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
