package record

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const withTLS = `listen-client-urls = "https://localhost:2379"
advertise-client-urls = "https://localhost:2379"
cert-file = "/c.crt"
key-file = "/c.key"
`

const withPeers = `name = "a"
listen-peer-urls = "http://10.0.0.1:2380"
initial-advertise-peer-urls = "http://10.0.0.1:2380"
`

// host is a directory with a service's configuration file, its state directories and other places for data.
type host struct {
	t       *testing.T
	root    string
	environ []string
}

func newHost(t *testing.T) *host {
	return &host{t: t, root: testkit.Value(filepath.EvalSymlinks(t.TempDir()))(t)}
}

func (h *host) path(name string) string { return filepath.Join(h.root, name) }

func (h *host) write(name, text string) {
	testkit.Must(h.t, os.MkdirAll(filepath.Dir(h.path(name)), 0o700))
	testkit.Must(h.t, os.WriteFile(h.path(name), []byte(text), 0o600))
}

func (h *host) configure(text string) { h.write("kvd.toml", strings.ReplaceAll(text, "ROOT", h.root)) }

func (h *host) remove(name string) { testkit.Must(h.t, os.RemoveAll(h.path(name))) }

func (h *host) move(from, to string) { testkit.Must(h.t, os.Rename(h.path(from), h.path(to))) }

func (h *host) config() *config.Config {
	environ := append([]string{"STATE_DIRECTORY=" + h.path("kvd"), "KVD_CONFIG_FILE=" + h.path("kvd.toml")}, h.environ...)
	return testkit.Value(config.Load(nil, environ, os.ReadFile))(h.t)
}

// createData creates a member where the configuration expects it, last written at the given time.
func (h *host) createData(written time.Time) {
	paths := h.config().Paths()
	testkit.Must(h.t, os.MkdirAll(paths.Snap, 0o700))
	testkit.Must(h.t, os.WriteFile(paths.Database, nil, 0o600))
	log := testkit.Value(wal.Create(paths.Log, wal.Identity{Member: 0xa, Cluster: 0xb}, wal.Options{SegmentBytes: 4096}))(h.t)
	testkit.Must(h.t, log.Close())
	for _, segment := range testkit.Value(filepath.Glob(paths.Log + "/*.wal"))(h.t) {
		testkit.Must(h.t, os.Chtimes(segment, written, written))
	}
}

// editRecord replaces text in the record, for states that would need a real mount.
func (h *host) editRecord(from, to string) {
	text := testkit.Value(os.ReadFile(h.path("kvd-rejoin/" + fileName)))(h.t)
	h.write("kvd-rejoin/"+fileName, strings.ReplaceAll(string(text), from, to))
}

// unmount makes the record say that a file system was mounted at the default data directory.
func (h *host) unmount() {
	h.editRecord(fmt.Sprintf(`"mount": %q`, datadir.MountPointOf(h.root)), fmt.Sprintf(`"mount": %q`, h.path("kvd")))
	h.remove("kvd/member")
}

func (h *host) check() error { return Check(h.path("kvd-rejoin"), h.config()) }

func TestAStartMustNotLeaveDataOrTLSBehind(t *testing.T) {
	written := time.Date(2020, 1, 2, 3, 4, 5, 600, time.UTC)
	const elsewhere, sample = `data-dir = "ROOT/disk"`, "# name = \"default\"\n"
	for name, c := range map[string]struct {
		before string
		change func(h *host)
		want   string // a part of the error, or "" if the start is permitted
	}{
		"a restart":         {withTLS, func(*host) {}, ""},
		"wiped in place":    {withTLS, func(h *host) { h.remove("kvd") }, ""},
		"restored in place": {"", func(h *host) { h.remove("kvd"); h.createData(written.Add(-time.Hour)) }, ""},
		"moved":             {"", func(h *host) { h.move("kvd", "disk"); h.configure(elsewhere) }, ""},
		"wiped and moved":   {"", func(h *host) { h.remove("kvd"); h.configure(elsewhere) }, ""},
		"copied":            {"", func(h *host) { h.configure(elsewhere); h.createData(written); h.write("disk/member/kvd/origin", "") }, ""},
		"copied with tar":   {"", func(h *host) { h.configure(elsewhere); h.createData(written.Truncate(time.Second)) }, ""},
		"prepared to rejoin": {"", func(h *host) {
			h.configure(elsewhere)
			h.write("disk/"+bootstrap.RejoinFile, "{}")
		}, ""},
		"another data-dir": {"", func(h *host) { h.configure(elsewhere) }, "kvd, which still exists; now data-dir ROOT/disk holds no member"},
		"another wal-dir":  {"", func(h *host) { h.configure(`wal-dir = "ROOT/wal"`) }, "with wal-dir ROOT/wal holds no member"},
		"an older copy":    {"", func(h *host) { h.configure(elsewhere); h.createData(written.Add(-time.Millisecond)) }, "holds older data"},
		"a copy of the running member": {"", func(h *host) {
			h.remove("kvd")
			h.createData(written.Add(time.Hour))
			h.configure(elsewhere)
			h.createData(written.Add(time.Minute))
			h.write("disk/member/kvd/origin", "")
		}, "holds older data"},
		"restored beside the running member": {"", func(h *host) {
			h.remove("kvd")
			h.createData(written.Add(time.Hour))
			h.configure(elsewhere)
			h.createData(written.Add(time.Minute))
		}, ""},
		"a link in its place": {"", func(h *host) {
			h.move("kvd", "disk")
			testkit.Must(h.t, os.Symlink("disk", h.path("kvd")))
		}, ""},

		"unmounted":                 {"", (*host).unmount, "a file system at ROOT/kvd, which is not mounted"},
		"unmounted above a copy":    {"", func(h *host) { h.unmount(); h.createData(written.Add(-time.Hour)) }, "which is not mounted"},
		"moved off its file system": {"", func(h *host) { h.unmount(); h.createData(written) }, ""},
		"mounted over": {"", func(h *host) {
			h.editRecord(fmt.Sprintf(`"mount": %q`, datadir.MountPointOf(h.root)), `"mount": "/proc"`)
			h.remove("kvd/member")
		}, "a file system has since been mounted"},

		"TLS edited out":              {withTLS + `name = "a"`, func(h *host) { h.configure(`name = "a"`) }, ""},
		"TLS moved":                   {`client-crl-file = "/a"`, func(h *host) { h.configure(""); h.environ = []string{"KVD_CLIENT_CRL_FILE=/a"} }, ""},
		"other settings lost":         {`log-level = "debug"`, func(h *host) { h.configure(sample); h.remove("kvd") }, ""},
		"name lost, with data":        {`name = "a"`, func(h *host) { h.configure(sample) }, ""},
		"name and data lost":          {`name = "a"`, func(h *host) { h.configure(sample); h.remove("kvd") }, ""},
		"TLS and data lost":           {withTLS, func(h *host) { h.configure(sample); h.remove("kvd") }, "weaker TLS"},
		"a peer's name and data lost": {withPeers, func(h *host) { h.configure(sample); h.remove("kvd") }, "as a new cluster"},
		"data-dir lost":               {elsewhere, func(h *host) { h.configure(sample) }, "ROOT/disk, which still exists"},
		"TLS lost":                    {withTLS, func(h *host) { h.configure(sample) }, "with cert-file, listen-client-urls from ROOT/kvd.toml, which is now missing"},
		"TLS lost, other source kept": {withTLS, func(h *host) {
			h.configure(sample)
			h.environ = []string{"KVD_LOG_LEVEL=debug"}
		}, "weaker TLS"},

		"a damaged record, with data":    {"", func(h *host) { h.editRecord("{", "") }, ""},
		"a damaged record, without data": {"", func(h *host) { h.editRecord("{", ""); h.remove("kvd") }, "cannot read"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t)
			h.configure(c.before)
			testkit.Must(t, h.check())
			h.createData(written)
			testkit.Must(t, Save(h.path("kvd-rejoin"), h.config(), datadir.Member))
			c.change(h)
			err := h.check()
			if c.want == "" {
				testkit.Must(t, err)
				return
			}
			testkit.Contains(t, fmt.Sprint(err), strings.ReplaceAll(c.want, "ROOT", h.root), "run 'rm "+h.path("kvd-rejoin/service.json'"))
			if retried := errors.Is(err, ErrNotMounted); retried != strings.HasPrefix(name, "unmounted") {
				t.Errorf("retried: %t", retried)
			}
			h.remove("kvd-rejoin/service.json")
			testkit.Must(t, h.check())
		})
	}
}

func TestAProxyWithoutItsSettingsDoesNotBecomeAMember(t *testing.T) {
	h := newHost(t)
	h.configure("")
	h.environ = []string{"KVD_PROXY=on", "KVD_PROXY_ENDPOINTS=http://127.0.0.1:1"}
	testkit.Must(t, Save(h.path("kvd-rejoin"), h.config(), datadir.Proxy))
	testkit.Must(t, h.check())
	h.environ = nil
	testkit.Contains(t, fmt.Sprint(h.check()), "with proxy from the environment")
}

func TestTLSIsNotLostWithOneOfSeveralEnvironmentFiles(t *testing.T) {
	h := newHost(t)
	h.configure("")
	h.createData(time.Now())
	const other = "KVD_LOG_LEVEL=debug"
	h.environ = []string{
		other, "KVD_LISTEN_CLIENT_URLS=https://localhost:2379", "KVD_ADVERTISE_CLIENT_URLS=https://localhost:2379",
		"KVD_CERT_FILE=/c.crt", "KVD_KEY_FILE=/c.key",
	}
	testkit.Must(t, Save(h.path("kvd-rejoin"), h.config(), datadir.Member))
	h.environ = []string{other}
	testkit.Contains(t, fmt.Sprint(h.check()), "weaker TLS")
	h.environ = []string{other, "KVD_LISTEN_CLIENT_URLS=http://localhost:2379", "KVD_ADVERTISE_CLIENT_URLS=http://localhost:2379"}
	testkit.Must(t, h.check())
}

func TestAHostThatAnOlderVersionSetUpNeedsItsSettings(t *testing.T) {
	for file, want := range map[string]string{
		"kvd-takeover/takeover.json": "'kvd takeover' has run on this host",
		"kvd/tls/peer.crt":           "set up by 'kvd cluster'",
	} {
		h := newHost(t)
		h.configure("")
		h.createData(time.Now())
		h.write(file, "")
		testkit.Contains(t, fmt.Sprint(h.check()), want, "set data-dir")
		h.configure(`data-dir = "ROOT/kvd"`)
		testkit.Must(t, h.check())
	}
}

func TestTheGuardedOptionsExist(t *testing.T) {
	usage := config.Usage(nil)
	for _, option := range slices.AppendSeq(identityOptions(), maps.Keys(protections(&config.Config{}))) {
		testkit.Contains(t, usage, "--"+option+" ")
	}
}

func TestADatabaseOnAnOverlayIsNoMountPoint(t *testing.T) {
	h, layers := newHost(t), t.TempDir()
	if err := unix.Mount("layers", layers, "tmpfs", 0, ""); err != nil {
		t.Skipf("mounting needs root: %v", err)
	}
	defer unix.Unmount(layers, unix.MNT_DETACH)
	testkit.Must(t, errors.Join(os.Mkdir(layers+"/upper", 0o700), os.Mkdir(layers+"/work", 0o700)))
	options := fmt.Sprintf("lowerdir=%s,upperdir=%s/upper,workdir=%[2]s/work,xino=off", t.TempDir(), layers)
	testkit.Must(t, unix.Mount("overlay", h.root, "overlay", 0, options))
	defer unix.Unmount(h.root, unix.MNT_DETACH)
	h.configure("")
	h.createData(time.Now())
	if got := locationOf(h.config().Paths().Database).Mount; got != h.root {
		t.Errorf("the mount point is %s, want %s", got, h.root)
	}

	testkit.Must(t, Save(h.path("kvd-rejoin"), h.config(), datadir.Member))
	r := testkit.Value(read(h.path("kvd-rejoin")))(t)
	r.Database.Mount = r.Database.Path // as 1.12.0 records it
	h.write("kvd-rejoin/service.json", string(testkit.Value(json.Marshal(r))(t)))

	h.remove("kvd/member")
	testkit.Must(t, h.check())

	testkit.Must(t, os.MkdirAll(h.path("kvd/member/snap"), 0o700))
	testkit.Must(t, unix.Mount("copy", h.path("kvd/member/snap"), "tmpfs", 0, ""))
	h.createData(time.Now().Add(-time.Hour))
	testkit.Contains(t, fmt.Sprint(h.check()), "a file system has since been mounted")
}

func TestAMissingMountThatHoldsTheRecordIsNoWipedDisk(t *testing.T) {
	const fstab, entry = "etc/fstab", "/dev/b ROOT/disk ext4 nofail\n"
	for name, c := range map[string]struct {
		file, text, existing string
		isMissing            bool
	}{
		"in fstab":           {fstab, entry, "disk/other", true},
		"in a unit":          {"etc/systemd/system/disk.mount", "[Mount]\nWhere=ROOT/disk\n", "other", true},
		"other mounts":       {fstab, "#" + entry + "\n/dev/a / ext4\n/dev/c none swap\n/dev/d ROOT/di ext4\n", "other", false},
		"has run without it": {fstab, entry, "disk/record/" + fileName, false},
		"prepared to rejoin": {fstab, entry, "disk/kvd/" + bootstrap.RejoinFile, false},
	} {
		h := newHost(t)
		h.configure(`data-dir = "ROOT/disk/kvd"`)
		h.write(c.file, strings.ReplaceAll(c.text, "ROOT", h.root))
		h.write(c.existing, "{}")
		check := func() error { return CheckMounted(h.path("disk/record"), h.config(), h.path("etc")) }
		if err := check(); errors.Is(err, ErrNotMounted) != c.isMissing {
			t.Errorf("%s: %v", name, err)
		}
		h.createData(time.Now())
		testkit.Must(t, check())
	}
}

func TestAStartDuringTheRollbacksRemedyLosesNothing(t *testing.T) {
	h := newHost(t)
	dir := h.path("kvd-rejoin")
	h.configure("")
	wanted := h.config()
	serve := func(at time.Time) {
		h.remove("disk")
		h.createData(at)
		h.write("disk/member/kvd/origin", "")
		testkit.Must(t, Save(dir, h.config(), datadir.Member))
	}
	copyData := func() {
		h.remove("kvd")
		testkit.Output(t, "cp", "-a", h.path("disk"), h.path("kvd"))
	}
	h.configure(`data-dir = "ROOT/disk"`)
	serve(time.Now().Add(-time.Hour))
	testkit.Contains(t, fmt.Sprint(CheckLatest(dir, wanted)), "cp -a", "keep the original")
	copyData()
	testkit.Must(t, h.check())
	serve(time.Now())
	h.configure("")
	testkit.Contains(t, fmt.Sprint(h.check()), "holds older data")
	testkit.Contains(t, fmt.Sprint(CheckLatest(dir, wanted)), "holds older data")
	copyData()
	testkit.Must(t, errors.Join(h.check(), CheckLatest(dir, wanted)))
}
