package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/client/apiclient"
	"kvd/internal/pki"
	"kvd/internal/provision"
	"kvd/internal/testkit"
)

// Scripts match these lines.
const (
	alreadySetUp = "This host is already set up, so there is nothing to change."
	dryRunEnded  = "Nothing was changed (--dry-run)."
)

// contents returns the host's configuration, private key and token records, by path. It omits the
// certificates, which a running member may renew at any time.
func (h *testHost) contents(t *testing.T) map[string]string {
	t.Helper()
	all := map[string]string{}
	for _, top := range []string{h.file, h.file + ".d", filepath.Join(h.data(), "tls/member.key"), filepath.Join(h.data(), "authority/invitations")} {
		filepath.WalkDir(top, func(path string, _ fs.DirEntry, err error) error {
			if text, _ := os.ReadFile(path); err == nil { // A directory has no content.
				all[path] = string(text)
			}
			return nil
		})
	}
	return all
}

// wantUnchanged checks that do leaves the contents of the hosts as they are.
func wantUnchanged(t *testing.T, do func(), hosts ...*testHost) {
	t.Helper()
	read := func() map[string]string {
		all := map[string]string{}
		for _, h := range hosts {
			maps.Copy(all, h.contents(t))
		}
		return all
	}
	before := read()
	do()
	for path, text := range read() {
		if was, existed := before[path]; !existed || was != text {
			t.Errorf("%s was written", path)
		}
	}
}

func TestDryRunsAndRepeatedCommandsChangeNothing(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	template := testkit.Read(t, one.file)
	wantUnchanged(t, func() {
		wantExit(t, one.operatorCommand(t, "create", "--dry-run"), 0, "added to "+one.clusterFile(), "create the cluster's CA", "start the service", dryRunEnded)
	}, one)
	output := wantExit(t, one.operatorCommand(t, "create"), 0)
	token := tokenWord.FindString(output)
	if strings.Contains(output, alreadySetUp) || testkit.Read(t, one.file) != template {
		t.Errorf("the first run has edited %s, or claims to have changed nothing:\n%s", one.file, output)
	}
	wantUnchanged(t, func() {
		wantExit(t, one.operatorCommand(t, "create", "--dry-run"), 0, alreadySetUp, dryRunEnded)
		wantExit(t, one.operatorCommand(t, "create"), 0, alreadySetUp, "echo "+token)
		wantExit(t, two.operatorCommand(t, "join", token, "--dry-run"), 0, "add this host to the cluster", dryRunEnded)
	}, one, two)
	if list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t); len(list.Members) != 1 {
		t.Errorf("after a dry run, the cluster has %v", list.Members)
	}

	if output := wantExit(t, two.operatorCommand(t, "join", token), 0, isMember); strings.Contains(output, alreadySetUp) {
		t.Errorf("the first join says:\n%s", output)
	}
	pid := testkit.Read(t, filepath.Join(two.dir, "pid"))
	wantUnchanged(t, func() {
		wantExit(t, two.operatorCommand(t, "join", token, "--dry-run"), 0, alreadySetUp, dryRunEnded)
		wantExit(t, two.operatorCommand(t, "join", token), 0, alreadySetUp, isMember)
	}, two)
	if testkit.Read(t, filepath.Join(two.dir, "pid")) != pid {
		t.Error("the repeated join has restarted the member")
	}
	if strings.Contains(wantExit(t, one.operatorCommand(t, "create"), 0, "echo kvd1-"), token) {
		t.Error("a token that a host has used is offered for two more")
	}
}

// A template has removed the settings of a running member, so the command writes them again and restarts it.
func TestJoinWaitsForRestartLock(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	mayStop := func(method string) string {
		_, text, err := apiclient.AskLocal(t.Context(), one.socket(), method, "/may-stop", nil)
		testkit.Must(t, err)
		return string(text)
	}
	testkit.Eventually(t, "one holds the lock", func() bool { return strings.Contains(mayStop(http.MethodPost), `"granted":true`) })
	testkit.Must(t, os.Remove(two.clusterFile()))
	restarts := func() int { return strings.Count(testkit.Read(t, filepath.Join(two.dir, "calls")), "restart kvd") }

	join := launch(t, two.operatorCommand(t, "join", token))
	join.awaitLine(t, "The restart is waiting for the restart lock, which one")
	if restarts() != 0 {
		t.Error("the member was restarted without the lock")
	}
	mayStop(http.MethodDelete)
	join.wantStatus(t, 0, isMember)
	if restarts() != 1 {
		t.Errorf("the member was restarted %d times", restarts())
	}
}

// On a host that was set up before 1.12, the settings are stored in the main file.
func TestSettingsInTheMainFileStayThere(t *testing.T) {
	t.Parallel()
	h := newServiceHost(t, "one")
	template := testkit.Read(t, h.file)
	wantExit(t, h.operatorCommand(t, "create"), 0)
	h.addConfig(t, "\n"+strings.Replace(testkit.Read(t, h.clusterFile()), "auto-compaction-retention = \"1h\"\n", "", 1))
	testkit.Must(t, os.RemoveAll(filepath.Dir(h.clusterFile())))
	wantUnchanged(t, func() { wantExit(t, h.operatorCommand(t, "create"), 0, alreadySetUp) }, h)

	h.address = "127.0.0.3"
	wantExit(t, h.operatorCommand(t, "create", "--auto-compaction-retention=1h"), 0, "written to "+h.file+", replacing")
	wantExit(t, h.operatorCommand(t, "create", "--auto-compaction-retention=1h"), 0, "added to "+h.file+":")
	if _, err := os.Stat(h.clusterFile()); err == nil {
		t.Errorf("the command has written %s", h.clusterFile())
	}
	wantExit(t, h.operatorCommand(t, "reset", "--yes"), 0)
	if text := h.configText(t); text != template {
		t.Errorf("after the reset, the configuration is\n%s", text)
	}
}

func TestCreateLeavesNothingBehindIfTheConfigurationIsReadOnly(t *testing.T) {
	t.Parallel()
	testkit.RequireRoot(t)
	h := newTestHost(t, "one")
	etc := t.TempDir()
	testkit.Must(t, os.Rename(h.file, filepath.Join(etc, "kvd.toml")))
	h.file = filepath.Join(etc, "kvd.toml")
	cmd := h.clusterCommand(t, "create")
	cmd.Args = append([]string{"sh", "-c", fmt.Sprintf(`mount -o bind,ro %[1]q %[1]q && exec "$@"`, etc), "sh", cmd.Path}, cmd.Args[1:]...)
	cmd.Path = testkit.Value(exec.LookPath("sh"))(t)
	cmd.Env = append(cmd.Env, "PATH="+os.Getenv("PATH"))
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	wantExit(t, cmd, 78, h.clusterFile()+" cannot be written: read-only file system")
	if _, err := os.Stat(h.data()); err == nil {
		t.Errorf("the command has left %q", h.files(t))
	}
}

func TestCreateReadsTheParentKeyFromAPipe(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t)
	cmd := newTestHost(t, "one").clusterCommand(t, "create", "--ca-cert="+ca.CertFile, "--ca-key=/dev/stdin")
	cmd.Stdin = strings.NewReader(testkit.Read(t, ca.KeyFile))
	wantExit(t, cmd, 0, startManually)
}

func TestResetSucceedsIfOnlyASeparateWALIsLeft(t *testing.T) {
	t.Parallel()
	h := newTestHost(t, "one")
	walDir := t.TempDir()
	testkit.Must(t, os.WriteFile(h.file, fmt.Appendf(nil, "%swal-dir = %q\n", testkit.Read(t, h.file), walDir), 0o600))
	h.mustRunCluster(t, startManually, "create")
	testkit.Must(t, os.WriteFile(filepath.Join(walDir, "0000000000000000-0000000000000000.wal"), nil, 0o600))
	testkit.Must(t, os.RemoveAll(h.data()))
	wantExit(t, h.operatorCommand(t, "reset", "--yes", "--no-stop"), 0, "no longer in a cluster")
}

// answerLate calls meanwhile once the command has prompted, and then confirms.
func answerLate(t *testing.T, cmd *exec.Cmd, meanwhile func()) *process {
	t.Helper()
	keyboard := testkit.Value(cmd.StdinPipe())(t)
	defer keyboard.Close()
	p := launch(t, cmd)
	testkit.Eventually(t, "the prompt", func() bool { return strings.Contains(p.outputText(), question) })
	meanwhile()
	testkit.Value(keyboard.Write([]byte("y\n")))(t)
	return p
}

func TestALateAnswerDoesNotHarmANewerMember(t *testing.T) {
	t.Parallel()
	_, token := createCluster(t)
	h := newServiceHost(t, "two")
	setUp := func() {
		wantExit(t, h.operatorCommand(t, "reset", "--yes"), 0)
		wantExit(t, h.operatorCommand(t, "create"), 0)
		testkit.Value(h.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	}
	for _, args := range [][]string{{"create", "--ask"}, {"join", token, "--ask"}, {"reset"}} {
		if args[0] == "join" {
			wantExit(t, h.operatorCommand(t, "reset", "--yes"), 0)
		}
		answerLate(t, h.operatorCommand(t, args...), setUp).wantStatus(t, 1, "nothing was done")
		h.wantGreeting(t)
	}
}

// dyingConsole ends the command's goroutine when it has printed a number of lines.
type dyingConsole struct {
	console
	lines int
}

func (c *dyingConsole) Printf(string, ...any) {
	c.lines--
	if c.lines < 0 {
		runtime.Goexit()
	}
}

func TestSetupCommandsCanBeInterruptedAndRepeated(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	one, word := createCluster(t)
	token := testkit.Value(pki.ParseToken(word))(t)
	h := newTestHost(t, "two")
	port := func(text string) uint16 { return uint16(testkit.Value(strconv.Atoi(text))(t)) }
	errInterrupted := errors.New("interrupted")
	run := func(command func(context.Context, *provision.Options, provision.Console) error) {
		for lines, completions := 0, 2+random.IntN(2); completions > 0; lines++ {
			o := &provision.Options{
				ConfigFile: h.file, Name: h.name, Address: h.address, ClientPort: port(h.userPort), PeerPort: port(h.peerPort),
				Yes: true, NoStart: true, Wait: time.Minute, Given: func(string) bool { return true },
			}
			err, done := errInterrupted, make(chan struct{})
			go func() {
				defer close(done)
				err = command(t.Context(), o, &dyingConsole{console{yes: true}, lines})
			}()
			<-done
			if !errors.Is(err, errInterrupted) {
				testkit.Must(t, err)
				completions--
			}
		}
	}
	join := func(ctx context.Context, o *provision.Options, c provision.Console) error {
		return provision.Join(ctx, o, token, c)
	}
	blank := h.configText(t)
	for _, i := range random.Perm(2) {
		if i == 0 {
			run(provision.Create)
		} else {
			run(join)
		}
		if text := h.configText(t); strings.Count(text, "peer-cert-file") != 1 || !h.has("tls/peer.crt")() {
			t.Errorf("the host has %q, and the settings\n%s", h.files(t), text)
		}
		run(provision.Reset)
		if text := h.configText(t); text != blank || h.has("tls")() {
			t.Errorf("after the reset, the host has %q, and the settings\n%s", h.files(t), text)
		}
	}
	if list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t); len(list.Members) != 2 {
		t.Errorf("the members are %v", list.Members)
	}
}
