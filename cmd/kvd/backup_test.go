package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/internal/daemon"
	"kvd/internal/testkit"
)

func TestBackupListShowsRestorableRanges(t *testing.T) {
	list := func(dir string, more ...string) (status int, out, errs string) {
		var stdout, stderr strings.Builder
		status = newTool(&stdout, &stderr).execute(append([]string{"backup", "list", "file://" + dir}, more...))
		return status, stdout.String(), stderr.String()
	}
	copyOf := func(name string) string {
		dir := t.TempDir()
		testkit.Must(t, os.CopyFS(dir, os.DirFS(filepath.Join("..", "..", "internal", "backup", "testdata", "1.4.0", name, "backup"))))
		return dir
	}
	remove := func(dir, pattern string) {
		all := testkit.Value(filepath.Glob(filepath.Join(dir, "*", pattern)))(t)
		testkit.Must(t, os.Remove(all[0]))
	}
	dir := copyOf("plain")
	want := `cluster:   cdf818194e3a8c32
verified:  2026-12-25T18:46:32Z
snapshots: 1
parts:     5
size:      2.7 kB
┌─────────────────┬──────────────────────────┬──────────────────────────┬───────────┬──────────────────────┐
│   GENERATION    │           FROM           │            TO            │ REVISIONS │        STATE         │
├─────────────────┼──────────────────────────┼──────────────────────────┼───────────┼──────────────────────┤
│ 000001-62232124 │ 2026-12-25T18:46:31.581Z │ 2026-12-25T18:46:39.717Z │    0 to 3 │ restorable, verified │
└─────────────────┴──────────────────────────┴──────────────────────────┴───────────┴──────────────────────┘
`
	if status, out, errs := list(dir); status != 0 || out != want || errs != "" {
		t.Errorf("status %d:\n%s%s", status, out, errs)
	}

	remove(dir, "log-*")
	if status, out, _ := list(dir); status != 0 || !strings.Contains(out, "GAP") {
		t.Errorf("without a part of the log, status %d:\n%s", status, out)
	}
	var response listOutput
	_, out, _ := list(dir, "-w", "json")
	testkit.Must(t, json.Unmarshal([]byte(out), &response))
	if len(response.Gaps) != 1 || response.Gaps[0].FirstEntry != 5 || response.Gaps[0].LastEntry != 5 || !response.Spans[0].To.Equal(response.Spans[0].From) {
		t.Errorf("without a part of the log: %s", out)
	}

	remove(dir, "snapshot-*")
	for dir, want := range map[string]string{dir: "no backup that can be restored", copyOf("encrypted"): "--backup-key-file"} {
		if status, out, errs := list(dir); status != 1 || out != "" || !strings.Contains(errs, want) {
			t.Errorf("status %d, want 1 and %q:\n%s%s", status, want, out, errs)
		}
	}
}

func TestVerificationIsPostponedWithoutKeyFile(t *testing.T) {
	t.Parallel()
	dir, key := filepath.Join(t.TempDir(), "target"), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("5a", 32)), 0o600))
	p := launch(t, command(t, nil, flags(t.TempDir(), "--backup=file://"+dir, "--backup-key-file="+key)...))
	p.client(t)
	testkit.Must(t, os.Remove(key)) // The member has read the key, but the child process cannot.
	testkit.Must(t, os.Mkdir(dir, 0o700))
	testkit.Contains(t, p.awaitLine(t, "read the backup key file"), "cannot be verified now")
	p.stop(t)
}

func TestOnlyChildOfMemberUsesPrivateExitCodes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	target := "file://" + dir
	p := launch(t, command(t, nil, flags(t.TempDir(), "--backup="+target)...))
	p.awaitLine(t, "the backup was verified: a test restore has the same keys")
	p.stop(t)

	hash := testkit.Value(fs.Glob(os.DirFS(dir), "*/hash-*"))(t)[0]
	verify, preview := verifyBackupArgs(target, hash, ""), []string{"restore", target, "--preview"}
	ample, tiny := []string{"_KVD_CHILD_MEMORY_BYTES=1000000000"}, []string{"_KVD_CHILD_MEMORY_BYTES=1"}
	wantExit(t, command(t, ample, preview...), 0)
	wantExit(t, command(t, tiny, preview...), 81, "needs more than")
	wantExit(t, command(t, tiny, verify...), 81, "needs more than")
	wantExit(t, command(t, ample, append(verify, "--dir="+filepath.Join(dir, "missing"))...), 1, "no such file")

	for _, snapshot := range testkit.Value(filepath.Glob(dir + "/*/snapshot-*"))(t) {
		testkit.Must(t, os.Truncate(snapshot, 700))
	}
	wantExit(t, command(t, ample, verify...), daemon.ExitBackupBroken, "is damaged")
	wantExit(t, command(t, nil, "backup", "verify", target), 1, "is damaged")
}

func TestBackupReadCachesDatabaseBetweenRequests(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("ab", 32)), 0o600))
	m := startBackedUp(t, "--backup-key-file="+key)
	first := m.do(clientv3.OpPut("color", "red"))
	m.do(clientv3.OpPut("color", "green"))
	m.awaitUpload(key)
	m.do(clientv3.OpPut("color", "blue"))
	temp, err := os.MkdirTemp("", "") //nolint:usetesting // the name of a socket has to be short
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(temp) })
	socket := filepath.Join(temp, fmt.Sprint("kvd-cache-", os.Geteuid()), "backup.sock")
	get := func(args ...string) (value, output string) {
		t.Helper()
		request := testkit.Value(proto.Marshal(&pb.RangeRequest{Key: []byte("color")}))(t)
		var errs bytes.Buffer
		cmd := command(t, []string{"TMPDIR=" + temp}, append([]string{"backup", "read", m.target, "--backup-key-file=" + key}, args...)...)
		cmd.Stdin, cmd.Stderr = bytes.NewReader(request), &errs
		out, _ := cmd.Output()
		response := &pb.RangeResponse{}
		testkit.Must(t, proto.Unmarshal(out, response))
		for _, kv := range response.Kvs {
			value = string(kv.Value)
		}
		return value, errs.String()
	}
	expect := func(want, word string, args ...string) {
		t.Helper()
		if got, output := get(args...); got != want || !strings.Contains(output, word) || word == "" && output != "" {
			t.Errorf("%q: got %q and the output %q; want %q and %q", args, got, output, want, word)
		}
	}
	gone := func() bool {
		left, _ := filepath.Glob(filepath.Join(temp, "kvd-restore-*"))
		return len(left) == 0
	}
	const made = "A decrypted copy" // printed whenever a copy is made

	expect("green", made, "--at", fmt.Sprint(first+1))
	testkit.Must(t, filepath.WalkDir(temp, func(path string, d fs.DirEntry, err error) error {
		testkit.Must(t, err)
		if info, err := d.Info(); err != nil || d.Type().IsRegular() || d.IsDir() && info.Mode().Perm() != 0o700 {
			t.Errorf("%s was left behind: %v, %v", path, info, err)
		}
		return nil
	}))
	expect("red", "", "--at", fmt.Sprint(first))
	expect("", "does not cover that point in time", "--at=999")
	m.awaitUpload(key)
	expect("blue", "")

	expect("", "is encrypted", "--backup-key-file=") // The cached copy is not readable without the key.
	expect("blue", made)
	expect("blue", "", "--backup-cache=1ms")
	testkit.Eventually(t, "the process ends by itself", gone)

	expect("blue", made)
	expect("blue", "", "--backup-cache=0")
	testkit.Eventually(t, "the process exits on request", gone)

	expect("blue", made)
	testkit.Must(t, os.Remove(socket))
	testkit.Eventually(t, "the process ends with its socket", gone)

	testkit.Must(t, os.Chmod(filepath.Dir(socket), 0o777))
	expect("blue", "")
	if conn, err := net.Dial("unix", socket); err == nil {
		conn.Close()
		t.Error("a process listens where other users can connect")
	}
}

func TestCredentialProcessFailureIsLoggedAndHangDoesNotDelayStop(t *testing.T) {
	t.Parallel()
	script, file := filepath.Join(t.TempDir(), "keys"), filepath.Join(t.TempDir(), "credentials")
	testkit.Must(t, os.WriteFile(script, []byte(`#!/bin/sh
[ -e "$0.hang" ] || exit 3
: >"$0.hanging"
exec sleep 600
`), 0o700))
	testkit.Must(t, os.WriteFile(file, []byte("[default]\ncredential_process = "+script+"\n"), 0o600))
	args := flags(t.TempDir(), "--backup=s3://bucket/prefix?region=test&endpoint=http://"+testkit.FreeAddress(t))
	p := launch(t, command(t, []string{"AWS_SHARED_CREDENTIALS_FILE=" + file}, args...))
	testkit.Contains(t, p.awaitLine(t, "credential_process"), file, "exit status 3")
	testkit.Must(t, os.WriteFile(script+".hang", nil, 0o600))
	testkit.Eventually(t, "the process hangs", func() bool {
		_, err := os.Stat(script + ".hanging")
		return err == nil
	})
	began := time.Now()
	p.stop(t)
	if took := time.Since(began); took > 45*time.Second {
		t.Errorf("the stop took %v, so it waited for the timeout of the process", took)
	}
}
