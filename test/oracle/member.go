package oracle

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// A Member is one server, which may be restarted as a new process. Only one goroutine at a time may stop or restart
// it. Its other methods are safe for concurrent use.
type Member struct {
	Options
	Binary     Binary
	FrontProxy *Member // the proxy in front of it, or nil; it exits with the server

	t    testing.TB
	log  string // the file that holds the output of its processes
	http *http.Client

	mu sync.Mutex // guards the fields below
	process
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
	m := &Member{Options: o, Binary: bin, t: t}
	return m, m.launch()
}

// launch completes the options, and starts a process with a new log.
func (m *Member) launch() (err error) {
	t := m.t
	t.Helper()
	if err := m.setDefaults(t); err != nil {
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
	p := m.current()
	for pause := 10 * time.Millisecond; ; pause = min(pause*5/4, 100*time.Millisecond) { // an election may take seconds
		err := m.ready(ctx)
		select {
		case <-p.exited: // Any response has come from another server on the port.
			return fmt.Errorf("%s exited before it was ready: %s", m.Binary.Name, m.current().cmd.ProcessState)
		default:
		}
		if err == nil {
			return nil
		}
		select {
		case <-p.exited: // as above
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %s: %w", m.Binary.Name, within, err)
		case <-time.After(pause):
		}
	}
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
