package compat

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestARolesHistoryLimitSurvivesRestarts(t *testing.T) {
	t.Parallel()
	data := t.TempDir()
	s := newKeysShell(t, oracle.UnderTest(t), oracle.Options{DataDir: data, Args: []string{"--quota-backend-bytes=16777216", "--bcrypt-cost=4"}})
	s.want(`set -e; kvctl user add root:pw; for team in flood quiet; do
		kvctl role add $team; kvctl role grant-permission $team readwrite --prefix app/; kvctl role limit $team writes-per-second=10000
		kvctl user add $team:pw; kvctl user grant-role $team $team; done; kvctl auth enable`, 0, "")
	// put writes up to n values, and returns how many the history limit has admitted.
	put := func(user string, n int) int {
		t.Helper()
		c := oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.member.ClientURL}, Username: user, Password: "pw"})
		for i := range n {
			if _, err := c.Put(t.Context(), "app/"+user, strings.Repeat("v", 100_000)); err != nil {
				testkit.Contains(t, err.Error(), "the limit history=")
				return i
			}
		}
		return n
	}
	const allowed = 135 // 80% of the quota
	before := put("flood", 200)
	s.member.Stop()
	s.member.Restart()
	if after := put("flood", 200); before < allowed/2 || before+after > allowed {
		t.Fatalf("the flood wrote %d values before the restart and %d after it", before, after)
	}
	if n := put("quiet", 2); n != 2 {
		t.Fatalf("another role wrote only %d values", n)
	}

	s.want(`export KVCTL_USER=root:pw; kvctl compaction --physical $(kvctl put a b -w fields | sed -n 's/"Revision" : //p')`, 0, "compacted")
	file := filepath.Join(data, "member/kvd/role-history.json")
	testkit.Must(t, os.Remove(file))
	if n := put("flood", 10); n != 10 {
		t.Fatalf("after a compaction, the flood wrote only %d values", n)
	}
	testkit.Eventually(t, "the member saves the usage while it runs", func() bool {
		_, err := os.Stat(file)
		return err == nil
	})
}
