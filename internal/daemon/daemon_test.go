package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"

	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

func TestTwoMembersShareOneProcess(t *testing.T) {
	dirs := []string{t.TempDir(), t.TempDir()}
	var both []*instance
	for _, dir := range dirs {
		both = append(both, start(t, flags(dir)...))
	}
	for i, d := range both {
		testkit.Must(t, put(t, d.dial(t), "k", dirs[i]))
	}
	for i, d := range both {
		if got := get(t, d.dial(t), "k"); got != dirs[i] {
			t.Errorf("member %d has %q, want its own %q", i, got, dirs[i])
		}
		_, _, metrics := httpGet(t, d.url(t, "listen-metrics-urls")+"/metrics")
		if !strings.Contains(metrics, "etcd_server_has_leader 1") || !strings.Contains(metrics, `version="1.2.3"`) {
			t.Errorf("metrics of member %d:\n%s", i, metrics)
		}
	}
	testkit.Must(t, both[0].stop(t))
	if got := get(t, both[1].dial(t), "k"); got != dirs[1] {
		t.Errorf("after the other stopped: %q", got)
	}
	again := start(t, flags(dirs[0])...)
	if got := get(t, again.dial(t), "k"); got != dirs[0] {
		t.Errorf("after a restart: %q", got)
	}
	again.log.wait(t, "restarting local member", 0)
}

func TestStartupLogsEtcdsMessages(t *testing.T) {
	d := start(t, flags(t.TempDir())...)
	d.log.wait(t, "set initial cluster version", 0) // This may be logged before or after the member is ready.
	testkit.Must(t, d.stop(t))
	at := -1
	for _, message := range []string{
		"starting local member", "now serving peer/client/metrics", "published local member to cluster through raft",
		"ready to serve client requests",
		"serving client traffic insecurely, to this host only", "stopping", "stopped",
	} {
		i := slices.IndexFunc(d.log.all, func(r slog.Record) bool { return r.Message == message })
		if i <= at {
			t.Errorf("%q is at %d, after one at %d", message, i, at)
		}
		at = i
	}
	for _, r := range d.log.all {
		keys := map[string]bool{}
		r.Attrs(func(a slog.Attr) bool {
			if keys[a.Key] {
				t.Errorf("%s: %s twice", r.Message, a.Key)
			}
			keys[a.Key] = true
			return true
		})
	}
}

func TestHTTPIsServedAsConfigured(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--host-whitelist=127.0.0.1", "--cors=http://page.example:8080")...)
	d.log.wait(t, "set initial cluster version", 0) // This may be logged before or after the member is ready.
	base := "http://" + d.client(t)
	for path, want := range map[string]int{
		"/version": 200, "/health": 200, "/livez": 200, "/readyz": 200, "/metrics": 200, "/kvd/version": 200,
		"/debug/pprof/": 404, "/nothing": 404,
		"/v3/kv/range": 501, "/v3beta/kv/range": 501, // etcd also rejects a GET.
	} {
		if got, _, body := httpGet(t, base+path); got != want {
			t.Errorf("%s: %d, want %d: %s", path, got, want, body)
		}
	}
	if got, _, _ := httpGet(t, base+"/version", func(r *http.Request) { r.Host = "evil.example" }); got != http.StatusMisdirectedRequest {
		t.Errorf("another host: %d", got)
	}
	_, head, _ := httpGet(t, base+"/version", func(r *http.Request) { r.Header.Set("Origin", "http://page.example:8080") })
	if got := head.Get("Access-Control-Allow-Origin"); got != "http://page.example:8080" {
		t.Errorf("the page may not read: %q", got)
	}
	_, _, body := httpGet(t, base+"/version")
	if body != `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}` {
		t.Error(body)
	}
	_, _, body = httpGet(t, d.url(t, "listen-peer-urls")+"/members")
	if !strings.Contains(body, `"name":"n1"`) {
		t.Error(body)
	}
}

func TestProfilesAreServedOnlyIfEnabled(t *testing.T) {
	for flag, want := range map[string]int{"--enable-pprof": http.StatusOK, "--log-level=debug": http.StatusNotFound} {
		d := start(t, flags(t.TempDir(), flag)...)
		if got, _, _ := httpGet(t, "http://"+d.client(t)+"/debug/pprof/"); got != want {
			t.Errorf("%s: %d", flag, got)
		}
		testkit.Must(t, d.stop(t))
	}
}

func TestPlaintextBeyondLoopbackCausesAWarning(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--listen-client-http-urls=http://0.0.0.0:0")...)
	if traffic := field(d.log.wait(t, "serving client traffic insecurely; this is strongly discouraged!", 0), "traffic"); traffic != "http" {
		t.Errorf("the port for %s is warned of", traffic)
	}
}

func TestHTTPCanUseSeparatePorts(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--listen-client-http-urls=http://127.0.0.1:0")...)
	testkit.Must(t, put(t, d.dial(t), "k", "v"))
	web := field(d.log.wait(t, "serving client traffic insecurely, to this host only", 1), "address")
	if got, _, _ := httpGet(t, "http://"+web+"/version"); got != http.StatusOK {
		t.Errorf("its own port: %d", got)
	}
	if r, err := http.Get("http://" + d.client(t) + "/version"); err == nil {
		r.Body.Close()
		t.Errorf("the gRPC port answers HTTP/1 with %d", r.StatusCode)
	}
}

// lockDatabase locks a member's database, as another server would.
func lockDatabase(t *testing.T, dir string) (release func()) {
	t.Helper()
	db := testkit.Value(os.OpenFile(filepath.Join(dir, "member", "snap", "db"), os.O_RDWR, 0))(t)
	testkit.Must(t, unix.Flock(int(db.Fd()), unix.LOCK_EX))
	t.Cleanup(func() { db.Close() })
	return func() { db.Close() }
}

func TestMetricsAreServedBeforeTheMemberIsOpen(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, start(t, flags(dir)...).stop(t))
	release := lockDatabase(t, dir)
	port := filepath.Join(t.TempDir(), "metrics")
	d := run(t, Inputs{Config: configured(t, flags(dir, "--listen-metrics-urls=unix://"+port)...)})
	web := &http.Client{Transport: &http.Transport{DialContext: dialSocket(port), DisableKeepAlives: true}}
	readyz := func() (int, string) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://m/readyz", nil))(t)
		status, _, body := roundTrip(t, web, r)
		return status, body
	}
	testkit.Eventually(t, "the metrics port is open", func() bool {
		conn, err := net.Dial("unix", port)
		if err == nil {
			conn.Close()
		}
		return err == nil
	})
	testkit.Eventually(t, "the start tells how far it is", func() bool {
		status, body := readyz()
		return status == http.StatusServiceUnavailable && strings.Contains(body, "not open yet: opening the database")
	})
	release()
	d.ready(t)
	if status, body := readyz(); status != http.StatusOK {
		t.Errorf("%d: %s", status, body)
	}
}

func TestStopDuringStartupIsNotAnError(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, start(t, flags(dir)...).stop(t))
	lockDatabase(t, dir)
	manager, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(dir)...), Notifier: notifier})
	manager.expect(t, "STATUS=opening the database", "")
	began := time.Now()
	testkit.Must(t, d.stop(t))
	if took := time.Since(began); took > openGrace+testkit.Timeout/4 {
		t.Errorf("it took %v", took)
	}
	manager.expect(t, "STOPPING=1", "")
	if manager.position("READY=1") >= 0 {
		t.Error("it said that it was ready")
	}
}

func TestTheServiceManagerIsNotifiedInOrder(t *testing.T) {
	manager, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir())...), Notifier: notifier})
	ready := manager.expect(t, "READY=1", "STATUS=leader, term 2, 1 of 1 members up, ")
	if !strings.Contains(ready, " of 2.1 GB in use, revision 1") {
		t.Error(ready)
	}
	for _, part := range []string{"STATUS=opening the ports", "STATUS=opening the database"} {
		if manager.position(part) < 0 {
			t.Errorf("nothing of %q in %q", part, manager.heard)
		}
	}
	if manager.position("EXTEND_TIMEOUT_USEC=") >= 0 {
		t.Errorf("it extended the start timeout: %q", manager.heard)
	}
	testkit.Must(t, put(t, d.dial(t), "k", "v"))
	manager.expect(t, "STATUS=leader", "revision 2") // The status is updated without a reload.
	d.reload <- Reload{Config: configured(t, flags("elsewhere", "--log-level=warn")...)}
	manager.expect(t, "RELOADING=1\nMONOTONIC_USEC=", "")
	manager.expect(t, "READY=1", "STATUS=leader")
	testkit.Must(t, d.stop(t))
	manager.expect(t, "STOPPING=1", "")
	manager.expect(t, "STATUS=stopping: replica", "")
	manager.expect(t, "STATUS=stopping: closing the WAL and the database", "")
}

func TestReloadAppliesTheLogLevelAndListsOtherChanges(t *testing.T) {
	dir := t.TempDir()
	d := start(t, flags(dir)...)
	for i, change := range []struct {
		more    []string
		changed string
		later   string
	}{
		{[]string{"--log-level=debug", "--max-txn-ops=7"}, "[log-level]", "[max-txn-ops]"},
		{[]string{"--log-level=debug", "--max-txn-ops=7"}, "[]", "[max-txn-ops]"}, // still requires a restart
		{[]string{"--max-txn-ops=7"}, "[log-level]", "[max-txn-ops]"},
	} {
		d.reload <- Reload{Config: configured(t, flags(dir, change.more...)...)}
		rec := d.log.wait(t, "reloaded the configuration", i)
		later := d.log.wait(t, "some changes need a restart", i)
		if got := field(rec, "changed"); got != change.changed {
			t.Errorf("%d: changed %s, want %s", i, got, change.changed)
		}
		if got := field(later, "options"); got != change.later {
			t.Errorf("%d: later %s, want %s", i, got, change.later)
		}
	}
	for i, again := range []Reload{
		{Err: errors.New("line 3: no such option")},
	} {
		d.reload <- again
		d.log.wait(t, "failed to reload the configuration; the previous configuration stays in effect", i)
		if got := d.level.Level().String(); got != "INFO" {
			t.Errorf("%d: the level is %s", i, got)
		}
	}
}

// failingFS is a file system whose fsync can be made to fail.
type failingFS struct {
	vfs.OS
	broken *atomic.Bool
}

func (b failingFS) Open(name string, flag int, perm os.FileMode) (vfs.File, error) {
	f, err := b.OS.Open(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return failingFile{f, b.broken, name}, nil
}

type failingFile struct {
	vfs.File
	broken *atomic.Bool
	name   string
}

func (f failingFile) Datasync() error {
	if f.broken.Load() {
		return &os.PathError{Op: "fdatasync", Path: f.name, Err: unix.EIO}
	}
	return f.File.Datasync()
}

func TestFailedFsyncStopsTheMemberWithoutAcknowledging(t *testing.T) {
	dir := t.TempDir()
	broken := &atomic.Bool{}
	manager, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(dir)...), Files: failingFS{broken: broken}, Notifier: notifier})
	d.ready(t)
	c := d.dial(t)
	testkit.Must(t, put(t, c, "before", "v"))
	acknowledged := make(chan error, 8)
	broken.Store(true)
	for range cap(acknowledged) {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			defer cancel()
			_, err := c.Put(ctx, "after", "v")
			acknowledged <- err
		}()
	}
	err := d.wait(t)
	if !errors.Is(err, unix.EIO) || !strings.Contains(err.Error(), ".wal") || !strings.Contains(err.Error(), "the disk failed") {
		t.Errorf("%v", err)
	}
	for range cap(acknowledged) {
		if err := <-acknowledged; err == nil {
			t.Error("a put was acknowledged that is not on disk")
		}
	}
	manager.expect(t, "STATUS=failed: ", "fdatasync")
	if manager.position("STOPPING=1") >= 0 {
		t.Error("it took leave as if nothing had happened")
	}
}

func TestWriteFailureDuringShutdownIsAnError(t *testing.T) {
	broken := &atomic.Bool{}
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir())...), Files: failingFS{broken: broken}})
	d.ready(t)
	testkit.Must(t, put(t, d.dial(t), "k", "v"))
	broken.Store(true) // The WAL still has to write a commit index.
	if err := d.stop(t); !errors.Is(err, unix.EIO) {
		t.Errorf("%v", err)
	}
}

// The other members of the cluster never start.
func TestForceNewClusterRestoresQuorumOnOneMember(t *testing.T) {
	dir := t.TempDir()
	trio := "--initial-cluster=n1=http://127.0.0.1:2,n2=http://127.0.0.1:3,n3=http://127.0.0.1:4"
	d := run(t, Inputs{Config: configured(t, flags(dir, trio)...)})
	d.log.wait(t, "now serving peer/client/metrics", 0)
	testkit.Must(t, d.stop(t))
	for range 2 { // The option may remain set.
		d = start(t, flags(dir, trio, "--force-new-cluster")...)
		c := d.dial(t)
		testkit.Must(t, put(t, c, "k", "v"))
		list := testkit.Value(c.MemberList(t.Context()))(t)
		if len(list.Members) != 1 || list.Members[0].PeerURLs[0] != "http://127.0.0.1:2" || list.Members[0].Name != "n1" {
			t.Errorf("members %v", list.Members)
		}
		testkit.Must(t, d.stop(t))
	}
	d = start(t, flags(dir)...)
	if got := get(t, d.dial(t), "k"); got != "v" {
		t.Errorf("k is %q", got)
	}
}

func TestUnusableSettingsAreConfigErrors(t *testing.T) {
	for _, c := range []struct {
		args []string
		part string
	}{
		{[]string{"--auth-token=jwt,sign-method=HS256"}, "auth: missing key data"},
		{[]string{"--initial-cluster=n1=http://127.0.0.1:3"}, "--initial-cluster has n1=http://127.0.0.1:3 but missing from"},
		{[]string{"--initial-cluster=n2=http://127.0.0.1:2"}, `couldn't find local name "n1"`},
	} {
		dir := filepath.Join(t.TempDir(), "data")
		err := run(t, Inputs{Config: configured(t, flags(dir, c.args...)...)}).wait(t)
		var refused *ConfigError
		if !errors.As(err, &refused) || !strings.Contains(err.Error(), c.part) {
			t.Errorf("%q: %v", c.args, err)
		}
		if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%q: something was written: %v", c.args, err)
		}
	}
}

// The proxy option decides only if the data directory is empty.
func TestDataDirectoryDecidesBetweenMemberAndProxy(t *testing.T) {
	for _, test := range []struct {
		holds, mode string
		want        datadir.Kind
	}{
		{"", "off", datadir.Empty},
		{"", "on", datadir.Proxy},
		{"", "readonly", datadir.Proxy},
		{"proxy", "off", datadir.Proxy},
		{"member", "on", datadir.Member},
		{"member", "off", datadir.Member},
	} {
		c := &config.Config{}
		c.Member.DataDir, c.Proxy.Mode = t.TempDir(), test.mode
		if test.holds != "" {
			testkit.Must(t, os.Mkdir(filepath.Join(c.Member.DataDir, test.holds), 0o700))
		}
		if got, err := kindOf(c); got != test.want || err != nil {
			t.Errorf("a directory with %q and proxy = %q: kind %d, %v, want %d", test.holds, test.mode, got, err, test.want)
		}
	}
}

func TestMissingAddressErrorListsTheHostsAddresses(t *testing.T) {
	const absent = "--listen-peer-urls=http://203.0.113.7:2380" // reserved for documentation
	err := run(t, Inputs{Config: configured(t, append(flags(t.TempDir()), absent)...)}).wait(t)
	if err == nil || !strings.Contains(err.Error(), listen.DescribeHost()+"; if its address has changed") {
		t.Errorf("it ends with %v", err)
	}
	if refused := (*ConfigError)(nil); errors.As(err, &refused) {
		t.Error("systemd would not try again when the address has come")
	}
}

// A commit beyond the mapping waits until every snapshot has ended, and reads wait behind that commit.
func TestTheDatabaseIsMappedBeyondItsQuota(t *testing.T) {
	const quota = 24 << 30
	dir := t.TempDir()
	d := start(t, flags(dir, fmt.Sprint("--quota-backend-bytes=", quota))...)
	check := func(when string) {
		t.Helper()
		var largest uint64
		for line := range strings.Lines(testkit.Read(t, "/proc/self/maps")) {
			var from, to uint64
			if _, err := fmt.Sscanf(line, "%x-%x", &from, &to); err == nil && strings.HasSuffix(line, dir+"/member/snap/db\n") {
				largest = max(largest, to-from)
			}
		}
		if largest < 2*quota {
			t.Errorf("%s, %d bytes are mapped", when, largest)
		}
	}
	check("after the start")
	testkit.Value(pb.NewMaintenanceClient(d.dial(t).ActiveConnection()).Defragment(t.Context(), &pb.DefragmentRequest{}))(t)
	check("after a defragmentation")
}
