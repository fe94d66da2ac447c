package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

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
