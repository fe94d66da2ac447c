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

// A Member is one server, as one process after another. One goroutine at a
// time may end or restart it; the rest may be used by any.
type Member struct {
	Options
	Binary     Binary
	FrontProxy *Member // the proxy that clients pass, which lives as long as the process; nil: none

	t    testing.TB
	log  string // the file that holds what its processes wrote
	http *http.Client

	mu sync.Mutex // guards what a restart exchanges
	process
	retired bool // see SetRetired
	logSeen int  // the length of the log at the last panic
}

// Launch starts a server without waiting for it. It is killed with the test;
// its log is printed if the test fails.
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

// Relaunch starts the member again, once its process has ended, with its
// options as they are now, and does not wait for it.
func (m *Member) Relaunch() {
	m.t.Helper()
	if m.Running() {
		m.t.Fatalf("%s %s is to start again while it runs", m.Binary.Name, m.Name)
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

// Restart is Relaunch that waits until the member is ready.
func (m *Member) Restart() {
	m.t.Helper()
	m.Relaunch()
	m.WaitReady()
}

// WaitReady is Ready that fails the test.
func (m *Member) WaitReady() {
	m.t.Helper()
	if err := m.Ready(ReadyTimeout); err != nil {
		m.t.Fatalf("%s: %v", m.Name, err)
	}
}

// Ready waits until the server says that it is ready, has ended, or the time
// is over.
func (m *Member) Ready(within time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	p := m.current()
	for pause := 10 * time.Millisecond; ; pause = min(pause*5/4, 100*time.Millisecond) { // an election may take seconds
		err := m.ready(ctx)
		select {
		case <-p.exited: // if there is an answer, another server is at the port
			return fmt.Errorf("%s ended before it was ready: %s", m.Binary.Name, m.current().cmd.ProcessState)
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

// ready asks once, and wants the versions of cluster and storage settled too:
// until then answers of a fresh server change by themselves. A server that was
// restarted under a CORRUPT alarm answers calls, though its page says no.
func (m *Member) ready(ctx context.Context) error {
	path := "/readyz?exclude=data_corruption"
	if m.Learner {
		path = "/livez"
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second) // then it is asked anew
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
