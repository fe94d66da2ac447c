package main

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"go/build"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
	"kvd/internal/testkit/jsonoutput"
	"kvd/internal/testkit/markdown"
)

//go:generate go test -run ^TestTheReferenceIsCurrent$ -update .

// TestSingleCommandTreeMatchesTheFullTree compares the tree that is built for a single command with the
// full tree.
func TestSingleCommandTreeMatchesTheFullTree(t *testing.T) {
	all := newRootCommand(&program{}, "")
	for _, c := range allCommands() {
		one := newRootCommand(&program{}, c.name)
		found, _, err := one.Find([]string{c.name})
		if err != nil || found == one || len(one.Commands()) != 1 {
			t.Errorf("%s: %v, %v among %d", c.name, err, found.Name(), len(one.Commands()))
			continue
		}
		same, _, err := all.Find([]string{c.name})
		if err != nil || same.UsageString() != found.UsageString() {
			t.Errorf("%s is used in another way where it is alone: %v", c.name, err)
		}
	}
	for line, want := range map[string]string{
		"get x": "get", "ge x": "", "--debug get x": "", "help get": "", "completion bash": "", "": "",
		"--user=a --debug=true get x": "get", "--user get put": "", "--user=get": "", "-- get": "",
	} {
		if got := commandOf(strings.Fields(line)); got != want {
			t.Errorf("%q begins with %q, want %q", line, got, want)
		}
	}
}

func TestTheReferenceIsCurrent(t *testing.T) {
	const file = "../../docs/reference/commands.md"
	page := testkit.Value(os.ReadFile(file))(t)
	var chapter strings.Builder
	markdown.Chapter(&chapter, newRootCommand(&program{}, ""), 2)
	want := testkit.Value(markdown.Fill(string(page), "kvctl", chapter.String()))(t)
	want = testkit.Value(markdown.Fill(want, "kvctl-json", jsonoutput.Table(jsonRows())))(t)
	if *update {
		testkit.Must(t, os.WriteFile(file, []byte(want), 0o644))
	} else if want != string(page) {
		t.Errorf("%s is not current; run go generate ./cmd/kvctl", file)
	}
}

// clientPackages are the packages below internal/ that kvctl may link. None is part of the server's
// storage engine, consensus or API layers; storage/vfs only wraps the operating system's files.
var clientPackages = strings.Fields(`
	backup/keyhistory
	api/apierror limit/usage base/atomicfile base/bounded base/bytesize base/clock base/etcdversion base/manual base/parallel base/pemfile base/prose
	base/roff base/shell base/table base/terminal
	base/terminal/progress base/textfile base/userpath base/wire client/apiclient client/browse client/certdir client/keys
	client/loadtest client/mirror client/snapshotfile client/subprocess client/txnsyntax state/kvhash cluster/procedure state/quorum
	replica/rolling doctor health health/remedy client/support pki/adminclient pki/clientcert pki/parentca storage/vfs
	state/watch/eager transport/httpproxy transport/localhost`)

// TestKvctlDoesNotLinkTheServer follows all imports, so that an allowed package cannot pull in the server.
func TestKvctlDoesNotLinkTheServer(t *testing.T) {
	seen := map[string]bool{}
	for queue := []string{"cmd/kvctl"}; len(queue) > 0; queue = queue[1:] {
		for _, path := range testkit.Value(build.ImportDir("../../"+queue[0], 0))(t).Imports {
			dir, ours := strings.CutPrefix(path, "kvd/")
			if !ours || seen[dir] {
				continue
			}
			seen[dir] = true
			if name, internal := strings.CutPrefix(dir, "internal/"); internal && !slices.Contains(clientPackages, name) {
				t.Errorf("%s imports %s; kvctl may use only the API", queue[0], path)
				continue
			}
			queue = append(queue, dir)
		}
	}
}

// TestEveryEtcdctlCommandAndFlagExists walks etcdctl's help from command to
// command, and compares flags, their types and defaults with those of ours.
func TestEveryEtcdctlCommandAndFlagExists(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	etcdctl := os.Getenv("KVD_TEST_ETCDCTL")
	if etcdctl == "" {
		t.Skip("KVD_TEST_ETCDCTL does not name an etcdctl 3.7.5 to compare with")
	}
	flag := regexp.MustCompile(`(?m)^ +(-\w, )?--[\w-]+( [a-z]\w+)?|\(default .*\)`)
	commands := regexp.MustCompile(`(?i)\bcommands:?\n$`) // the heading of a list of commands
	below := regexp.MustCompile(`^  ([a-z][\w-]*) +\S`)
	help := func(path []string) (theirs, ours string) {
		args := append(slices.Clone(path), "--help")
		if len(path) == 1 && path[0] == "options" {
			args = path // "options" prints the global flags.
		}
		cmd := exec.CommandContext(t.Context(), etcdctl, args...)
		cmd.Env = append(os.Environ(), quickStart()...)
		text, err := cmd.Output()
		if err != nil {
			t.Fatalf("%q: %v", args, err)
		}
		return string(text), runInProcess(t, exchange{}, args).out
	}
	subcommands := func(text string) (names []string) {
		listed := false
		for line := range strings.Lines(text) {
			switch m := below.FindStringSubmatch(line); {
			case !strings.HasPrefix(line, " ") && line != "\n":
				listed = commands.MatchString(line)
			case listed && m != nil:
				names = append(names, m[1])
			}
		}
		return names
	}
	compared := 0
	var walk func(path []string)
	walk = func(path []string) {
		theirs, ours := help(path)
		want, got := flag.FindAllString(theirs, -1), flag.FindAllString(ours, -1)
		own := map[string][]string{ // Only kvctl has these flags.
			"get":         {"--at string", "--backup string", "--backup-key-file string", "--generation string", "--decode", "--raw"},
			"put":         {"--file string"},
			"make-mirror": {"--extra-keys string"},
			"options":     {"--context string"},
		}[strings.Join(path, " ")]
		got = slices.DeleteFunc(got, func(f string) bool { return slices.Contains(own, strings.TrimSpace(f)) })
		if !slices.Equal(want, got) {
			t.Errorf("%q: etcdctl has\n%q\nkvctl has\n%q", path, want, got)
		}
		compared++
		if len(path) > 0 && (path[0] == "completion" || path[0] == "help") {
			return
		}
		for _, name := range subcommands(theirs) {
			walk(append(slices.Clone(path), name))
		}
	}
	walk(nil)
	if compared < 55 {
		t.Errorf("only %d commands were found in etcdctl's help", compared)
	}
}

type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, errors.New("no space left on device") }

func TestOutputErrorFailsTheCommand(t *testing.T) {
	a, _ := newFakes(t)
	for _, args := range [][]string{{"get", "a"}, {"version"}, {"endpoint", "status"}, {"watch", "a"}, {"completion", "bash"}} {
		var errs bytes.Buffer
		p := &program{in: strings.NewReader(""), out: fullDisk{}, errs: &errs, grpcLog: func(grpclog.LoggerV2) {}}
		if code := p.execute(append(args, "--endpoints", a.addr)); code != cli.ExitIO {
			t.Errorf("%q: exit code %d (%s), not %d", args, code, &errs, cli.ExitIO)
		}
	}
}

func TestSnapshotIsCompletePrivateAndLeavesNoTempFile(t *testing.T) {
	a, b := newFakes(t)
	dir := t.TempDir()
	path := filepath.Join(dir, "s.db")
	testkit.Must(t, os.WriteFile(path+".part", []byte("left by an earlier run"), 0o644))
	if r := runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", a.addr}); r.code != 0 {
		t.Fatal(r)
	}
	good := testkit.Value(os.ReadFile(path))(t)
	body := len(good) - sha256.Size
	if sum := sha256.Sum256(good[:body]); !bytes.Equal(sum[:], good[body:]) {
		t.Error("what was saved does not end in the hash of what precedes it")
	}
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("mode %v (%v), not 0600", info.Mode(), err)
	}

	// A failed download leaves the previous file unchanged.
	if r := runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", b.addr}); r.code != cli.ExitInterrupted {
		t.Errorf("a damaged download ends with code %d: %s", r.code, r.errs)
	}
	if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, good) {
		t.Errorf("the file of the first download has changed (%v)", err)
	}
	if files, _ := filepath.Glob(filepath.Join(dir, "*")); !slices.Equal(files, []string{path}) {
		t.Errorf("left behind: %q", files)
	}
}

// Two downloads into one file would corrupt it, and the hash that each computes while receiving
// would not detect that.
func TestConcurrentSnapshotsDoNotShareAFile(t *testing.T) {
	slow, _ := newFakes(t)
	quick, _ := newFakes(t)
	slow.pause = make(chan struct{})
	path := filepath.Join(t.TempDir(), "s.db")
	first := make(chan result, 1)
	go func() {
		first <- runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", slow.addr})
	}()
	<-slow.pause
	if r := runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", quick.addr}); r.code != cli.ExitInterrupted || !strings.Contains(r.errs, "another") {
		t.Errorf("a second one at the same time: %+v", r)
	}
	slow.pause <- struct{}{}
	if r := <-first; r.code != 0 {
		t.Errorf("the first one: %+v", r)
	}
}

// The client library would wait forever without any output.
func TestSnapshotOfAnUnreachableEndpointFails(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s.db")
	ended := make(chan result, 1)
	go func() {
		ended <- runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", closedEndpoint, "--dial-timeout=2s", "--command-timeout=5s"})
	}()
	if r := testkit.Receive(t, "the end of the command", ended); r.code != cli.ExitInterrupted || !strings.Contains(r.errs, "connection refused") {
		t.Errorf("%+v", r)
	}
}

// A member continues to defragment after the client has stopped waiting.
func TestDefragSkipsTheOtherMembersWhileOneIsBusy(t *testing.T) {
	t.Parallel()
	var fault string
	for _, limit := range slices.Concat([]string{"500ms"}, retryTimeouts) {
		if fault = defragWithBusyMember(t, limit); fault == "" {
			return
		}
	}
	t.Error(fault)
}

// defragWithBusyMember defragments two members twice. The first time, the first member takes longer
// than the command waits. The second time, it is unreachable. The result describes any wrong
// request, or is empty.
func defragWithBusyMember(t *testing.T, limit string) (fault string) {
	t.Helper()
	a, _ := newFakes(t)
	b, _ := newFakes(t)
	a.pause = make(chan struct{})
	r := runInProcess(t, exchange{}, []string{"defrag", "--endpoints", a.addr + "," + b.addr, "--command-timeout=" + limit})
	if first, second := a.takeCalls(), b.takeCalls(); r.code != cli.ExitError || len(first) == 0 || len(second) > 0 {
		return fmt.Sprintf("the first one is busy and was asked %q, and the second was asked %q: %+v", first, second, r)
	}
	<-a.pause
	a.pause <- struct{}{}

	r = runInProcess(t, exchange{}, []string{"defrag", "--endpoints", closedEndpoint + "," + b.addr, "--command-timeout=" + limit})
	if asked := b.takeCalls(); r.code != cli.ExitError || len(asked) != 1 {
		return fmt.Sprintf("the first one is not there, and the second was asked %q: %+v", asked, r)
	}
	return ""
}

// A mirror or a watch may be started before its cluster, but must say what it is waiting for.
func TestWatchAndMirrorNameUnreachableEndpoints(t *testing.T) {
	a, _ := newFakes(t)
	for _, line := range []string{
		"make-mirror --endpoints " + a.addr + " " + closedEndpoint, "make-mirror --endpoints " + closedEndpoint + " " + a.addr, "watch a --endpoints " + closedEndpoint,
	} {
		cmd, _, errs := startKvctl(t, strings.Fields(line)...)
		if err := awaitOutput(errs, "\n"); err != nil || !strings.HasPrefix(errs.String(), "Waiting for "+closedEndpoint+" (") {
			t.Errorf("%s says %q", line, errs)
		}
		_ = cmd.Process.Kill() // It may have exited already.
	}
}

// Every abbreviation that etcdctl accepts also works in kvctl, despite kvctl's additional commands.
func TestEtcdctlAbbreviationsAreAccepted(t *testing.T) {
	for short, command := range map[string]string{
		"g": "get", "p": "put", "s": "snapshot", "t": "txn", "do": "downgrade", "a": "", "w": "watch", "st": "status", "mo": "move-leader",
		"le": "lease", "lo": "lock", "loc": "lock", "h": "help", "o": "options", "v": "version", "r": "role", "u": "user", "el": "elect", "en": "endpoint",
	} {
		r := runInProcess(t, exchange{}, []string{short, "--help"})
		if found := strings.Contains(r.out, "\n  kvctl "+command); command != "" && !found || command == "" && r.code == 0 {
			t.Errorf("%q is not short for %q: %s%s", short, command, r.out, r.errs)
		}
	}
}

// Every error from the cluster that a user can fix comes with a hint.
func TestAuthErrorsHaveHints(t *testing.T) {
	s := sessionForHints(&program{})
	for err, word := range map[error]string{
		rpctypes.ErrRootUserNotExist: "user add root", rpctypes.ErrUserNotFound: "user list", rpctypes.ErrRoleNotFound: "role list",
		rpctypes.ErrInvalidAuthMgmt: "auth disable", rpctypes.ErrPermissionNotGranted: "role get", rpctypes.ErrInvalidAuthToken: "--user",
		rpctypes.ErrUserEmpty: "--user", rpctypes.ErrPermissionDenied: "root",
	} {
		if hint := s.hint(err); !strings.Contains(hint, word) {
			t.Errorf("%v: %q", err, hint)
		}
	}
}

func TestOnlyParallelCommandsKeepAllCPUs(t *testing.T) {
	for line, want := range map[string]int{
		"get": 1, "snapshot save": 1, "unknown": 1, "check perf": 0, "--debug imp": 0, "diff": 0, "make-mirror": 0, "ui": 0,
	} {
		limit := 0
		p := &program{out: new(bytes.Buffer), errs: new(bytes.Buffer), setMaxProcs: func(n int) int {
			limit = n
			return 0
		}}
		p.execute(strings.Fields(line + " --help"))
		if limit != want {
			t.Errorf("%s: the limit is %d, want %d", line, limit, want)
		}
	}
}
