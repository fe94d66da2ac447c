package docs

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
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

func TestMakeInstallPutsAUnitThatFindsItsProgramAndKeepsTheConfiguration(t *testing.T) {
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
	testkit.Must(t, os.WriteFile(kvctl, []byte("#!/bin/sh\nexit 1\n"), 0o755))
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
func TestTheStepsThatMakeInstallPrintsWork(t *testing.T) {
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

func TestGoInstallInstallsTheTwoPrograms(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "go", "list", "-find", "-f", `{{if eq .Name "main"}}{{.ImportPath}}{{end}}`, "./...")
	cmd.Dir = "../.."
	if out, err := cmd.Output(); err != nil || string(out) != "kvd/cmd/kvctl\nkvd/cmd/kvd\n" {
		t.Errorf("%q, %v", out, err)
	}
}
