package docs

import (
	"bufio"
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// install runs make install with the programs in bin.
func install(t *testing.T, bin, destination string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "make", "-C", "../..", "install", "BIN="+bin, "DESTDIR="+destination, "PREFIX=/opt/kvd")
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestMakeInstallWritesAWorkingUnitAndKeepsTheConfiguration(t *testing.T) {
	bin, root := filepath.Join(newClone(t), "bin"), t.TempDir()
	if out, err := install(t, bin, root); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	unit, err := os.ReadFile(filepath.Join(root, "opt/kvd/lib/systemd/system/kvd.service"))
	if err != nil || !strings.Contains(string(unit), "\nExecStart=/opt/kvd/bin/kvd\n") {
		t.Errorf("%v\n%s", err, unit)
	}
	if out, err := exec.CommandContext(t.Context(), filepath.Join(root, "opt/kvd/bin/kvd"), "version").CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
	configuration := filepath.Join(root, "etc/kvd/kvd.toml")
	testkit.Must(t, os.WriteFile(configuration, []byte("name = \"mine\"\n"), 0o640))
	if out, err := install(t, bin, root); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	if text, err := os.ReadFile(configuration); err != nil || string(text) != "name = \"mine\"\n" {
		t.Errorf("%q, %v", text, err)
	}
}

func TestAMakeInstallThatFailsLeavesNoFileHalfWritten(t *testing.T) {
	bin, root := filepath.Join(newClone(t), "bin"), t.TempDir()
	kvctl := filepath.Join(bin, "kvctl")
	testkit.Must(t, os.Remove(kvctl))
	if out, err := install(t, bin, root); err == nil || !strings.Contains(out, `run "make" first`) {
		t.Errorf("without kvctl: %v\n%s", err, out)
	}
	testkit.WriteProgram(t, kvctl, "#!/bin/sh\nexit 1\n")
	if out, err := install(t, bin, root); err == nil {
		t.Errorf("with a kvctl that fails: %s", out)
	}
	err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, ".new") {
			t.Errorf("%s is left", path)
		}
		return err
	})
	testkit.Must(t, err)
}

// The host is a mount namespace in which /etc, /var and /opt keep their changes to themselves.
func TestStepsPrintedByMakeInstallWork(t *testing.T) {
	testkit.Need(t, "util-linux, systemd", "unshare", "systemd-sysusers", "systemd-tmpfiles", "systemctl")
	const script = `
mount -t tmpfs tmpfs "$1" || exit 77
for dir in etc var opt; do
	mkdir "$1/$dir" "$1/$dir.work"
	mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$1/$dir,workdir=$1/$dir.work" "/$dir" || exit 77
done
[ ! -e /etc/kvd ] && [ -x "$2/kvd" ] || exit 77
make -s -C ../.. install GO=true BIN="$2" PREFIX=/opt/kvd SERVICE=no >/dev/null
echo "without the service:" $(cd "$1" && find etc var -mindepth 1)
make -s -C ../.. install GO=true BIN="$2" PREFIX=/opt/kvd >"$1/said"
echo "with it:" $(cd "$1" && find etc var -mindepth 1 | sort)
export SYSTEMD_OFFLINE=1 # this host's systemd is not to hear of it
sed -n 's/^  systemd/systemd/p; s/^  systemctl link/systemctl link/p' "$1/said" | sh -e
systemctl enable kvd kvd-backup.timer
stat -c %U:%G /etc/kvd/kvd.toml /var/backups/kvd
readlink /etc/systemd/system/multi-user.target.wants/kvd.service
`
	if exec.CommandContext(t.Context(), "unshare", "--mount", "true").Run() != nil {
		t.Skip("no mount namespace can be made here")
	}
	cmd := exec.CommandContext(t.Context(), "unshare", "--mount", "sh", "-ec", script, "sh", t.TempDir(), filepath.Join(newClone(t), "bin"))
	var errs strings.Builder
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if cmd.ProcessState.ExitCode() == 77 {
		t.Skip("there are no overlays here, or kvd is installed: ", errs.String())
	}
	want := "without the service:\nwith it: etc/kvd etc/kvd/backup.env etc/kvd/kvd.toml\nroot:kvd\nkvd:kvd\n/opt/kvd/lib/systemd/system/kvd.service\n"
	if err != nil || string(out) != want {
		t.Errorf("%v\n%s\nwant\n%s\n%s", err, out, want, &errs)
	}
}

// userClone is the directory in a privateHost that holds the ordinary user's clone.
const userClone = "/mnt"

// privateHost is a mount and network namespace in which /etc, /usr/local and /run can be changed
// without affecting this machine. Its clone is already built, and GO=true keeps make from compiling.
type privateHost struct {
	t          *testing.T
	root, user []string // the commands that run a command in the clone
}

func newPrivateHost(t *testing.T) *privateHost {
	t.Helper()
	testkit.Need(t, "util-linux, iproute2", "unshare", "nsenter", "setpriv", "ip")
	if exec.CommandContext(t.Context(), "unshare", "--mount", "--net", "true").Run() != nil {
		t.Skip("no namespaces can be made here")
	}
	const script = `
mount -t tmpfs tmpfs "$1" || exit 77
mkdir -m 755 "$1/clone" "$1/etc" "$1/etc.work" "$1/local" "$1/local.work"
(cd ../.. && cp -r --parents Makefile VERSION README.md docs etc packaging systemd tools/cluster tools/etcd3*/go.mod test/go.mod "$1/clone")
cp -rL "$2" "$1/clone/bin"
chown -R 65534:65534 "$1/clone"
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/etc,workdir=$1/etc.work" /etc || exit 77
mount -t overlay overlay -o "lowerdir=/usr/local,upperdir=$1/local,workdir=$1/local.work" /usr/local || exit 77
mount --bind "$1/clone" "$3"
mount -t tmpfs tmpfs /run
rm -rf /etc/kvd
ip link set lo up
echo ready
exec sleep infinity
`
	cmd := exec.CommandContext(t.Context(), "unshare", "--mount", "--net", "sh", "-ec", script, "sh",
		t.TempDir(), filepath.Join(newClone(t), "bin"), userClone)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	var errs strings.Builder
	cmd.Stderr = &errs
	out := testkit.Value(cmd.StdoutPipe())(t)
	testkit.Must(t, cmd.Start())
	if !bufio.NewScanner(out).Scan() {
		err := cmd.Wait()
		if cmd.ProcessState.ExitCode() == 77 {
			t.Skip("there are no overlays here: ", errs.String())
		}
		t.Fatalf("%v\n%s", err, &errs)
	}
	t.Cleanup(func() { cmd.Wait() })
	root := []string{
		"nsenter", "--mount", "--net", fmt.Sprint("--target=", cmd.Process.Pid),
		"env", "--chdir=" + userClone, "--unset=KVD_CONFIG_FILE", "--unset=ETCDCTL_ENDPOINTS", "--unset=TMPDIR", "--unset=MAKEFLAGS",
		"GO=true", "HOME=" + userClone,
	}
	user := slices.Concat(root, []string{"setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--pdeathsig=keep"})
	return &privateHost{t: t, root: root, user: user}
}

func (h *privateHost) command(as []string, script string) *exec.Cmd {
	args := slices.Concat(as, []string{"bash", "-c", script})
	cmd := exec.CommandContext(h.t.Context(), args[0], args[1:]...)
	cmd.Env = environment(userClone, "")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// run runs a script that must succeed, and returns its output.
func (h *privateHost) run(as []string, script string) string {
	h.t.Helper()
	out, err := h.command(as, script).CombinedOutput()
	if err != nil {
		h.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// serve starts a script and waits until the script named ready succeeds. The returned function
// presses Ctrl-C, and waits until the script has exited.
func (h *privateHost) serve(as []string, script, ready string) (interrupt func()) {
	h.t.Helper()
	cmd, out, ended := h.command(as, script), &testkit.Log{}, make(chan struct{})
	cmd.Stdout, cmd.Stderr = out, out
	testkit.Must(h.t, cmd.Start())
	go func() {
		defer close(ended)
		cmd.Wait()
	}()
	h.t.Cleanup(func() { <-ended })
	testkit.Retry(h.t, script+" serves", func(context.Context) error {
		select {
		case <-ended:
			h.t.Fatalf("%s has exited:\n%s", script, out)
		default:
		}
		return h.command(as, ready).Run()
	})
	return func() {
		testkit.Must(h.t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT))
		<-ended
	}
}

// TestAnOrdinaryUserCanFollowTheQuickStart runs the README's commands in order and on their own
// ports, except for "make test". The user cannot read the installed configuration, but can open the
// local socket of a service, which must receive no write.
func TestAnOrdinaryUserCanFollowTheQuickStart(t *testing.T) {
	const (
		service = "mkdir /run/kvd && exec /usr/local/bin/kvd --data-dir=/run/service --local-socket=/run/kvd/kvd.sock " +
			"--listen-client-urls=http://127.0.0.1:3379 --advertise-client-urls=http://127.0.0.1:3379 --listen-peer-urls=http://127.0.0.1:3380"
		serviceKeys = `bin/kvctl --endpoints=unix:///run/kvd/kvd.sock get --prefix ""`
	)
	h := newPrivateHost(t)
	var interrupt func()
	for line := range strings.Lines(codeBlock(t, "README.md", "sh")) {
		text, _, _ := strings.Cut(line, "#")
		switch text = strings.TrimSpace(text); text {
		case "make":
			h.run(h.user, text)
		case "sudo make install":
			h.run(h.root, strings.TrimPrefix(text, "sudo "))
			h.run(h.user, "test -d /etc/kvd && ! cat /etc/kvd/kvd.toml")
			h.serve(h.root, service, "chmod a+rwx /run/kvd /run/kvd/kvd.sock && "+serviceKeys)
		case "make test": // It would compile everything, and take minutes.
		case "make run":
			interrupt = h.serve(h.user, text, "ls run/backup/*/snapshot-*")
		default:
			t.Fatalf("the quick start has an unknown step: %s", text)
		}
	}
	at := places{{address, address}, {"sleep 10", "until ls run/backup/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done"}}
	for _, s := range sessions(t, "README.md", tested) {
		for _, c := range s.commands {
			c.under = h.user
			c.run(t, "README.md", userClone, at)
		}
	}
	if keys := h.run(h.user, serviceKeys); keys != "" {
		t.Errorf("the installed service has received writes:\n%s", keys)
	}
	interrupt()
	h.serve(h.user, "make cluster", "bin/kvctl --endpoints=127.0.0.1:2399 put greeting hello")()
}

func TestGoInstallInstallsBothBinaries(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "go", "list", "-find", "-f", `{{if eq .Name "main"}}{{.ImportPath}}{{end}}`, "./...")
	cmd.Dir = "../.."
	if out, err := cmd.Output(); err != nil || string(out) != "kvd/cmd/kvctl\nkvd/cmd/kvd\n" {
		t.Errorf("%q, %v", out, err)
	}
}
