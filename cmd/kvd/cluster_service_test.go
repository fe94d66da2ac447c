package main

import (
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// fakeSystemctl replaces systemctl on a test host. It records its arguments, and runs the member in
// the background until it is stopped.
const fakeSystemctl = `#!/bin/sh
cd "$(dirname "$0")/.."
echo "$*" >>calls
stop() { if [ -s pid ]; then kill "$(cat pid)"; flock running true; rm pid; fi; }
start() {
	[ -s pid ] && return
	: >log
	rm -f unfit
	{ flock running sh -c 'echo $$ >pid; exec env -i PATH="$PATH" "$0" --config-file="$PWD/kvd.toml"' %q; [ $? = 65 ] && : >unfit; } >log 2>&1 </dev/null &
	until grep -q 'ready to serve client requests' log; do kill -0 $! || exit 1; sleep 0.02; done
}
case "$*" in
show*ExecMainStatus*) [ -e unfit ] && echo ActiveState=failed && echo ExecMainStatus=65 ;;
show*) cat user ;;
'start kvd') start ;;
'restart kvd') stop; start ;;
'stop kvd' | 'disable --now kvd') stop ;;
esac
`

// newServiceHost returns a host on which the cluster commands start and stop the member through
// fakeSystemctl.
func newServiceHost(t *testing.T, name string) *testHost {
	t.Helper()
	h := newTestHost(t, name)
	program := kvdProgram(t)
	testkit.Must(t, os.Mkdir(filepath.Join(h.dir, "bin"), 0o700))
	testkit.WriteProgram(t, h.systemctl(), fmt.Sprintf(fakeSystemctl, program))
	t.Cleanup(func() {
		if pid, err := os.ReadFile(filepath.Join(h.dir, "pid")); err == nil {
			if n, err := strconv.Atoi(strings.TrimSpace(string(pid))); err == nil {
				syscall.Kill(n, syscall.SIGKILL)
				exec.Command("flock", filepath.Join(h.dir, "running"), "true").Run()
			}
			if t.Failed() {
				t.Logf("the member of %s said:\n%s", name, testkit.Read(t, filepath.Join(h.dir, "log")))
			}
		}
	})
	return h
}

func (h *testHost) systemctl() string { return filepath.Join(h.dir, "bin", "systemctl") }

// service starts or stops the member on a host created by newServiceHost.
func (h *testHost) service(t *testing.T, verb string) {
	t.Helper()
	testkit.Must(t, exec.Command(h.systemctl(), verb, "kvd").Run())
}

// operatorCommand returns a command as an operator would type it on a host created by newServiceHost, that
// is, without --yes and --no-start.
func (h *testHost) operatorCommand(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	args = append(slices.Concat([]string{"cluster"}, args), "--config-file="+h.file)
	if args[1] != "reset" {
		args = append(args, "--name="+h.name, "--peer-port="+h.peerPort, "--client-port="+h.userPort)
	}
	if args[1] != "reset" && h.address != "" {
		args = append(args, "--address="+h.address)
	}
	return command(t, []string{"PATH=" + filepath.Dir(h.systemctl()) + ":" + os.Getenv("PATH")}, args...)
}

// withTerminalInput connects a command to a terminal and types the given lines into it.
func withTerminalInput(t *testing.T, cmd *exec.Cmd, lines string) *exec.Cmd {
	t.Helper()
	keyboard, terminal := testkit.Terminal(t, 0)
	testkit.Value(keyboard.WriteString(lines + "\x04"))(t) // An unexpected prompt reads end of file.
	cmd.Stdin = terminal
	return cmd
}

// At boot, systemd-tmpfiles gives the data directory to the service user. systemd then does not
// change the owner of the files inside it.
func TestJoinInterruptedByRebootLeavesFilesOwnedByService(t *testing.T) {
	nobody, err := user.Lookup("nobody")
	if err != nil || os.Geteuid() != 0 {
		t.Skip("the test needs root, and the user nobody")
	}
	uid := testkit.Value(strconv.Atoi(nobody.Uid))(t)
	_, token := createCluster(t)
	two := newTestHost(t, "two")
	two.mustRunCluster(t, startManually, "join", token)
	testkit.Must(t, os.Chown(two.data(), uid, -1))
	secret := filepath.Join(two.dir, "secret") // a file that the service user must not get
	testkit.Must(t, os.WriteFile(secret, nil, 0o600))
	testkit.Must(t, os.Link(secret, filepath.Join(two.data(), "tls", "hard")))
	testkit.Must(t, os.Symlink(secret, filepath.Join(two.data(), "tls", "soft")))
	two.mustRunCluster(t, startManually, "join", token)
	if others := testkit.NotOwnedBy(t, two.data(), uid); !slices.Equal(others, []string{"hard", "soft"}) {
		t.Errorf("root has %q", others)
	}
}
