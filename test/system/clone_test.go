package system

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const nobody = 65534

// serves runs a member with the binaries in bin, puts a key and gets it.
func serves(t *testing.T, bin string) {
	t.Helper()
	m := oracle.Start(t, oracle.Binary{Name: "kvd", Path: filepath.Join(bin, "kvd")}, oracle.Options{})
	ask := func(command ...string) string {
		patient := []string{"--endpoints=" + m.Address(), "--command-timeout=1m", "--dial-timeout=1m"}
		return testkit.Output(t, filepath.Join(bin, "kvctl"), append(patient, command...)...)
	}
	if out := ask("put", "greeting", "hello"); out != "OK\n" {
		t.Errorf("put: %s", out)
	}
	if out := ask("get", "greeting"); out != "greeting\nhello\n" {
		t.Errorf("get: %s", out)
	}
	m.Stop()
}

func TestPackagedBinariesServe(t *testing.T) {
	t.Parallel()
	deb, rpm := unpack(t, runtime.GOARCH)
	serves(t, filepath.Join(deb, "usr/bin"))
	serves(t, filepath.Join(rpm, "usr/bin"))
}

// TestCloneBuildsAndInstallsWorkingBinaries runs git clone, make and make install as an unprivileged user.
func TestCloneBuildsAndInstallsWorkingBinaries(t *testing.T) {
	t.Parallel()
	packageDir(t) // it takes a minute, and belongs to the tests of what is handed out
	top, err := exec.CommandContext(t.Context(), "git", "rev-parse", "--show-toplevel").Output()
	if err != nil {
		t.Skip("these sources are no repository")
	}
	base, err := os.MkdirTemp("", "kvd-clone-") //nolint:usetesting // another user looks into it
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(base) })
	clone, home := filepath.Join(base, "clone"), filepath.Join(base, "home")
	testkit.Output(t, "chmod", "0755", base)
	testkit.Output(t, "install", "-d", "-o", "nobody", home)
	testkit.Output(t, "git", "clone", "--quiet", "--depth=1", "file://"+strings.TrimSpace(string(top)), clone)
	testkit.Output(t, "make", "-C", clone)

	install := exec.CommandContext(t.Context(), "make", "-C", clone, "install", "GO=true", "PREFIX="+filepath.Join(home, "kvd"))
	install.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	if out, err := install.CombinedOutput(); err != nil || strings.Contains(string(out), "/etc/kvd") {
		t.Fatalf("%v\n%s", err, out)
	}

	// "go install" builds equivalent binaries, although it passes no version and commit to the linker.
	// Without the tag, they also contain gRPC's unused debug pages.
	plain := exec.CommandContext(t.Context(), "go", "install", "-tags=grpcnotrace", "./cmd/kvd")
	plain.Dir = clone
	plain.Env = append(os.Environ(), "GOBIN="+base, "CGO_ENABLED=0", "GOFLAGS=-trimpath -buildvcs=false "+os.Getenv("BUILDFLAGS"))
	if out, err := plain.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	made := func(program string) string {
		_, settings, _ := strings.Cut(testkit.Output(t, "go", "version", "-m", program), "\n")
		return regexp.MustCompile(`(?m)^\tbuild\t-ldflags=.*\n`).ReplaceAllString(settings, "")
	}
	if plainly, byMake := made(filepath.Join(base, "kvd")), made(filepath.Join(clone, "bin/kvd")); plainly != byMake {
		t.Errorf("go install makes\n%s\nand make\n%s", plainly, byMake)
	}

	testkit.Output(t, "rm", "-r", clone)
	serves(t, filepath.Join(home, "kvd/bin"))
}
