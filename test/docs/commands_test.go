package docs

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestMain(m *testing.M) {
	testkit.ResetSignalsInChildren()
	os.Exit(m.Run())
}

// tested is the line before a block whose commands are run.
const tested = "<!-- tested -->"

// untilInterrupt marks a command that runs until it is interrupted. The test stops it once it has printed
// what the text shows.
const untilInterrupt = "# until Ctrl-C"

// address is where the README's member serves its clients.
const address = "127.0.0.1:2379"

// commandTimeout bounds one command.
const commandTimeout = 3 * time.Minute

// A session is one block: commands and what they write.
type session struct {
	line     int // in the file
	commands []command
}

type command struct {
	line  int
	text  string
	want  []string // lines; "..." stands for anything within one
	under []string // the command that runs the shell, if any
}

// sessions reads the blocks of a document that have a mark. There must be one.
func sessions(t *testing.T, path, mark string) (all []session) {
	t.Helper()
	lines := lines(t, filepath.Join("../..", path))
	for i := 0; i < len(lines); i++ {
		if lines[i] != mark {
			continue
		}
		if i++; i == len(lines) || lines[i] != "```sh" {
			t.Fatalf("%s:%d: no shell block behind the mark", path, i)
		}
		s := session{line: i + 1}
		for i++; i < len(lines) && lines[i] != "```"; i++ {
			if text, ok := strings.CutPrefix(lines[i], "$ "); ok {
				s.commands = append(s.commands, command{line: i + 1, text: text})
				continue
			}
			if len(s.commands) == 0 {
				t.Fatalf("%s:%d: output before the first command", path, i+1)
			}
			last := &s.commands[len(s.commands)-1]
			last.want = append(last.want, lines[i])
		}
		all = append(all, s)
	}
	if len(all) == 0 {
		t.Fatalf("%s has no block behind %s", path, mark)
	}
	return all
}

// runAll runs the commands of the sessions in order.
func runAll(t *testing.T, all []session, file, dir string, at places, more ...string) {
	t.Helper()
	for _, s := range all {
		for _, c := range s.commands {
			c.run(t, file, dir, at, more...)
		}
	}
}

// killWithTest kills the server that a document's commands start, which they give the
// files NAME.pid and NAME.log.
func killWithTest(t *testing.T, dir, name string) {
	t.Cleanup(func() {
		text, _ := os.ReadFile(filepath.Join(dir, name+".pid")) // it may not have come to that
		if pid, err := strconv.Atoi(strings.TrimSpace(string(text))); err == nil {
			syscall.Kill(pid, syscall.SIGKILL) // it has ended if all went well
		}
		if log, err := os.ReadFile(filepath.Join(dir, name+".log")); err == nil && t.Failed() {
			t.Logf("%s wrote:\n%s", name, log)
		}
	})
}

// A place is an address as a document has it, and where that is here.
type place struct{ there, here string }

type places []place

// replacers turn a document's addresses into those here, and back.
func (p places) replacers() (theirs, ours *strings.Replacer) {
	var to, from []string
	for _, one := range p {
		to, from = append(to, one.there, one.here), append(from, one.here, one.there)
	}
	return strings.NewReplacer(to...), strings.NewReplacer(from...)
}

// matches reports whether a line is as the text shows it. Columns are as wide as
// their widest value, so spaces count as one.
func matches(want, got string) bool {
	squeeze := func(s string) string { return strings.Join(strings.Fields(s), " ") }
	parts := strings.Split(squeeze(want), "...")
	for i := range parts {
		parts[i] = regexp.QuoteMeta(parts[i])
	}
	return regexp.MustCompile("^" + strings.Join(parts, ".*") + "$").MatchString(squeeze(got))
}

// newClone is a directory like a clone in which make build has run.
func newClone(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "bin"), 0o755))
	for _, b := range []oracle.Binary{oracle.Kvd(t), oracle.Kvctl(t), oracle.Etcdctl(t), oracle.Etcdutl(t)} {
		path := testkit.Value(filepath.Abs(b.Path))(t)
		testkit.Must(t, os.Symlink(path, filepath.Join(dir, "bin", b.Name)))
	}
	return dir
}

// environment returns this process's environment without the variables that configure kvd and kvctl, with
// their directory first in PATH and the member as the endpoint. An example that would read the configuration
// of an installed service fails, because KVD_CONFIG_FILE names a missing file.
func environment(dir, member string) []string {
	env := []string{"PATH=" + filepath.Join(dir, "bin") + ":" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + member, "no_proxy=127.0.0.1,localhost"}
	env = append(env, "KVD_CONFIG_FILE=/the/example/needs/a/config-file/flag")
	env = append(env, oracle.TimeoutEnv(nil)...)
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "ETCD") && !strings.HasPrefix(v, "KVD_") && !strings.HasPrefix(v, "KVCTL_") && !strings.HasPrefix(v, "PATH=") {
			env = append(env, v)
		}
	}
	return env
}

// run runs a command and compares what it writes with what the text shows.
func (c command) run(t *testing.T, file, dir string, at places, more ...string) {
	t.Helper()
	member := at[0].here
	theirs, ours := at.replacers()
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	args := slices.Concat(c.under, []string{"bash", "-c", "exec 2>&1; " + theirs.Replace(c.text)})
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir, cmd.Env = dir, append(environment(dir, member), more...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	out := testkit.Value(cmd.StdoutPipe())(t)
	testkit.Must(t, cmd.Start())
	endless := strings.HasSuffix(c.text, untilInterrupt)
	var got []string
	for lines := bufio.NewScanner(out); lines.Scan(); {
		got = append(got, ours.Replace(lines.Text()))
		if endless && len(got) == len(c.want) {
			testkit.Must(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT))
		}
	}
	cmd.Wait() // the text shows what is written, not how it ends
	if ctx.Err() != nil {
		t.Fatalf("%s:%d: %s: not ended after %s; it wrote %q", file, c.line, c.text, commandTimeout, got)
	}
	for i := range max(len(got), len(c.want)) {
		if i >= len(got) || i >= len(c.want) || !matches(c.want[i], got[i]) {
			t.Fatalf("%s:%d: %s\n--- the text shows\n%s\n--- it writes\n%s", file, c.line, c.text,
				strings.Join(c.want, "\n"), strings.Join(got, "\n"))
		}
	}
}

// TestDocumentExamplesRunAsShown runs the marked blocks, in order, against
// one member for each document.
func TestDocumentExamplesRunAsShown(t *testing.T) {
	for _, name := range []string{
		"docs/guides/configuration.md", "docs/guides/maintenance.md", "docs/guides/performance-tuning.md",
		"docs/guides/backup.md", "docs/guides/migrating-from-etcd.md", "docs/reference/http-endpoints.md",
	} {
		t.Run(name, func(t *testing.T) {
			all := sessions(t, name, tested)
			dir := newClone(t)
			m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local"})
			runAll(t, all, name, dir, places{{address, m.Address()}})
		})
	}
}

// TestREADMEExamplesRunAsShown runs them on a member with a backup, as "make run" starts it, and waits for
// what the text sleeps for.
func TestREADMEExamplesRunAsShown(t *testing.T) {
	all := sessions(t, "README.md", tested)
	if len(all) < 3 {
		t.Fatalf("%d blocks are marked as tested", len(all))
	}
	dir := newClone(t)
	backup := filepath.Join(dir, "run", "backup")
	testkit.Must(t, os.MkdirAll(backup, 0o755))
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local", Args: []string{"--backup=file://" + backup}})
	waitBackup(t, m, "file://"+backup)
	runAll(t, all, "README.md", dir, places{{address, m.Address()}, {"sleep 10", "until ls run/backup/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done"}})
}

// TestTLSExamplesRunAsShown runs the blocks that begin with nothing, and start
// a member of their own.
func TestTLSExamplesRunAsShown(t *testing.T) {
	const name = "docs/guides/tls.md"
	all := sessions(t, name, "<!-- tested with TLS -->")
	dir := newClone(t)
	killWithTest(t, dir, "kvd")
	at := places{{address, testkit.FreeAddress(t)}, {"127.0.0.1:2380", testkit.FreeAddress(t)}}
	runAll(t, all, name, dir, at)
}

// TestProxyExamplesRunAsShown runs the blocks on a proxy and a gateway
// of one member.
func TestProxyExamplesRunAsShown(t *testing.T) {
	const name = "docs/guides/proxy.md"
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local"})
	dir := newClone(t)
	killWithTest(t, dir, "front")
	killWithTest(t, dir, "gateway")
	all := sessions(t, name, "<!-- tested with a proxy -->")
	at := places{
		{address, m.Address()},
		{"127.0.0.1:2380", strings.TrimPrefix(m.PeerURL, "http://")},
		{"127.0.0.1:12379", testkit.FreeAddress(t)},
		{"127.0.0.1:13790", testkit.FreeAddress(t)},
	}
	runAll(t, all, name, dir, at, "KVCTL_ENDPOINTS="+m.Address())
}

// TestClusterExamplesRunAsShown runs the blocks on a cluster of three.
func TestClusterExamplesRunAsShown(t *testing.T) {
	const name = "docs/guides/bootstrap.md"
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{
		Member: func(i int, o *oracle.Options) { o.Name = string(rune('a' + i)) },
	})
	var at places
	var endpoints []string
	for i, m := range c.Members {
		at = append(at, place{fmt.Sprintf("127.0.0.1:%d", 2379+10*i), m.Address()},
			place{fmt.Sprintf("127.0.0.1:%d", 2380+10*i), strings.TrimPrefix(m.PeerURL, "http://")})
		endpoints = append(endpoints, m.Address())
	}
	all := sessions(t, name, "<!-- tested on a cluster -->")
	dir := newClone(t)
	runAll(t, all, name, dir, at, "KVCTL_ENDPOINTS="+strings.Join(endpoints, ","))
}

// TestMakeRunServes runs the README's first command, with ports and directories that differ from a user's.
func TestMakeRunServes(t *testing.T) {
	dir, client, peer := t.TempDir(), testkit.FreeAddress(t), testkit.FreeAddress(t)
	cmd := exec.CommandContext(t.Context(), "make", "-C", "../..", "run", "BIN="+filepath.Join(dir, "bin"),
		"RUN_DIR="+filepath.Join(dir, "run"), "CLIENT=http://"+client, "PEER=http://"+peer)
	cmd.Env = environment(dir, client)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	out := &testkit.Log{}
	cmd.Stdout, cmd.Stderr = out, out
	testkit.Must(t, cmd.Start())
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	testkit.Must(t, healthy(t, client, ended))
	testkit.Eventually(t, "a link to the web UI", func() bool { return out.Count("http://127.0.0.1:", "/#") > 0 })
	testkit.Must(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT)) // as a terminal does
	if err := <-ended; err != nil && !strings.Contains(out.String(), "stopped") {
		t.Errorf("Ctrl-C: %v\n%s", err, out.String())
	}
	if !strings.Contains(out.String(), "kvctl put greeting hello") {
		t.Errorf("it does not say how to talk to it:\n%s", out.String())
	}
	if _, err := os.Stat(filepath.Join(dir, "run/data/member/wal")); err != nil {
		t.Error(err)
	}
}

// healthy waits until the member answers.
func healthy(t *testing.T, client string, ended <-chan error) error {
	t.Helper()
	return testkit.RetryFor(5*time.Minute, func(ctx context.Context) error { // "make run" builds first
		select {
		case err := <-ended:
			t.Fatalf("it has ended: %v", err)
		default:
		}
		return health(ctx, client)
	})
}

func health(ctx context.Context, client string) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+client+"/health", nil)
	if err != nil {
		return err
	}
	answer, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d", answer.StatusCode)
	}
	return nil
}
