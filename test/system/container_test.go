package system

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
	"unicode"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	cgroupPrefix = "kvd-system-" // followed by the ID of the process that created the group

	bootTimeout    = 4 * time.Minute
	commandTimeout = 4 * time.Minute
	waitTimeout    = 2 * time.Minute // for conditions that must eventually hold
)

// A host is a Debian system that is booted in a container. It is powered off when the test ends or this process is
// killed.
type host struct {
	t          *testing.T
	os         debian
	name       string   // host name, too
	dir        string   // holds its changes to the root file system
	namespace  string   // network namespace; if empty, a private one with only loopback
	nspawnArgs []string // options of systemd-nspawn

	group   string // control group; all processes of the host are in it
	cmd     *exec.Cmd
	ended   chan struct{}
	initPID int // process ID of its systemd

	shell func(ctx context.Context, script string) *exec.Cmd // replaces nsenter for a virtual machine
}

var booted atomic.Int64 // numbers the control groups

// singleHosts limits how many single-host tests run at once. Tests with three hosts take longest, so they start
// without waiting.
var singleHosts = make(chan struct{}, 2)

// newHost boots a host with nothing but loopback.
func newHost(t *testing.T, name string) *host {
	t.Helper()
	return debian12.newHost(t, name)
}

// newHost boots a host of this release with nothing but loopback.
func (d debian) newHost(t *testing.T, name string, more ...string) *host {
	t.Helper()
	singleHosts <- struct{}{}
	t.Cleanup(func() { <-singleHosts })
	return d.newHostIn(t, name, "", more...)
}

// newHostIn boots a host in a network namespace.
func newHostIn(t *testing.T, name, space string, more ...string) *host {
	t.Helper()
	return debian12.newHostIn(t, name, space, more...)
}

// newHostIn boots a host of this release in a network namespace.
func (d debian) newHostIn(t *testing.T, name, space string, more ...string) *host {
	t.Helper()
	h := &host{t: t, os: d, name: name, namespace: space, nspawnArgs: more, dir: filepath.Join(upperLayerDir(t), name)}
	for _, dir := range []string{"upper", "work", "root"} {
		testkit.Must(t, os.MkdirAll(filepath.Join(h.dir, dir), 0o755))
	}
	// dpkg need not sync, because the test does not survive a power failure of the real machine.
	quick := filepath.Join(h.dir, "upper/etc/dpkg/dpkg.cfg.d/quick")
	testkit.Must(t, os.MkdirAll(filepath.Dir(quick), 0o755))
	testkit.Must(t, os.WriteFile(quick, []byte("force-unsafe-io\n"), 0o644))
	h.boot()
	t.Cleanup(func() {
		if t.Failed() {
			h.logState()
		}
		h.powerOff()
	})
	return h
}

// upperLayerDir returns a temporary directory that can hold the upper layer of an overlay. Linux rejects several
// file systems there, including the overlay on which a container runs, so the directory may be in memory.
func upperLayerDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	var info unix.Statfs_t
	testkit.Must(t, unix.Statfs(dir, &info))
	if info.Type != unix.EXT4_SUPER_MAGIC && info.Type != unix.XFS_SUPER_MAGIC && info.Type != unix.BTRFS_SUPER_MAGIC {
		testkit.Must(t, unix.Mount("tmpfs", dir, "tmpfs", 0, "mode=0755"))
		t.Cleanup(func() { testkit.Must(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	}
	return dir
}

// step runs a subtest that depends on the state that the previous steps have left.
func (h *host) step(claim string, do func()) {
	h.t.Helper()
	hostGroup{h}.step(claim, do)
}

// hostGroup is the hosts of one test.
type hostGroup []*host

// step is like host.step for all hosts of the group.
func (g hostGroup) step(claim string, do func()) {
	outer := g[0].t
	outer.Helper()
	use := func(t *testing.T) {
		for _, h := range g {
			h.t = t
		}
	}
	passed := outer.Run(claim, func(t *testing.T) { use(t); do() })
	use(outer)
	if !passed {
		outer.FailNow()
	}
}

// start is the script that execs systemd-nspawn. Its mounts are in a private namespace, so they disappear with it.
// $1 is the root file system, $2 is the host's directory, and the other arguments are for systemd-nspawn.
const start = `
tree=$1 dir=$2; shift 2
if [ "$(stat -f -c %T /sys/fs/cgroup)" != cgroup2fs ]; then
	umount -l /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup || exit 1
fi
mount -t overlay overlay -o "lowerdir=$tree,upperdir=$dir/upper,workdir=$dir/work" "$dir/root" || exit 1
exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=pipe --resolv-conf=off --timezone=off -D "$dir/root" "$@"
`

// boot starts the host and waits until its enabled units are running.
func (h *host) boot() {
	h.t.Helper()
	h.powerOn()
	h.awaitBoot()
}

// powerOn starts the host.
func (h *host) powerOn() {
	h.t.Helper()
	root, packages := hostTree(h.t, h.os), fixtures(h.t)
	groups := testkit.Value(controlGroups())(h.t)
	h.group = filepath.Join(groups, fmt.Sprintf("%s%d-%d", cgroupPrefix, os.Getpid(), booted.Add(1)))
	testkit.Must(h.t, os.Mkdir(h.group, 0o755))
	group := testkit.Value(os.Open(h.group))(h.t)
	defer group.Close()
	args := []string{
		"--mount", "--propagation=private", "sh", "-c", start, "sh", root, h.dir,
		"--machine=" + h.name, "--hostname=" + h.name, "--bind-ro=" + packages.dir + ":/packages",
	}
	if h.namespace == "" {
		args = append(args, "--private-network")
	} else {
		args = append(args, "--network-namespace-path="+oracle.NamespacePath(h.namespace))
	}
	h.cmd = exec.Command("unshare", append(args, h.nspawnArgs...)...)
	console := testkit.Value(os.Create(h.console()))(h.t)
	defer console.Close()
	h.cmd.Stdout, h.cmd.Stderr = console, console
	h.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true, UseCgroupFD: true, CgroupFD: int(group.Fd())}
	testkit.Must(h.t, h.cmd.Start())
	ended := make(chan struct{})
	h.ended = ended
	go func(cmd *exec.Cmd) {
		defer close(ended)
		cmd.Wait() // the console says why
	}(h.cmd)
}

func (h *host) console() string { return filepath.Join(h.dir, "console") }

// awaitBoot waits until systemd has finished booting the host.
func (h *host) awaitBoot() {
	h.t.Helper()
	limit := time.After(bootTimeout)
	var out string
	for {
		h.initPID = child(h.cmd.Process.Pid)
		if h.initPID != 0 {
			switch out, _ = h.try("systemctl is-system-running --wait"); out {
			case "running":
				return
			case "degraded":
				h.t.Fatalf("%s: %s", h.name, h.run("systemctl --failed; journalctl -b -p warning"))
			}
		}
		select {
		case <-h.ended:
		case <-limit:
		case <-time.After(50 * time.Millisecond):
			continue
		}
		console, err := os.ReadFile(h.console())
		h.t.Fatalf("%s does not boot: %s\n%s%v", h.name, out, console, err)
	}
}

// waitForSystemd waits until commands can be run on a host that is booting.
func (h *host) waitForSystemd() {
	h.t.Helper()
	testkit.Within(h.t, bootTimeout, "systemd responds", func() bool {
		if h.initPID = child(h.cmd.Process.Pid); h.initPID == 0 {
			return false
		}
		out, _ := h.try("systemctl is-active sockets.target")
		return out == "active"
	})
}

// child is the first child of a process, 0 if it has none.
func child(pid int) int {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/children", pid, pid))
	if err != nil {
		return 0
	}
	var first int
	fmt.Sscan(string(b), &first) // none: 0
	return first
}

// powerOff kills the host without a shutdown, as a power failure would.
func (h *host) powerOff() {
	h.t.Helper()
	if h.group == "" {
		return
	}
	h.cmd.Process.Kill() // it may have ended
	<-h.ended
	if err := removeGroup(h.group); err != nil {
		h.t.Error(err)
	}
	h.group, h.initPID = "", 0
}

// controlGroups returns the mount point of cgroup v2.
func controlGroups() (string, error) {
	b, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return "", err
	}
	for line := range strings.SplitSeq(string(b), "\n") {
		if f := strings.Fields(line); len(f) > 2 && f[2] == "cgroup2" {
			return f[1], nil
		}
	}
	return "", errors.New("no control groups of version 2 are mounted")
}

// removeGroup kills the processes in a control group, and removes it.
func removeGroup(path string) error {
	if err := os.WriteFile(filepath.Join(path, "cgroup.kill"), []byte("1"), 0); err != nil {
		return err
	}
	return testkit.RetryFor(waitTimeout, func(context.Context) error { return removeTree(path) })
}

// removeTree removes the directories of a control group, innermost first. The files in them cannot be removed.
func removeTree(path string) error {
	entries, err := os.ReadDir(path)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.IsDir() {
			if err := removeTree(filepath.Join(path, e.Name())); err != nil {
				return err
			}
		}
	}
	return unix.Rmdir(path)
}

// command returns a command that runs a shell script on the host as root.
func (h *host) command(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "nsenter", "--all", fmt.Sprintf("--target=%d", h.initPID), "--",
		"env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "LC_ALL=C.UTF-8", "DEBIAN_FRONTEND=noninteractive", "SYSTEMD_COLORS=0",
		"sh", "-c", "cd /root; exec 2>&1; "+script)
	if h.shell != nil {
		cmd = h.shell(ctx, script)
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second
	return cmd
}

// try runs a script and returns its output and exit status.
func (h *host) try(script string) (string, int) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	out, err := h.command(ctx, script).Output()
	output := strings.TrimSpace(string(out))
	var ended *exec.ExitError
	switch {
	case ctx.Err() != nil:
		h.t.Fatalf("%s: %s: still running after %s; its output is\n%s", h.name, script, commandTimeout, output)
	case errors.As(err, &ended):
		return output, ended.ExitCode()
	case err != nil:
		h.t.Fatalf("%s: %s: %v", h.name, script, err)
	}
	return output, 0
}

// run runs a script that must succeed.
func (h *host) run(script string) string {
	h.t.Helper()
	out, status := h.try(script)
	if status != 0 {
		h.t.Fatalf("%s: %s: status %d\n%s", h.name, script, status, out)
	}
	return out
}

// write writes a file of the host.
func (h *host) write(path, content string) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	cmd := h.command(ctx, "mkdir -p $(dirname "+path+") && cat > "+path)
	cmd.Stdin = strings.NewReader(content)
	if out, err := cmd.Output(); err != nil {
		h.t.Fatalf("%s: write %s: %v: %s", h.name, path, err, out)
	}
}

// mentions reports whether output contains part at the start of a word, so that
// "inactive" does not count as "active".
func mentions(output, part string) bool {
	pattern := regexp.QuoteMeta(part)
	if part != "" && unicode.IsLetter(rune(part[0])) {
		pattern = `(^|[^a-zA-Z])` + pattern
	}
	return regexp.MustCompile(pattern).MatchString(output)
}

// expect runs a script whose output must mention all the parts.
func (h *host) expect(script string, parts ...string) string {
	h.t.Helper()
	out := h.run(script)
	for _, part := range parts {
		if !mentions(out, part) {
			h.t.Fatalf("%s: %s: no %q in\n%s", h.name, script, part, out)
		}
	}
	return out
}

// expectNot runs a script whose output must contain none of the parts. It ignores the exit status.
func (h *host) expectNot(script string, parts ...string) {
	h.t.Helper()
	out, _ := h.try(script)
	for _, part := range parts {
		if strings.Contains(out, part) {
			h.t.Fatalf("%s: %s: there is %q in\n%s", h.name, script, part, out)
		}
	}
}

// waitFor repeats a script until its output mentions all the parts. It pauses for longer than the script takes, so
// that polling does not slow down what it waits for.
func (h *host) waitFor(script string, parts ...string) string {
	h.t.Helper()
	return h.waitUpTo(waitTimeout, script, parts...)
}

// waitUpTo is like waitFor, with another timeout.
func (h *host) waitUpTo(timeout time.Duration, script string, parts ...string) string {
	h.t.Helper()
	var took time.Duration
	for deadline := time.Now().Add(timeout); ; time.Sleep(max(100*time.Millisecond, min(3*took, time.Second))) {
		asked := time.Now()
		out, _ := h.try(script)
		took = time.Since(asked)
		missing := ""
		for _, part := range parts {
			if !mentions(out, part) {
				missing = part
			}
		}
		if missing == "" {
			return out
		}
		if time.Now().After(deadline) {
			h.t.Fatalf("%s: %s: after %s still no %q in\n%s", h.name, script, timeout, missing, out)
		}
	}
}

// property returns a systemd property of a unit.
func (h *host) property(unit, name string) string {
	h.t.Helper()
	return h.run("systemctl show --value -p " + name + " " + unit)
}

// logState logs the status of kvd's units and the end of the journal.
func (h *host) logState() {
	if h.initPID == 0 {
		return
	}
	out, _ := h.try("systemctl --no-pager --full status 'kvd*'; journalctl --no-pager -o short-precise -p info -n 150")
	h.t.Logf("%s:\n%s", h.name, out)
}
