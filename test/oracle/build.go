package oracle

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// A Binary is a program that the tests run.
type Binary struct {
	Name string // etcd, kvd, …
	Path string

	// ProxyPath is the kvd binary that runs as a proxy in front of this server. If it is empty, there is no proxy,
	// unless KVD_TEST_PROXY is set and the server is not etcd. The proxy listens at the ClientURL and also gets the
	// server's flags.
	ProxyPath string
}

// Etcd returns the reference server.
func Etcd(t testing.TB) Binary { return etcdCommand(t, "etcd", "go.etcd.io/etcd/server/v3") }

// Etcd35Latest is etcd 3.5, at the release that tools/etcd35/go.mod names.
func Etcd35Latest(t testing.TB) Binary { return olderEtcd(t, "etcd35_latest", "etcd35") }

// Etcd36 is etcd 3.6, at the release that tools/etcd36/go.mod names.
func Etcd36(t testing.TB) Binary { return olderEtcd(t, "etcd36", "etcd36") }

// DebianEtcd returns Debian's etcd of a minor version: 3.4.23 from Debian 12, or 3.5.16 from
// Debian 13. It skips the test if the binary was not downloaded.
func DebianEtcd(t testing.TB, version string) Binary {
	t.Helper()
	name, digits := "etcd-"+version, strings.ReplaceAll(version, ".", "")
	cached := filepath.Join(testkit.Value(root())(t), ".cache", "bin", name)
	path, err := filepath.Abs(cmp.Or(os.Getenv("KVD_TEST_ETCD"+digits), cached))
	if err == nil {
		_, err = os.Stat(path)
	}
	if err != nil {
		t.Skipf(`%v; on Debian 12, "make other-etcds" downloads it`, err)
	}
	return Binary{Name: name, Path: path}
}

// toolModule returns the directory of a module in tools. Each etcd has a module of its own, so that it
// is built with the libraries of its release.
func toolModule(t testing.TB, name string) string {
	t.Helper()
	return filepath.Join(filepath.Dir(testkit.Value(root())(t)), "tools", name)
}

// olderEtcd builds the etcd that a module in tools requires.
func olderEtcd(t testing.TB, name, moduleName string) Binary {
	t.Helper()
	const pkg = "go.etcd.io/etcd/server/v3"
	module := toolModule(t, moduleName)
	_, rest, _ := strings.Cut(testkit.Read(t, filepath.Join(module, "go.mod")), pkg+" v")
	version, _, _ := strings.Cut(rest, " ")
	return buildOnce(t, name, "etcd-"+version, module, pkg)
}

// Etcdctl returns etcd's command-line client.
func Etcdctl(t testing.TB) Binary { return etcdCommand(t, "etcdctl", "go.etcd.io/etcd/etcdctl/v3") }

// Etcdutl is etcd's tool for data directories and snapshots.
func Etcdutl(t testing.TB) Binary { return etcdCommand(t, "etcdutl", "go.etcd.io/etcd/etcdutl/v3") }

// Kvd returns the server under test, built from the parent module.
func Kvd(t testing.TB) Binary { return kvdCommand(t, "kvd") }

// Previous returns the kvd of the previous release, which the Makefile builds from its commit.
func Previous(t testing.TB) Binary { return previousCommand(t, "kvd") }

// PreviousKvctl returns the kvctl of the previous release.
func PreviousKvctl(t testing.TB) Binary { return previousCommand(t, "kvctl") }

func previousCommand(t testing.TB, name string) Binary {
	t.Helper()
	path := filepath.Join(testkit.Value(root())(t), ".cache", name+"-previous")
	if _, err := os.Stat(path); err != nil {
		t.Fatalf(`%v; "make previous-release" builds it`, err)
	}
	return Binary{Name: "previous", Path: path}
}

// KvdWithLowThresholds is kvd built with the tag lowthresholds: see package threshold.
func KvdWithLowThresholds(t testing.TB) Binary {
	t.Helper()
	bin := build(t, "kvd_low", func(dir, _ string) (string, error) {
		path := filepath.Join(dir, ".cache", "kvd-low")
		return path, compile(filepath.Dir(dir), path, "-tags=lowthresholds", "kvd/cmd/kvd")
	})
	bin.Name = "kvd"
	return bin
}

// UnderTest is kvd, or the server that KVD_COMPAT_TARGET names.
func UnderTest(t testing.TB) Binary {
	if path := os.Getenv("KVD_COMPAT_TARGET"); path != "" {
		return Binary{Name: "target", Path: path}
	}
	return Kvd(t)
}

// Kvctl returns kvd's command-line client, built from the parent module.
func Kvctl(t testing.TB) Binary { return kvdCommand(t, "kvctl") }

// s3Server is built separately from this module, because it has many dependencies of its own and would raise the
// versions of those that it shares with kvd.
const s3Server = "github.com/versity/versitygw/cmd/versitygw@v1.8.0"

// S3 is a server with S3's API that checks signatures.
func S3(t testing.TB) Binary {
	t.Helper()
	return build(t, "s3", func(_, cache string) (string, error) {
		_, version, _ := strings.Cut(s3Server, "@")
		path := filepath.Join(cache, "versitygw-"+version)
		if _, err := os.Stat(path); err == nil {
			return path, nil
		}
		cmd := exec.Command("go", "install", "-ldflags=-s -w", s3Server)
		cmd.Env = append(os.Environ(), "GOBIN="+cache)
		if out, err := cmd.CombinedOutput(); err != nil {
			return "", fmt.Errorf("go install %s: %w\n%s", s3Server, err, out)
		}
		return path, os.Rename(filepath.Join(cache, "versitygw"), path)
	})
}

// GrpcJS is the npm package of the gRPC client for Node.js.
const GrpcJS = "@grpc/grpc-js@1.14.7"

// NodeModules returns a node_modules directory that holds an npm package, given as NAME@VERSION. It
// installs the package once, and skips the test if npm is missing or fails.
func NodeModules(t testing.TB, pkg string) string {
	t.Helper()
	cache := filepath.Join(testkit.Value(root())(t), ".cache", "npm")
	unlock := testkit.Value(Lock(cache))(t)
	defer unlock()
	prefix := filepath.Join(cache, filepath.Base(pkg))
	modules := filepath.Join(prefix, "node_modules")
	name := pkg[:strings.LastIndex(pkg, "@")]
	if _, err := os.Stat(filepath.Join(modules, name)); err == nil {
		return modules
	}
	testkit.Need(t, "npm", "npm")
	install := exec.CommandContext(t.Context(), "npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix="+prefix, pkg)
	if out, err := install.CombinedOutput(); err != nil {
		t.Skipf("npm install %s: %v\n%s", pkg, err, out)
	}
	return modules
}

// built caches the results of this process's builds. kvd's binaries change between test runs, so each process
// builds them once, which Go's build cache makes fast.
var built = struct {
	sync.Mutex
	path map[string]string
	err  map[string]error // a build that failed is not tried again
}{path: map[string]string{}, err: map[string]error{}}

// etcdCommand returns one of etcd's binaries, built from the module proxy once for all test processes.
// KVD_TEST_<NAME> names an existing binary to use instead.
func etcdCommand(t testing.TB, name, pkg string) Binary {
	t.Helper()
	return buildOnce(t, name, name+"-"+Version, toolModule(t, "etcd37"), pkg)
}

// buildOnce returns the program in the cache's file, and builds it from pkg in module if it is missing.
// It takes no lock for an existing program, so that another build cannot stall a running test.
func buildOnce(t testing.TB, name, file, module, pkg string) Binary {
	t.Helper()
	path := filepath.Join(testkit.Value(root())(t), ".cache", "bin", file)
	if _, err := os.Stat(path); err == nil {
		return Binary{Name: name, Path: cmp.Or(override(name), path)}
	}
	return build(t, name, func(_, _ string) (string, error) {
		if _, err := os.Stat(path); err == nil { // Another process has built it meanwhile.
			return path, nil
		}
		return path, compile(module, path, pkg)
	})
}

// override returns the path that the environment gives for a program, or "".
func override(name string) string { return os.Getenv("KVD_TEST_" + strings.ToUpper(name)) }

// kvdCommand returns one of kvd's binaries, which each test process builds again.
func kvdCommand(t testing.TB, name string) Binary {
	t.Helper()
	return build(t, name, func(dir, _ string) (string, error) {
		path := filepath.Join(dir, ".cache", name) // not in bin, which clones may share
		return path, compile(filepath.Dir(dir), path, "kvd/cmd/"+name)
	})
}

// build finds or creates a binary under the lock that all test processes share.
func build(t testing.TB, name string, create func(dir, cache string) (string, error)) Binary {
	t.Helper()
	if path := override(name); path != "" {
		return Binary{Name: name, Path: path}
	}
	built.Lock()
	defer built.Unlock()
	if path, ok := built.path[name]; ok {
		return Binary{Name: name, Path: path}
	}
	if err := built.err[name]; err != nil {
		t.Fatalf("build %s: %v", name, err)
	}
	dir := testkit.Value(root())(t)
	cache := filepath.Join(dir, ".cache", "bin")
	unlock := testkit.Value(Lock(cache))(t)
	defer unlock()
	path, err := create(dir, cache)
	if err != nil {
		built.err[name] = err
		t.Fatalf("build %s: %v", name, err)
	}
	built.path[name] = path
	return Binary{Name: name, Path: path}
}

// Lock creates a cache directory and locks it against all other processes of this machine.
func Lock(cache string) (unlock func(), err error) {
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(filepath.Join(cache, ".lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		f.Close()
		return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
	}
	return func() { f.Close() }, nil
}

// compile builds a package, the last of args, in the module at dir. It renames the result into place, so that it
// does not disturb a running copy of the previous binary.
func compile(dir, path string, args ...string) error {
	fresh := path + ".new"
	cmd := exec.Command("go", append([]string{"build", "-buildvcs=false", "-o", fresh}, args...)...)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("go build %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return os.Rename(fresh, path)
}

// root returns the directory of the test module.
func root() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for ; ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir, nil
		}
		if dir == filepath.Dir(dir) {
			return "", fmt.Errorf("find the test module: no go.mod above the working directory")
		}
	}
}
