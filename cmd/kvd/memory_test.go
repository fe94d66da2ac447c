package main

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// limitedCgroup creates a cgroup with the given memory limit, using whichever cgroup version the
// host has.
func limitedCgroup(t *testing.T, bytes int) (dir string) {
	t.Helper()
	for _, v := range []struct{ mount, file string }{{"/sys/fs/cgroup/memory", "memory.limit_in_bytes"}, {"/sys/fs/cgroup", "memory.max"}} {
		dir := filepath.Join(v.mount, fmt.Sprint("kvd-test-", os.Getpid()))
		if os.Mkdir(dir, 0o755) != nil {
			continue
		}
		t.Cleanup(func() { os.Remove(dir) }) // Its process has exited by then.
		if os.WriteFile(filepath.Join(dir, v.file), fmt.Append(nil, bytes), 0o644) == nil {
			return dir
		}
	}
	t.Skip("no control group with a limit of memory can be made here")
	return ""
}

func TestMemberStaysWithinCgroupMemoryLimit(t *testing.T) {
	t.Parallel()
	group := limitedCgroup(t, 150<<20)
	p := launch(t, inShell(command(t, []string{"GROUP=" + group}, flags(t.TempDir())...), `echo $$ >"$GROUP/cgroup.procs"; exec "$@"`))
	if line := p.awaitLine(t, "memory is limited"); !strings.Contains(line, "limit=157286400") || !strings.Contains(line, group) {
		t.Errorf("the log line about the limit is: %s", line)
	}
	c := dial(t, p.client(t))
	value := string(bytes.Repeat([]byte("v"), 10_000))
	for range 1200 { // 120 MB in all
		var puts []clientv3.Op
		for i := range 10 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("k", i), value))
		}
		if _, err := c.Txn(boundedContext(t)).Then(puts...).Commit(); err != nil {
			t.Fatalf("the member did not survive: %v", err)
		}
	}
}
