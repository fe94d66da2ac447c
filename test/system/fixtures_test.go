package system

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// included lists the packages that every host has beyond the minimum.
	included = "systemd,systemd-sysv,dbus,libpam-systemd,iproute2,curl,openssl,rpm"
	hosts    = "127.0.0.1 localhost\n::1 localhost ip6-localhost\n" +
		"10.78.0.1 kvd1\n10.78.0.2 kvd2\n10.78.0.3 kvd3\n10.78.0.4 client\n"
	// aptCaches are removed, because apt would read Debian's whole package index on each run.
	aptCaches = "var/cache/apt/archives/*.deb var/cache/apt/*.bin var/lib/apt/lists/*_*"
)

// debian is a release of Debian that hosts boot.
type debian struct {
	name    string
	systemd string                 // its version
	tree    func() (string, error) // the file tree that containers see below their own changes
}

func newDebian(suite, systemd, packages string) debian {
	return debian{suite, systemd, sync.OnceValues(func() (string, error) { return makeTree(suite, included+packages) })}
}

// Tests boot Debian 12 unless they name another release. Debian 11 has no procps.
var (
	debian11 = newDebian("bullseye", "247", "")
	debian12 = newDebian("bookworm", "252", ",procps")
	debian13 = newDebian("trixie", "257", ",procps,needrestart")
	debians  = []debian{debian11, debian12, debian13}
)

// makeTree builds a root file system unless it is cached. The result appears atomically, and only one process
// builds it at a time.
func makeTree(suite, included string) (string, error) {
	for _, tool := range []string{"debootstrap", "systemd-nspawn", "nsenter", "unshare", "ip"} {
		if _, err := exec.LookPath(tool); err != nil {
			return "", fmt.Errorf("%w (Debian: debootstrap, systemd-container, util-linux, iproute2)", err)
		}
	}
	if err := removeOrphanedGroups(); err != nil {
		return "", fmt.Errorf("remove what is left of an earlier run: %w", err)
	}
	cache, err := filepath.Abs("../.cache/system")
	if err != nil {
		return "", err
	}
	recipe := sha256.Sum256([]byte(suite + included + hosts + aptCaches))
	path := filepath.Join(cache, fmt.Sprintf("%s-%x", suite, recipe[:6]))
	unlock, err := oracle.Lock(cache)
	if err != nil {
		return "", err
	}
	defer unlock()
	if _, err := os.Stat(path); err == nil {
		return path, nil
	}
	making := path + ".making"
	if err := os.RemoveAll(making); err != nil {
		return "", err
	}
	if out, err := exec.Command("debootstrap", "--variant=minbase", "--include="+included, suite, making).CombinedOutput(); err != nil {
		return "", fmt.Errorf("debootstrap: %w\n%s", err, out)
	}
	if err := configureTree(making); err != nil {
		return "", err
	}
	return path, os.Rename(making, path)
}

// configureTree turns the output of debootstrap into a bootable host.
func configureTree(root string) error {
	for _, name := range []string{"var/lib/dbus/machine-id", "etc/hostname", "etc/resolv.conf"} {
		if err := os.Remove(filepath.Join(root, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	// With an empty file, each host generates its own machine ID and skips the first-boot prompts.
	if err := os.WriteFile(filepath.Join(root, "etc/machine-id"), nil, 0o444); err != nil {
		return err
	}
	for _, pattern := range strings.Fields(aptCaches) {
		found, err := filepath.Glob(filepath.Join(root, pattern))
		if err != nil {
			return err
		}
		for _, path := range found {
			if err := os.Remove(path); err != nil {
				return err
			}
		}
	}
	// A journal on disk outlives a power cut.
	if err := os.MkdirAll(filepath.Join(root, "var/log/journal"), 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(root, "etc/hosts"), []byte(hosts), 0o644)
}

// packages are what the tests install, in one directory.
type packages struct {
	dir                      string
	deb, rpm                 string // where a host has them
	clientDeb, clientRPM     string
	previousDeb, previousRPM string // of the previous release
}

// versionOf returns the version of a deb of kvd, as its programs print it.
func versionOf(deb string) string {
	version, _, _ := strings.Cut(strings.TrimPrefix(filepath.Base(deb), "kvd_"), "-1_")
	return strings.Replace(version, "~", "-", 1)
}

// collect copies the built packages to the directory that hosts see as /packages. The current version is in dist,
// and the previous release is in previous.
func collect() (packages, error) {
	p := packages{dir: filepath.Join(workdir, "packages")}
	for _, c := range []struct {
		from, to string
		path     *string
	}{
		{"system/kvd_*.deb", "dist", &p.deb},
		{"system/kvd-*.rpm", "dist", &p.rpm},
		{"system/kvctl_*.deb", "dist", &p.clientDeb},
		{"system/kvctl-*.rpm", "dist", &p.clientRPM},
		{"previous/kvd_*.deb", "previous", &p.previousDeb},
		{"previous/kvd-*.rpm", "previous", &p.previousRPM},
	} {
		found, err := filepath.Glob(filepath.Join(os.Getenv("KVD_TEST_PACKAGES"), c.from))
		if err != nil {
			return p, err
		}
		if len(found) != 1 {
			return p, fmt.Errorf("%d files are %s; make ci SUITE=hosts/system builds them", len(found), c.from)
		}
		b, err := os.ReadFile(found[0])
		if err != nil {
			return p, err
		}
		name := filepath.Join(c.to, filepath.Base(found[0]))
		*c.path = filepath.Join("/packages", name)
		if err := os.MkdirAll(filepath.Join(p.dir, c.to), 0o755); err != nil {
			return p, err
		}
		if err := os.WriteFile(filepath.Join(p.dir, name), b, 0o644); err != nil {
			return p, err
		}
	}
	return p, nil
}

var built = sync.OnceValues(collect)

// workdir is a temporary directory that is removed after the tests.
var workdir string

var withHosts = flag.Bool("hosts", false, "run the tests that boot hosts, and not those that boot none")

func TestMain(m *testing.M) {
	if os.Getenv("KVD_TEST_PACKAGES") == "" {
		fmt.Println("system: skipped; the suites packages and hosts of make ci run these tests")
		return
	}
	os.Exit(runAll(m))
}

func runAll(m *testing.M) int {
	if os.Geteuid() != 0 {
		fmt.Println("only root can install packages and boot containers")
		return 1
	}
	var err error
	if workdir, err = os.MkdirTemp("", "kvd-system-"); err != nil {
		fmt.Println(err)
		return 1
	}
	defer os.RemoveAll(workdir)
	if err := os.Chmod(workdir, 0o755); err != nil {
		fmt.Println(err)
		return 1
	}
	return m.Run()
}

// TestRootFileSystemsAreBuilt builds the hosts' root file systems. That is slow if they are not cached, so "make
// system-needs" runs this test beforehand.
func TestRootFileSystemsAreBuilt(t *testing.T) {
	for _, d := range debians {
		if _, err := os.Stat(filepath.Join(hostTree(t, d), "lib/systemd/systemd")); err != nil {
			t.Error(err)
		}
	}
}

// hostTree returns the tree of a release.
func hostTree(t testing.TB, d debian) string {
	t.Helper()
	needHosts(t)
	return testkit.Value(d.tree())(t)
}

// needHosts skips a test that boots hosts, unless -hosts is given.
func needHosts(t testing.TB) {
	t.Helper()
	if !*withHosts {
		testkit.SkipExpected(t, "it boots hosts; make ci SUITE=hosts/system runs it")
	}
}

// fixtures returns the packages as booted hosts see them.
func fixtures(t testing.TB) packages {
	t.Helper()
	needHosts(t)
	return testkit.Value(built())(t)
}

// removeOrphanedGroups removes the control groups of test processes that have exited. Their containers have exited
// with them.
func removeOrphanedGroups() error {
	groups, err := controlGroups()
	if err != nil {
		return err
	}
	for _, path := range oracle.Orphans(filepath.Join(groups, cgroupPrefix)) {
		err = errors.Join(err, removeGroup(path))
	}
	return err
}
