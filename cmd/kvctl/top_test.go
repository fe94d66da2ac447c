package main

import (
	"encoding/json"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/client/apiclient"
	"kvd/internal/limit/usage"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// Requests rotate among the endpoints, and one may not have a revision that another has already
// returned.
func TestTopContinuesAtALaggingMember(t *testing.T) {
	a, _ := newFakes(t)
	a.late, a.Keys = true, fakeetcd.Keys{}
	for i := range 501 { // several pages
		a.Keys[fmt.Sprintf("%04d", i)] = ""
	}
	if r := runInProcess(t, exchange{}, []string{"top", "--time=0", "--endpoints", a.addr}); r.code != 0 || !strings.Contains(r.out, "(501 keys") {
		t.Errorf("%+v", r)
	}
}

// unwatchable is a member that never creates a watch, like a restarted member without quorum.
type unwatchable struct{ fake }

func (*unwatchable) Watch(s pb.Watch_WatchServer) error {
	<-s.Context().Done()
	return nil
}

func TestTopShowsTheKeysOfAMemberThatCreatesNoWatch(t *testing.T) {
	t.Parallel()
	m := &unwatchable{}
	m.Keys = fakeetcd.Keys{"a": "", "b": ""}
	address := fakeetcd.Start(t, m).Addr
	var r result
	for _, limit := range retryTimeouts {
		r = runInProcess(t, exchange{}, []string{"top", "--endpoints", address, "--command-timeout", limit})
		if r.code == 0 && strings.Contains(r.out, "(2 keys") && strings.Contains(r.errs, "writes are not shown") {
			return
		}
	}
	t.Errorf("%+v", r)
}

func TestTopEscapesOnlyUnprintableBytes(t *testing.T) {
	for key, want := range map[string]string{"a/b": "a/b", "山\u3000田": "山\u3000田", "a\x1b\xff": `a\x1b\xff`} {
		if got := (topView{}).name(key); got != want {
			t.Errorf("%q is shown as %s, not %s", key, got, want)
		}
	}
}

// startCounting starts a member whose counters grow by the same amount with each report, as if two
// seconds had passed.
func startCounting(t *testing.T, member string) string {
	var reports atomic.Int64
	return fakeetcd.StartAll(t, func(s grpc.ServerStream) error {
		n := reports.Add(1)
		return s.SendMsg(wrapperspb.Bytes(testkit.Value(json.Marshal(usage.Report{Member: member, Seconds: float64(2 * n), Callers: []usage.Caller{
			{Host: "10.0.0.1", Calls: n, Connections: 1},
			{User: "a\tb", Calls: 3000 * n, ReceivedBytes: 4000 * n, SentBytes: 5e6 * n, BusySeconds: float64(n) / 4, Connections: 2, Watches: 3, Leases: 4, MemoryBytes: 5},
		}}))(t)))
	}).Addr
}

func TestTopSumsUsageAcrossMembers(t *testing.T) {
	etcd := fakeetcd.Start(t, nil).Addr
	endpoints := strings.Join([]string{startCounting(t, "1"), startCounting(t, "2"), startCounting(t, "2"), etcd}, ",")
	r := runWith(nil, "", []string{"top", "--users", "--time=1ms", "--endpoints", endpoints})
	want := `Busiest callers of 2 members, watched for 2s:
CALLER         CALLS/S  IN/S    OUT/S   BUSY/S  CONNECTIONS  WATCHES  LEASES  MEMORY
user a\x09b    3,000.0  4.0 kB  5.0 MB  250ms   4            6        8       10 B
host 10.0.0.1  1.0      0 B     0 B     0s      2            0        0       0 B
`
	if r.code != 0 || r.out != want || r.errs != "Skipping endpoint "+etcd+": "+apiclient.ErrNoUsage.Error()+"\n" {
		t.Errorf("%d\n%s%s", r.code, r.out, r.errs)
	}

	r = runWith(nil, "", []string{"top", "--users", "--time=0", "-w", "json", "--endpoints", startCounting(t, "1") + "," + etcd})
	var got struct {
		Callers   []usage.Caller
		Endpoints []struct{ Member, Error string }
	}
	testkit.Must(t, json.Unmarshal([]byte(r.out), &got))
	if got.Callers[0].Calls != 3000 || got.Endpoints[0].Member != "1" || got.Endpoints[1].Error != apiclient.ErrNoUsage.Error() {
		t.Errorf("%+v", r)
	}

	for _, args := range [][]string{{"--users"}, {"--users", "--depth=3"}, {"--cluster"}} {
		if r := runWith(nil, "", append([]string{"top", "--endpoints", etcd}, args...)); r.code == 0 || r.out != "" {
			t.Errorf("%v: %+v", args, r)
		}
	}
}

func TestTopShowsUsageAndRejectionsBesideEachLimit(t *testing.T) {
	start := func(member string, watchers int64) string {
		var reports atomic.Int64
		return fakeetcd.StartAll(t, func(s grpc.ServerStream) error {
			n := reports.Add(1)
			return s.SendMsg(wrapperspb.Bytes(testkit.Value(json.Marshal(usage.Report{Member: member, Seconds: float64(n), Limits: []usage.LimitUsage{
				{Role: "app", Limit: usage.Limit{Kind: usage.Keys, Value: 2000, Prefix: "a/"}, Used: 1999, Rejected: 100 + 3*n},
				{Role: "app", Limit: usage.Limit{Kind: usage.Watches, Value: 10}, Used: watchers, User: "user" + member},
			}}))(t)))
		}).Addr
	}
	args := []string{"top", "--users", "--time=1ms", "--endpoints", start("1", 4) + "," + start("2", 8)}
	testkit.Contains(t, runWith(nil, "", args).out, `
Role limits (highest usage at any member):
ROLE  LIMIT                 IN USE  SHARE  BY USER  REJECTED
app   keys=2000 below "a/"  1,999   99%    -        6
app   watches=10            8       80%    user2    0
`)
	testkit.Contains(t, runWith(nil, "", append(args, "-w", "json")).out,
		`"limits":[{"role":"app","kind":"keys","value":2000,"prefix":"a/","used":1999,"rejected":6},`)
}
