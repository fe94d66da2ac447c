package api

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/usage"
	"kvd/internal/state/auth"
	"kvd/internal/testkit"
)

// limitUsage returns what the member reports of a limit of the role r.
func (u *withUsers) limitUsage(kind usage.Kind) usage.LimitUsage {
	u.t.Helper()
	limits := testkit.Value(u.member.server.UIUser("root", "").Usage(u.t.Context()))(u.t).Limits
	at := slices.IndexFunc(limits, func(l usage.LimitUsage) bool { return l.Role == "r" && l.Kind == kind })
	if at < 0 {
		u.t.Fatalf("no %s in %+v", kind, limits)
	}
	return limits[at]
}

func TestUsageAndRejectionsAreReportedForEachLimit(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 2, "a/")
	u.limit("r", usage.Watches, 3, "")
	u.limit("r", usage.Leases, 0, "")
	for i := range 4 {
		testkit.Must(t, u.put(u.root, fmt.Sprint("a/", i), 1))
	}
	for range 2 {
		testkit.Contains(t, fmt.Sprint(u.put(u.ann, "a/9", 1)), `keys=2 below "a/"`, "(in use: 4, requested: 1)")
	}
	_, err := createWatchers(t, testkit.Value(pb.NewWatchClient(u.conn).Watch(u.ann))(t), "a")
	testkit.Contains(t, fmt.Sprint(err), "watches=3", "(in use: 3, requested: 1)")
	_, err = pb.NewLeaseClient(u.conn).LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60})
	testkit.Contains(t, fmt.Sprint(err), "leases=0", "(in use: 0, requested: 1)")

	for _, want := range []usage.LimitUsage{
		{Role: "r", Limit: usage.Limit{Kind: usage.Keys, Value: 2, Prefix: "a/"}, Used: 4, Rejected: 2},
		{Role: "r", Limit: usage.Limit{Kind: usage.Watches, Value: 3}, Used: 3, User: "ann", Rejected: 1},
		{Role: "r", Limit: usage.Limit{Kind: usage.Leases}, Rejected: 1},
	} {
		if got := u.limitUsage(want.Kind); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
	if ann := usageOf(u.root, t, u.conn, "ann"); ann.Rejected != 4 {
		t.Errorf("%+v", ann)
	}
	if n := u.log.Count("rejecting requests that exceed a role limit", "role=r", "user=ann"); n != 3 {
		t.Errorf("%d lines for 3 limits:\n%s", n, u.log)
	}
}

func TestRejectionMetricHasBoundedSeries(t *testing.T) {
	r := &rejections{logger: slog.New(slog.DiscardHandler)}
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(newRejectionMetrics(r))
	for i := range 2 * maxRejectionSeries {
		r.add("", newLimitError(auth.Limit{Role: fmt.Sprint("r", i), Limit: usage.Limit{Kind: usage.Leases}}, 0, 1))
	}
	for _, prefix := range []string{"a", "b"} {
		r.add("", newLimitError(auth.Limit{Role: "z", Limit: usage.Limit{Kind: usage.Keys, Prefix: prefix}}, 0, 1))
	}
	series := testkit.Value(registry.Gather())(t)[0].Metric
	if z := series[0]; len(series) != maxRejectionSeries || z.Label[1].GetValue() != "z" || z.Counter.GetValue() != 2 {
		t.Errorf("%d series, the first is %v", len(series), z)
	}
	r.prune(newFakeMember(t).View().Users)
	if left := testkit.Value(registry.Gather())(t); len(left) > 0 {
		t.Errorf("of roles that do not exist: %v", left)
	}
}

func TestChangesToLimitsAreLogged(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Watches, 3, "")
	u.limit("r", usage.Leases, 4, "")
	revoke := &pb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte(usage.Limit{Kind: usage.Watches, Value: 3}.Key())}
	if _, err := u.users.RoleRevokePermission(u.ann, revoke); err == nil {
		t.Fatal("ann removes her limit")
	}
	testkit.Value(u.users.RoleRevokePermission(u.root, revoke))(t)
	testkit.Value(u.users.RoleDelete(u.root, &pb.AuthRoleDeleteRequest{Role: "r"}))(t)
	for _, line := range [][]string{{"role limit set", "watches=3", "user=root"}, {"role limit removed", "watches=3"}, {"deleted with its role", "leases=4", "role=r"}} {
		if u.log.Count(line...) != 1 {
			t.Errorf("want one line with %q:\n%s", line, u.log)
		}
	}
}

func TestAnOrdinaryPermissionCannotReplaceALimit(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 0, "a")
	applied := u.member.View().Applied
	_, err := u.users.RoleGrantPermission(u.root, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{
		PermType: authpb.WRITE, Key: []byte(usage.Limit{Kind: usage.Keys, Prefix: "a"}.Key()),
	}})
	if status.Code(err) != codes.InvalidArgument || u.member.View().Applied != applied {
		t.Errorf("%v, after %d entries", err, u.member.View().Applied-applied)
	}
	wantLimit(t, u.put(u.ann, "a", 1), `keys=0 below "a" of role "r"`)
}
