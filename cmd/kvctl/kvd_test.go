package main

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// writeFakeKvd writes a script that stands in for kvd, and returns its directory.
func writeFakeKvd(t *testing.T, script string) string {
	t.Helper()
	dir := t.TempDir()
	testkit.WriteProgram(t, filepath.Join(dir, "kvd"), "#!/bin/sh\n"+script+"\n")
	return dir
}

// Scripts for etcdctl 3.4 and 3.5 use it to restore snapshots, and pass connection flags that a
// restore does not need.
func TestLegacyFileCommandsAreDelegatedToKvd(t *testing.T) {
	t.Setenv("PATH", writeFakeKvd(t, `printf '%s|' "$@"; exit 3`))
	for line, want := range map[string]string{
		"--endpoints=https://10.0.0.1:2379 --cert c --key k snapshot restore s.db --name n1 --data-dir=d --skip-hash-check": "snapshot|restore|--data-dir=d|--name=n1|--skip-hash-check=true|--|s.db|",
		"snapshot status s.db -w table": "snapshot|status|--write-out=table|--|s.db|",
		"defrag --data-dir d":           "defrag|--data-dir=d|--|",
	} {
		if r := runWith([]string{"ETCDCTL_API=3"}, "", strings.Fields(line)); r.code != 3 || r.out != want {
			t.Errorf("%s: %+v", line, r)
		}
	}
	t.Setenv("PATH", t.TempDir())
	if r := runWith(nil, "", []string{"snapshot", "status", "s.db"}); r.code != 1 || !strings.Contains(r.errs, "requires the kvd binary") {
		t.Errorf("without kvd: %+v", r)
	}
}

func TestLegacyFileCommandsFallBackToEtcdutlUnlessItIsEtcdctl(t *testing.T) {
	for program, want := range map[string]int{"etcdutl": 3, "etcdctl": 1} {
		dir := writeFakeKvd(t, `[ "$1" = version ] || exit 3; echo `+program+` version: 3.7.5`)
		testkit.Must(t, os.Rename(filepath.Join(dir, "kvd"), filepath.Join(dir, "etcdutl")))
		t.Setenv("PATH", dir)
		for _, line := range []string{"snapshot status s.db", "snapshot restore s.db", "defrag --data-dir d"} {
			if r := runWith(nil, "", strings.Fields(line)); r.code != want {
				t.Errorf("%s, with %s as etcdutl: %+v", line, program, r)
			}
		}
	}
}

// A restore takes as much space as the database, so its partial output must be removed when it is
// interrupted.
func TestInterruptLetsKvdCleanUp(t *testing.T) {
	// The script has no children that a signal could miss, and its CPU limit ends it in any case.
	dir := writeFakeKvd(t, `ulimit -t 20; trap 'echo tidied; exit 1' TERM; echo begun >&2; while :; do :; done`)
	self := testkit.Value(os.Executable())(t)
	cmd := exec.CommandContext(t.Context(), self, "snapshot", "status", "s.db")
	cmd.Env = []string{asKvctl + "=1", "PATH=" + dir + ":" + os.Getenv("PATH")}
	var out strings.Builder
	cmd.Stdout = &out
	errs := testkit.Value(cmd.StderrPipe())(t)
	testkit.Must(t, cmd.Start())
	if line, err := bufio.NewReader(errs).ReadString('\n'); line != "begun\n" {
		t.Fatalf("it says %q, %v", line, err)
	}
	testkit.Must(t, cmd.Process.Signal(syscall.SIGTERM))
	if err := cmd.Wait(); err == nil || out.String() != "tidied\n" {
		t.Errorf("%v, %q", err, out.String())
	}
}

func TestHistoryFromABackupComparesAVersionWithItsAncestor(t *testing.T) {
	const at = `"time":"2026-12-18T14:03:00Z"`
	t.Setenv("PATH", writeFakeKvd(t, `printf '%s\n' '
		{"change":"created","revision":"2",`+at+`,"user":"a\"\n","value_base64":"YQ=="}
		{"change":"changed","revision":"3",`+at+`,"user_unknown":"recorded","status":"discarded","value_base64":"Yg=="}
		{"change":"gap",`+at+`,"time_is_bound":true}
		{"change":"changed","revision":"9",`+at+`,"user":"c","value_base64":"Yw=="}
		{"change":"deleted","revision":"10",`+at+`,"user":"d","cause":"lease-revoked","lease_id":"26"}'`))
	r := runWith(nil, "", []string{"history", "k", "--backup=file:///backup", "--diff"})
	testkit.Contains(t, r.out+r.errs, `revision 2        created  2026-12-18T14:03:00.000Z  by "a\"\n"  2 B  a`,
		"[discarded by a recovery or restore] revision 3 ", "by an unknown user (recorded by kvd backup run)", "\n-a\n+b\n",
		"gap: changes before 2026-12-18T14:03:00.000Z may be missing\n", "\n-a\n+c\n", `lease 000000000000001a revoked by "d"`)
}

func TestReadingABackupFailsIfKvdEndsEarly(t *testing.T) {
	for script, want := range map[string]string{"echo ready": "Error", "exit 0": "exited before", "kill -9 $$": "killed"} {
		t.Setenv("PATH", writeFakeKvd(t, script))
		if r := runWith(nil, "", []string{"ls", "--backup=file:///backup"}); r.code == 0 || !strings.Contains(r.errs, want) {
			t.Errorf("%s: %+v", script, r)
		}
	}
}
