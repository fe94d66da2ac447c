package main

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
)

// runInProcess runs kvd in this process and returns its output and exit status.
func runInProcess(args ...string) (out, errs string, status int) {
	var o, e bytes.Buffer
	status = run(args, &o, &e)
	return o.String(), e.String(), status
}

func TestSubcommandsReportUsageErrors(t *testing.T) {
	dir, file := t.TempDir(), filepath.Join(t.TempDir(), "backup.db")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	for _, c := range []struct {
		args   string
		status int
		word   string
	}{
		{"restore " + file, cli.ExitBadArgs, "kvd snapshot restore"},
		{"restore file://" + file, cli.ExitBadArgs, "kvd snapshot restore"},
		// before the target is accessed
		{"restore file:///none --data-dir " + filepath.Dir(file), cli.ExitError, "not empty"},
		{"restore file:///none --data-dir " + filepath.Join(dir, "a", "b"), cli.ExitError, "mount its file system"},
		{"check", cli.ExitBadArgs, "check requires either --data-dir or one file name"},
		{"check x --data-dir y", cli.ExitBadArgs, "check requires either"},
		{"check x -w table", cli.ExitBadFeature, "table not supported as output format"},
		{"check --data-dir " + dir, cli.ExitError, "the directory contains no member"},
		{"wal dump", cli.ExitBadArgs, "wal dump requires --data-dir or --wal-dir"},
		{"wal dump --wal-dir " + dir, cli.ExitError, "no write-ahead log"},
		{"wal dump --wal-dir " + dir + " -w fields", cli.ExitBadFeature, "fields not supported as output format"},
		{"wal dump --data-dir " + dir + " extra", cli.ExitError, "unknown command"},
		{"snapshot status x --timeout=-1s", cli.ExitBadArgs, "--timeout must not be negative"},
		{"hashkv", cli.ExitError, "accepts 1 arg(s), received 0"},
		{"import-config", cli.ExitBadArgs, "import-config requires exactly one source"},
		{"import-config x --environment", cli.ExitBadArgs, "requires exactly one source"},
		{"import-config " + filepath.Join(dir, "none"), cli.ExitError, "no such file"},
		{"import-config --environment-file " + filepath.Join(dir, "none"), cli.ExitError, "no such file"},
		{"snapshot", 0, ""}, // prints the help
		{"snapshot help", 0, ""},
		{"snapshot svae x.db", cli.ExitError, `unknown command "svae" for "kvd snapshot"`},
		// etcdutl 3.5 had this subcommand.
		{"--endpoints x snapshot save x.db --cacert ca.crt", cli.ExitError, `unknown command "save" for "kvd snapshot"`},
		{"backup serve file:///nowhere --at=-1", cli.ExitBadArgs, "--at=-1: a revision must be at least 1"},
		{"restore file:///nowhere --preview --at=", cli.ExitError, "the value is empty"},
		{"restore file:///nowhere --preview --before=", cli.ExitError, "the value is empty"},
		{"backup serve file:///nowhere --at=0", cli.ExitBadArgs, "--at=0: a revision must be at least 1"},
		{"restore file:///nowhere --data-dir " + filepath.Dir(dir), cli.ExitError, "not empty"}, // before the backup is read
		{"restore file:///nowhere --name n1 --initial-cluster n2=http://localhost:2380", cli.ExitError, "n1"},
		{"restore file:///nowhere --at 81234", cli.ExitBadArgs, "to select a revision, use --revision"},
	} {
		out, errs, status := runInProcess(strings.Fields(c.args)...)
		if status != c.status || !strings.Contains(errs, c.word) {
			t.Errorf("%s: status %d\n%s%s", c.args, status, out, errs)
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

func TestImportConfigKeepsExistingFile(t *testing.T) {
	dir := t.TempDir()
	in, to := filepath.Join(dir, "etcd.yml"), filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(in, []byte("name: a\ndiscovery-config: {client: {auth: {password: p}}}\nmax-wals: many\n"), 0o600))
	_, errs, status := runInProcess("import-config", in, "-o", to)
	if status != 78 || !strings.Contains(errs, "kvd would not start with this configuration") || !strings.Contains(errs, "The file contains a password") {
		t.Errorf("a file that kvd rejects: status %d, %s", status, errs)
	}
	info := testkit.Value(os.Stat(to))(t)
	if info.Mode().Perm() != 0o600 {
		t.Errorf("a file with a password is world-readable: %v", info.Mode())
	}
	testkit.Must(t, os.WriteFile(to, []byte("mine"), 0o600))
	if _, errs, status := runInProcess("import-config", in, "-o", to); status != cli.ExitError || !strings.Contains(errs, "--force") {
		t.Errorf("status %d, %s", status, errs)
	}
	if b, _ := os.ReadFile(to); string(b) != "mine" {
		t.Errorf("the file was replaced by %q", b)
	}
	runInProcess("import-config", in, "-o", to, "--force")
	if b, _ := os.ReadFile(to); !strings.Contains(string(b), `name = "a"`) {
		t.Errorf("the file was not replaced: %q", b)
	}
	left, err := os.ReadDir(dir)
	if err != nil || len(left) != 2 {
		t.Errorf("left behind: %v %v", left, err)
	}
}

func TestFlagsMayPrecedeSubcommand(t *testing.T) {
	for _, c := range [][2]string{
		{"--write-out=table snapshot status f", "snapshot status f --write-out=table"},
		{"-w json --timeout 5s hashkv f", "hashkv f -w json --timeout 5s"},
		{"-wjson check f", "check f -wjson"},
		{"--data-dir d --skip-hash-check --name=n1 snapshot restore f", "snapshot restore f --data-dir d --skip-hash-check --name=n1"},
		{"--name n1 --data-dir d", "--name n1 --data-dir d"},
		// option values that equal subcommand names
		{"--name snapshot --data-dir check", "--name snapshot --data-dir check"},
		{"--force-new-cluster --name n1", "--force-new-cluster --name n1"},
		// The daemon also accepts a single dash.
		{"-force-new-cluster -name snapshot", "-force-new-cluster -name snapshot"},
		{"-w", "-w"},
		{"", ""},
	} {
		if got := strings.Join(moveSubcommandToFront(newTool(nil, nil), strings.Fields(c[0])), " "); got != c[1] {
			t.Errorf("%q becomes %q", c[0], got)
		}
	}
}

func TestSubcommandTableMatchesCommandNames(t *testing.T) {
	for _, v := range subcommands() {
		if cmd := v.command(newTool(nil, nil)); cmd.Name() != v.name || len(cmd.Aliases) > 0 {
			t.Errorf("%s is %s, also %v", v.name, cmd.Name(), cmd.Aliases)
		}
	}
}

// failingWriter is a writer that always fails, like a full disk.
type failingWriter struct{}

func (failingWriter) Write([]byte) (int, error) { return 0, errors.New("no space left on device") }

func TestFailedOutputWriteIsAnError(t *testing.T) {
	file := filepath.Join(t.TempDir(), "etcd.yml")
	testkit.Must(t, os.WriteFile(file, []byte("name: a\n"), 0o600))
	var errs bytes.Buffer
	if status := run([]string{"import-config", file}, failingWriter{}, &errs); status != cli.ExitIO || !strings.Contains(errs.String(), "no space left") {
		t.Errorf("status %d, %s", status, errs.String())
	}
}

func TestCompletionListsSubcommands(t *testing.T) {
	out, _, _ := runInProcess("__complete", "snapshot", "")
	for _, word := range []string{"restore", "status"} {
		if !strings.Contains(out, word) {
			t.Errorf("completion of snapshot has no %s:\n%s", word, out)
		}
	}
	for _, shell := range []string{"bash", "zsh", "fish", "powershell"} {
		if out, errs, status := runInProcess("completion", shell); status != 0 || len(out) < 1000 {
			t.Errorf("%s: status %d, %d bytes, %s", shell, status, len(out), errs)
		}
	}
}

// The package assigns /etc/kvd/kvd.toml to the service's group.
func TestImportConfigKeepsGroupOfFile(t *testing.T) {
	testkit.RequireRoot(t)
	dir := t.TempDir()
	from, to := filepath.Join(dir, "etcd.conf.yml"), filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(from, []byte("name: n1\ndiscovery-config: {client: {auth: {password: secret}}}\n"), 0o600))
	testkit.Must(t, os.WriteFile(to, nil, 0o640))
	testkit.Must(t, os.Chown(to, 0, 4711))
	if _, errs, status := runInProcess("import-config", from, "-o", to, "--force"); status != 0 {
		t.Fatalf("status %d: %s", status, errs)
	}
	info := testkit.Value(os.Stat(to))(t)
	if group := info.Sys().(*syscall.Stat_t).Gid; group != 4711 || info.Mode() != 0o640 {
		t.Errorf("the file has group %d and mode %v", group, info.Mode())
	}
}

func TestProgressIsForTerminalsOnly(t *testing.T) {
	var out, errs strings.Builder
	tl := newTool(&out, &errs)
	if tl.fileOptions().Progress != nil {
		t.Error("progress into a pipe")
	}
	tl.terminal = true
	if tl.fileOptions().Progress == nil {
		t.Error("no progress on a terminal")
	}
}
