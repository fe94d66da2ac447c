package patroni

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// waitTimeout is how long a test waits for what must happen: the host may be busy.
const waitTimeout = 3 * time.Minute

// programs holds the paths of Patroni and PostgreSQL and the user that runs them, because PostgreSQL does not
// run as root.
type programs struct {
	patroni, postgres string // a file, and a directory
	as                *syscall.Credential
}

// installed skips the test unless Patroni and PostgreSQL are installed.
func installed(t *testing.T) programs {
	t.Helper()
	path, err := exec.LookPath("patroni")
	if err != nil {
		t.Skip("skipped, as Patroni is not installed; on Debian: apt-get install patroni python3-etcd postgresql")
	}
	p := programs{patroni: path}
	servers, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // fails only for a bad pattern
	if server, err := exec.LookPath("postgres"); err == nil {
		if server, err = filepath.EvalSymlinks(server); err == nil {
			servers = append(servers, server)
		}
	}
	if len(servers) == 0 {
		t.Skip("skipped, as PostgreSQL's server is not installed; on Debian: apt-get install postgresql")
	}
	p.postgres = filepath.Dir(servers[len(servers)-1])
	if os.Geteuid() != 0 {
		return p
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		t.Skipf("skipped, as PostgreSQL does not run as root: %v", err)
	}
	uid := testkit.Value(strconv.ParseUint(nobody.Uid, 10, 32))(t)
	gid := testkit.Value(strconv.ParseUint(nobody.Gid, 10, 32))(t)
	p.as = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	return p
}

// node is a PostgreSQL with the Patroni that looks after it.
type node struct {
	t        *testing.T
	programs programs
	name     string
	dir      string
	web, sql string // addresses
	patroni  *exec.Cmd
	ended    chan struct{}
}

// newNode configures a node. Store is where Patroni finds its store of keys, and ttl is the
// lifetime of its leader lock in seconds.
func newNode(t *testing.T, p programs, name string, store map[string]any, ttl int) *node {
	t.Helper()
	dir, err := os.MkdirTemp("", "kvd-patroni-") //nolint:usetesting // into the test's own only its user may look
	testkit.Must(t, err)
	n := &node{t: t, programs: p, name: name, dir: dir, web: testkit.FreeAddress(t), sql: testkit.FreeAddress(t)}
	t.Cleanup(func() {
		n.kill()
		if t.Failed() {
			log, _ := os.ReadFile(n.path("log")) // what there is
			t.Logf("%s wrote:\n%s", name, log[max(0, len(log)-8<<10):])
		}
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	if p.as != nil {
		testkit.Must(t, os.Chown(dir, int(p.as.Uid), int(p.as.Gid)))
	}
	text, err := json.Marshal(map[string]any{ // which is YAML
		"scope": "kvd", "name": name, "etcd3": store,
		"restapi": map[string]any{"listen": n.web, "connect_address": n.web},
		"bootstrap": map[string]any{
			"dcs": map[string]any{
				"ttl": ttl, "loop_wait": 1, "retry_timeout": (ttl - 1) / 2,
				"postgresql": map[string]any{"use_pg_rewind": true},
			},
			"initdb": []any{"data-checksums", "no-sync", map[string]any{"encoding": "UTF8"}, map[string]any{"locale": "C"}},
		},
		"postgresql": map[string]any{
			"listen": n.sql, "connect_address": n.sql, "data_dir": n.path("data"), "bin_dir": p.postgres, "pgpass": n.path("pgpass"),
			"basebackup": []any{map[string]any{"checkpoint": "fast"}},
			"authentication": map[string]any{
				"superuser":   map[string]any{"username": "postgres", "password": "none"},
				"replication": map[string]any{"username": "replicator", "password": "none"},
			},
			"parameters": map[string]any{"unix_socket_directories": dir, "fsync": "off", "shared_buffers": "16MB"},
			"pg_hba":     []any{"host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust", "local all all trust"},
		},
	})
	testkit.Must(t, err)
	testkit.Must(t, os.WriteFile(n.path("patroni.yml"), text, 0o644))
	return n
}

func (n *node) path(name string) string { return filepath.Join(n.dir, name) }

// start runs Patroni, which starts PostgreSQL.
func (n *node) start() {
	n.t.Helper()
	log := testkit.Value(os.OpenFile(n.path("log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644))(n.t)
	defer log.Close()
	cmd := exec.Command(n.programs.patroni, n.path("patroni.yml"))
	cmd.Dir, cmd.Stdout, cmd.Stderr = n.dir, log, log
	cmd.Env = append(slices.DeleteFunc(oracle.Environment(), func(v string) bool {
		return strings.HasPrefix(v, "PATRONI_") || strings.HasPrefix(v, "PG")
	}), "HOME="+n.dir, "LC_ALL=C")
	// If the test is killed Patroni stops, and PostgreSQL with it.
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: n.programs.as, Pdeathsig: syscall.SIGTERM}
	started, ended := make(chan error), make(chan struct{})
	go func() { // ends with Patroni
		runtime.LockOSThread() // whose end would count as the test's
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err == nil {
			cmd.Wait() // it is killed
		}
		close(ended)
	}()
	testkit.Must(n.t, <-started)
	n.patroni, n.ended = cmd, ended
}

// kill ends Patroni and its PostgreSQL at once, as a host that fails.
func (n *node) kill() {
	n.t.Helper()
	if n.patroni == nil {
		return
	}
	if err := n.patroni.Process.Kill(); err != nil && !errors.Is(err, os.ErrProcessDone) {
		n.t.Error(err)
	}
	<-n.ended
	n.patroni = nil
	text, err := os.ReadFile(n.path("data/postmaster.pid"))
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	testkit.Must(n.t, err)
	first, _, _ := strings.Cut(string(text), "\n")
	pid := testkit.Value(strconv.Atoi(first))(n.t)
	if where, err := os.Readlink(fmt.Sprintf("/proc/%d/cwd", pid)); err != nil || where != n.path("data") {
		return // it has ended, and the ID may be another's
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
		n.t.Error(err)
	}
	n.eventually("PostgreSQL has ended", func() bool { // its other processes see that, and end
		all := testkit.Value(filepath.Glob("/proc/[0-9]*/cwd"))(n.t)
		return !slices.ContainsFunc(all, func(link string) bool {
			where, err := os.Readlink(link)
			return err == nil && where == n.path("data")
		})
	})
}

// is reports whether Patroni says that a node is primary, or replica.
func (n *node) is(role string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	r := testkit.Value(http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.web+"/"+role, nil))(n.t)
	answer, err := http.DefaultClient.Do(r)
	if err != nil {
		return false
	}
	answer.Body.Close()
	return answer.StatusCode == http.StatusOK
}

// leads reports whether a node is the primary and accepts writes. Patroni reports the role shortly before
// PostgreSQL accepts writes.
func (n *node) leads() bool {
	if !n.is("primary") {
		return false
	}
	reads, err := n.query("SELECT pg_is_in_recovery()")
	return err == nil && reads == "f"
}

// query runs a statement and returns what it yields.
func (n *node) query(statement string) (string, error) {
	host, port, _ := strings.Cut(n.sql, ":")
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, filepath.Join(n.programs.postgres, "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1",
		"-h", host, "-p", port, "-U", "postgres", "-c", statement)
	cmd.Dir = n.dir
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func (n *node) do(statement string) {
	n.t.Helper()
	if out, err := n.query(statement); err != nil {
		n.t.Fatalf("%s at %s: %v: %s", statement, n.name, err, out)
	}
}

func (n *node) eventually(what string, holds func() bool) {
	n.t.Helper()
	testkit.Within(n.t, waitTimeout, n.name+": "+what, holds)
}
