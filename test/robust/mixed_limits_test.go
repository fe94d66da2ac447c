package robust

import (
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/limit/usage"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Limits that are set through an etcd member apply on kvd members, also after a restart and on a member that
// is restored from etcd's snapshot. They grant nothing, and all members keep the same records.
func TestMixedClusterKeepsRoleLimits(t *testing.T) {
	t.Parallel()
	g := newAuthCluster(t, "ekk")
	g.enableAuth()
	etcd, kvd := g.cluster.Members[0], g.cluster.Members[1]
	kvctl := func(m *oracle.Member, who, line string, more ...string) (string, error) {
		return oracle.Kvctl(t).Run(t, slices.Concat([]string{"--endpoints", m.ClientURL, "--user", who + ":" + who + "pw"}, strings.Fields(line), more)...)
	}
	refused := func(m *oracle.Member, line, why string) {
		t.Helper()
		if out, err := kvctl(m, "ann", line); err == nil || !strings.Contains(out, why) {
			t.Errorf("%s: %v: %s, want %s", line, err, out, why)
		}
	}
	const full = `the limit keys=1 below "a" of role "one" is reached`
	testkit.Value(kvctl(etcd, "root", "role limit one keys=5 leases=1 --prefix a"))(t)
	testkit.Value(kvctl(kvd, "root", "role limit one keys=1 --prefix a"))(t)
	testkit.Value(kvctl(kvd, "ann", "put a1 x"))(t)
	refused(kvd, "put a2 x", full)
	refused(etcd, "get "+usage.Limit{Kind: usage.Leases, Value: 1}.Key(), "permission denied")
	refused(etcd, "role limit one keys=none --prefix a", "permission denied")

	g.logIn(1, "ann")
	for id := range int64(2) {
		g.must(1, "ann", "Lease/LeaseGrant", &pb.LeaseGrantRequest{ID: id + 1, TTL: 600}, &pb.LeaseGrantResponse{})
		refused(kvd, "lease grant 600", "leases=1")
		g.must(1, "ann", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: id + 1}, &pb.LeaseRevokeResponse{})
	}

	out := testkit.Value(kvctl(kvd, "root", "top --users --cluster --time 0 -w json"))(t)
	warning, report, _ := strings.Cut(out, "\n")
	var top struct{ Callers []usage.Caller }
	testkit.Must(t, json.Unmarshal([]byte(report), &top))
	if !strings.Contains(warning, "Skipping endpoint "+etcd.ClientURL) || !slices.ContainsFunc(top.Callers, func(c usage.Caller) bool { return c.User == "ann" && c.Calls >= 8 }) {
		t.Errorf("top --users: %s", out)
	}

	kvd.Stop()
	kvd.Restart()
	refused(kvd, "put a2 x", full)

	file, dir := filepath.Join(t.TempDir(), "snapshot.db"), filepath.Join(t.TempDir(), "restored")
	testkit.Value(kvctl(etcd, "root", "snapshot save", file))(t)
	oracle.Kvd(t).MustRun(t, "snapshot", "restore", file, "--data-dir", dir)
	refused(oracle.Start(t, oracle.Kvd(t), oracle.Options{DataDir: dir}), "put a2 x", full)

	testkit.Value(kvctl(kvd, "root", "auth disable"))(t)
	checkHashes(t, g.cluster)
	g.checkAuthRows()
}
