package daemon

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/config"
	"kvd/internal/logging"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
)

// configured returns a configuration that consists only of flags.
func configured(t testing.TB, args ...string) *config.Config {
	t.Helper()
	c := testkit.Value(config.Load(args, nil, func(string) ([]byte, error) { return nil, nil }))(t)
	return c
}

// flags returns the flags of a member that listens on ports chosen by the kernel.
func flags(dir string, more ...string) []string {
	return append([]string{
		"--config-file=/dev/null", "--name=n1", "--data-dir=" + dir,
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
		"--listen-peer-urls=http://127.0.0.1:0", "--initial-advertise-peer-urls=http://127.0.0.1:2",
		"--listen-metrics-urls=http://127.0.0.1:0",
	}, more...)
}

// records stores log records so that tests can wait for them.
type records struct {
	mu    sync.Mutex
	all   []slog.Record
	grown chan struct{} // closed and replaced on every record
}

func newRecords() *records { return &records{grown: make(chan struct{})} }

func (r *records) Enabled(context.Context, slog.Level) bool { return true }
func (r *records) WithAttrs([]slog.Attr) slog.Handler       { return r }
func (r *records) WithGroup(string) slog.Handler            { return r }

func (r *records) Handle(_ context.Context, rec slog.Record) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = append(r.all, rec)
	close(r.grown)
	r.grown = make(chan struct{})
	return nil
}

// find returns the n-th record (counting from 0) with the given message, if it exists yet.
func (r *records) find(message string, n int) (slog.Record, bool, <-chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, rec := range r.all {
		if rec.Message == message {
			if n == 0 {
				return rec, true, nil
			}
			n--
		}
	}
	return slog.Record{}, false, r.grown
}

// wait waits for the n-th record with a message.
func (r *records) wait(t testing.TB, message string, n int) slog.Record {
	t.Helper()
	limit := time.After(testkit.Timeout)
	for {
		rec, ok, grown := r.find(message, n)
		if ok {
			return rec
		}
		select {
		case <-grown:
		case <-limit:
			t.Fatalf("never logged: %s\n%s", message, r)
		}
	}
}

func (r *records) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var b strings.Builder
	h := logging.NewTextHandler(&b, slog.LevelDebug)
	for _, rec := range r.all {
		h.Handle(context.Background(), rec)
	}
	return b.String()
}

// field returns a record's attribute as text.
func field(rec slog.Record, key string) string {
	text := ""
	rec.Attrs(func(a slog.Attr) bool {
		if a.Key == key {
			text = a.Value.String()
		}
		return true
	})
	return text
}

// instance is a daemon that runs in the test's process.
type instance struct {
	log    *records
	reload chan Reload
	level  *logging.Logger
	config *config.Config
	cancel context.CancelFunc
	ended  chan struct{}
	err    error // the result of Run; valid once ended is closed
}

func run(t testing.TB, in Inputs) *instance {
	t.Helper()
	d := &instance{log: newRecords(), reload: make(chan Reload, 1), ended: make(chan struct{})}
	d.level = logging.To(d.log)
	in.Logger, in.Reload = d.level, d.reload
	d.config = in.Config
	ctx, cancel := context.WithCancel(context.Background())
	d.cancel = cancel
	go func() {
		defer close(d.ended)
		d.err = Run(ctx, in)
	}()
	t.Cleanup(func() {
		cancel()
		<-d.ended
		if t.Failed() {
			t.Logf("its log:\n%s", d.log)
		}
	})
	return d
}

// start runs a daemon and waits until it is ready.
func start(t testing.TB, args ...string) *instance {
	t.Helper()
	d := run(t, Inputs{Config: configured(t, args...), Version: "1.2.3"})
	d.ready(t)
	return d
}

func (in *instance) ready(t testing.TB) {
	t.Helper()
	in.log.wait(t, "ready to serve client requests", 0)
}

// stop stops the daemon and returns the result of Run.
func (in *instance) stop(t testing.TB) error {
	t.Helper()
	in.cancel()
	return in.wait(t)
}

func (in *instance) wait(t testing.TB) error {
	t.Helper()
	select {
	case <-in.ended:
		return in.err
	case <-time.After(testkit.Timeout):
		t.Fatalf("it does not end\n%s", in.log)
		return nil
	}
}

// client returns the daemon's client address.
func (in *instance) client(t testing.TB) string {
	t.Helper()
	return field(in.log.wait(t, "ready to serve client requests", 0), "address")
}

// url returns the named URL from the log line that lists the daemon's listeners.
func (in *instance) url(t testing.TB, key string) string {
	t.Helper()
	return strings.Trim(field(in.log.wait(t, "now serving peer/client/metrics", 0), key), "[]")
}

func (in *instance) dial(t testing.TB) *clientv3.Client {
	t.Helper()
	return dial(t, in.client(t))
}

func dial(t testing.TB, address string) *clientv3.Client {
	t.Helper()
	c := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop(), DialTimeout: testkit.Timeout}))(t)
	t.Cleanup(func() { c.Close() })
	return c
}

func put(t testing.TB, c *clientv3.Client, key, value string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	_, err := c.Put(ctx, key, value)
	return err
}

func get(t testing.TB, c *clientv3.Client, key string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	r := testkit.Value(c.Get(ctx, key))(t)
	if len(r.Kvs) == 0 {
		return ""
	}
	return string(r.Kvs[0].Value)
}

// httpGet sends a GET request, which the functions in more may modify first.
func httpGet(t testing.TB, url string, more ...func(*http.Request)) (status int, head http.Header, body string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	r := testkit.Value(http.NewRequestWithContext(ctx, http.MethodGet, url, nil))(t)
	for _, change := range more {
		change(r)
	}
	return roundTrip(t, http.DefaultClient, r)
}

func roundTrip(t testing.TB, c *http.Client, r *http.Request) (status int, head http.Header, body string) {
	t.Helper()
	answer := testkit.Value(c.Do(r))(t)
	defer answer.Body.Close()
	b := testkit.Value(io.ReadAll(answer.Body))(t)
	return answer.StatusCode, answer.Header, string(b)
}

// manager is a fake service manager that records the notifications it receives.
type manager struct {
	conn  *net.UnixConn
	told  chan string
	heard []string
}

// socketDir returns a directory with a short path. If TMPDIR is long, a socket path that included
// the test's name would exceed the length limit.
func socketDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "kvd-") //nolint:usetesting // TempDir's path includes the test's name
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// newManager returns a manager and a notifier that sends to it.
func newManager(t *testing.T) (*manager, systemd.Notifier) {
	t.Helper()
	path := filepath.Join(socketDir(t), "notify")
	conn := testkit.Value(net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"}))(t)
	m := &manager{conn: conn, told: make(chan string, 10_000)}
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
	t.Setenv("NOTIFY_SOCKET", path)
	return m, systemd.NewNotifier()
}

// expect waits for a notification that starts with begin and contains part.
func (m *manager) expect(t testing.TB, begin, part string) string {
	t.Helper()
	limit := time.After(testkit.Timeout)
	for {
		select {
		case text := <-m.told:
			m.heard = append(m.heard, text)
			if strings.HasPrefix(text, begin) && strings.Contains(text, part) {
				return text
			}
		case <-limit:
			t.Fatalf("no notice %q … %q among\n%s", begin, part, strings.Join(m.heard, "\n"))
		}
	}
}

// position returns the index of the first received notification that contains part, or -1.
func (m *manager) position(part string) int {
	for i, text := range m.heard {
		if strings.Contains(text, part) {
			return i
		}
	}
	return -1
}

func dialSocket(path string) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", path)
	}
}

func read(t testing.TB, path string) string {
	t.Helper()
	b := testkit.Value(os.ReadFile(path))(t)
	return string(b)
}
