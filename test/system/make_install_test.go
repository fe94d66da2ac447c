package system

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// stubPrograms writes stubs for kvd and kvctl that print a version in response to every command.
func stubPrograms(t *testing.T, version string) string {
	t.Helper()
	bin := t.TempDir()
	for program, page := range map[string]string{"kvd": "kvd.8", "kvctl": "kvctl.1"} {
		script := fmt.Sprintf("#!/bin/sh\n[ \"$1\" != gen-man ] || exec >\"$2/%s\"\necho %s\n", page, version)
		testkit.WriteProgram(t, filepath.Join(bin, program), script)
	}
	return bin
}

func TestMakeInstallRemovesTheRenewalGenerator(t *testing.T) {
	t.Parallel()
	packageDir(t)
	left := testkit.Output(t, "sh", "-ec", `generators=$0/usr/local/lib/systemd/system-generators
		mkdir -p $generators && touch $generators/kvd-renew-generator
		cd ../.. && DESTDIR=$0 PREFIX=/usr/local packaging/install $1 >/dev/null && ls $generators`, t.TempDir(), stubPrograms(t, "newer"))
	if left != "kvd-generator\n" {
		t.Errorf("the generators are %q", left)
	}
}

// TestInterruptedMakeInstallLeavesOneCompleteVersion ends an installation over
// an older one at commands that it calls: by a signal that it can see, and by one
// that it cannot.
func TestInterruptedMakeInstallLeavesOneCompleteVersion(t *testing.T) {
	t.Parallel()
	packageDir(t) // with the other tests of what is handed out
	older, newer, cuts := stubPrograms(t, "older"), stubPrograms(t, "newer"), t.TempDir()
	for _, name := range []string{"install", "mv"} { // each is called once for a file
		script := fmt.Sprintf(`#!/bin/sh
read -r n <"$COUNT"
echo $((n + 1)) >"$COUNT"
[ $n != "$CUT" ] || kill -"$SIGNAL" $PPID
PATH=%s exec %s "$@"
`, os.Getenv("PATH"), name)
		testkit.WriteProgram(t, filepath.Join(cuts, name), script)
	}
	// install returns how often it called the two.
	install := func(bin, root, signal string, cut int) (calls int) {
		count := filepath.Join(t.TempDir(), "count")
		testkit.Must(t, os.WriteFile(count, []byte("0\n"), 0o644))
		cmd := exec.CommandContext(t.Context(), "packaging/install", bin)
		cmd.Dir = "../.."
		cmd.Env = append(os.Environ(), "DESTDIR="+root, "PREFIX=/usr", "PATH="+cuts+":"+os.Getenv("PATH"),
			"COUNT="+count, "SIGNAL="+signal, fmt.Sprint("CUT=", cut))
		if out, err := cmd.CombinedOutput(); err != nil && cut < 0 {
			t.Fatalf("%v\n%s", err, out)
		}
		fmt.Sscan(testkit.Read(t, count), &calls)
		return calls
	}
	// state is the content of all files, with their paths.
	state := func(root string) string {
		return testkit.Output(t, "sh", "-c", `cd "$0" && find . -type f -exec sha256sum {} + | sort -k2`, root)
	}
	before, after := t.TempDir(), t.TempDir()
	install(older, before, "none", -1)
	calls := install(newer, after, "none", -1)
	was, is := state(before), state(after)
	if was == is || calls < 60 {
		t.Fatalf("%d commands were called for\n%s", calls, is)
	}
	// The first half of the commands writes, the second renames.
	for cut, want := range map[int]string{calls / 4: was, calls * 3 / 4: is} {
		root := filepath.Join(t.TempDir(), "root")
		testkit.Output(t, "cp", "-a", before, root)
		install(newer, root, "TERM", cut)
		if got := state(root); got != want {
			t.Errorf("ended at command %d of %d, it leaves\n%s", cut, calls, got)
		}
		install(older, root, "KILL", cut)
		for line := range strings.Lines(state(root)) {
			if !strings.HasSuffix(line, ".new\n") && !strings.Contains(was, line) && !strings.Contains(is, line) {
				t.Errorf("killed at command %d of %d, it leaves %s", cut, calls, line)
			}
		}
	}
}
