package api

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
	"kvd/internal/state/lease"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// usageOf queries the member for a caller's usage.
func usageOf(ctx context.Context, t *testing.T, conn *grpc.ClientConn, name string) usage.Caller {
	t.Helper()
	var reply wrapperspb.BytesValue
	var report usage.Report
	testkit.Must(t, conn.Invoke(ctx, rpc.Usage, &emptypb.Empty{}, &reply))
	testkit.Must(t, json.Unmarshal(reply.Value, &report))
	if at := slices.IndexFunc(report.Callers, func(c usage.Caller) bool { return c.Name() == name }); at >= 0 {
		return report.Callers[at]
	}
	return usage.Caller{}
}

func TestUsageIsChargedToTheUser(t *testing.T) {
	u := serveUsers(t, Options{})
	conn := u.dial()
	kv := pb.NewKVClient(conn)
	testkit.Value(kv.Put(u.ann, &pb.PutRequest{Key: []byte("a"), Value: make([]byte, 10_000)}))(t)
	for range 2 {
		testkit.Value(kv.Range(u.ann, &pb.RangeRequest{Key: []byte("a")}))(t)
	}
	testkit.Value(pb.NewLeaseClient(conn).LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60}))(t)
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(u.ann))(t)
	testkit.Must(t, stream.Send(watchRequest("a", "")))
	testkit.Value(stream.Recv())(t)

	got := usageOf(u.root, t, u.conn, "ann")
	if got.Calls != 5 || got.ReceivedBytes/1000 != 10 || got.SentBytes/1000 != 20 || got.BusySeconds <= 0 ||
		got.Connections != 1 || got.Watches != 1 || got.Leases != 1 || got.MemoryBytes < WatcherBytes {
		t.Errorf("ann uses %+v", got)
	}
	if host := usageOf(u.root, t, u.conn, "127.0.0.1"); host.Calls == 0 || host.Connections != 0 {
		t.Errorf("her host, which has logged in, uses %+v", host)
	}
	if err := u.conn.Invoke(u.ann, rpc.Usage, &emptypb.Empty{}, &wrapperspb.BytesValue{}); status.Convert(err).Message() != textDenied {
		t.Errorf("ann asks for the report: %v", err)
	}
	if _, err := u.member.server.UIUser("ann", "").Usage(t.Context()); status.Convert(err).Message() != textDenied {
		t.Errorf("ann asks the page for the report: %v", err)
	}
}

func TestAccountsOfDeletedUsersArePruned(t *testing.T) {
	u := serveUsers(t, Options{Election: 10 * time.Millisecond})
	conn := u.dial()
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(u.ann))(t)
	createWatchers(t, stream, "a")
	conn.Close()
	testkit.Value(u.users.UserDelete(u.root, &pb.AuthUserDeleteRequest{Name: "ann"}))(t)
	testkit.Eventually(t, "the end of her account", func() bool { return usageOf(u.root, t, u.conn, "ann").User == "" })
}

// fromHost returns the context of an in-process request from a client at 10.x.y.z.
func fromHost(ctx context.Context, n int) context.Context {
	return peer.NewContext(ctx, &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(10, byte(n>>16), byte(n>>8), byte(n)), Port: n}})
}

func TestAccountsOfHostsAreBounded(t *testing.T) {
	var all accounts
	for n := range 2 * maxHosts {
		all.payerOf(fromHost(t.Context(), n)).account.calls.Add(1)
	}
	all.payerOf(fromHost(t.Context(), 7)).account.leases.Add(1)
	callers := all.callers()
	if len(callers) != maxHosts+1 || !slices.Contains(callers, usage.Caller{Host: otherHosts, Calls: maxHosts}) {
		t.Errorf("%d accounts, want %d and one for the others", len(callers), maxHosts)
	}
	all.prune(newFakeMember(t).View().Users)
	if got, want := all.callers(), []usage.Caller{{Host: "10.0.0.7", Calls: 1, Leases: 1}}; !slices.Equal(got, want) {
		t.Errorf("%d accounts are left, want %+v", len(got), want)
	}
}

func TestMetricsNameOnlyTheBusiestCallers(t *testing.T) {
	var all accounts
	for n := range 5 {
		all.ofUser(fmt.Sprint("u", n)).busy.Add(int64(n))
	}
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(newCallerMetrics(&all, 2))
	families := testkit.Value(registry.Gather())(t)
	for _, f := range families {
		if len(f.Metric) != 2 || f.Metric[0].Label[1].GetValue() != "u3" || f.Metric[1].Label[1].GetValue() != "u4" {
			t.Errorf("%v", f)
		}
	}
	if len(families) != 8 {
		t.Errorf("%d families", len(families))
	}
}

func TestOneCallerCannotExhaustMaxWatchers(t *testing.T) {
	_, server := serving(t, newFakeMember(t), Options{MaxWatchers: 64})
	for n, c := range []struct {
		key  string
		want int
	}{{"a", 64}, {strings.Repeat("a", 2*WatcherBytes), 1}, {"a", 5}, {"a", 3}, {"a", 1}, {"a", 1}, {"a", 0}} {
		got, reason := createWatchers(t, testkit.Value(pb.NewWatchClient(server.Local()).Watch(fromHost(t.Context(), n)))(t), c.key)
		if got != c.want || !strings.Contains(fmt.Sprint(reason), "max-watchers (64)") {
			t.Errorf("host %d got %d watchers, want %d, and then: %v", n, got, c.want, reason)
		}
	}
}

func TestOneCallerCannotExhaustMaxLeases(t *testing.T) {
	_, server := serving(t, newFakeMember(t), Options{MaxLeases: 64})
	for n, want := range []int{64, 8, 4, 2, 1, 0} {
		var err error
		got := -1
		for ; err == nil && got < 1000; got++ {
			_, err = pb.NewLeaseClient(server.Local()).LeaseGrant(fromHost(t.Context(), n), &pb.LeaseGrantRequest{TTL: 600})
		}
		if got != want || !strings.Contains(fmt.Sprint(err), "max-leases (64)") {
			t.Errorf("host %d got %d leases, want %d, and then: %v", n, got, want, err)
		}
	}
}

func TestALeaseThatWasNeverGrantedCountsUntilItsGrantIsOverdue(t *testing.T) {
	var owners leaseOwners
	var a account
	now, none := time.Now(), newFakeMember(t).View().Leases
	a.leases.Add(1)
	owners.add(7, leaseOwner{account: &a, due: now.Unix()})
	owners.regrant(7, now.Unix())
	owners.remove(7)
	if owners.prune(none, now); a.leases.Load() != 1 {
		t.Error("it does not count while it may still be granted")
	}
	if owners.prune(none, now.Add(time.Second)); !a.idle() {
		t.Error("it counts for ever")
	}
}

func TestPruningEventuallyVisitsEveryLease(t *testing.T) {
	var owners leaseOwners
	var a account
	now, none := time.Now(), newFakeMember(t).View().Leases
	for id := range lease.ID(pruneBatch) { // These leases are not pruned.
		owners.add(id+1, leaseOwner{account: &account{}, due: now.Unix()})
	}
	a.leases.Add(2)
	owners.add(-1, leaseOwner{account: &a})
	owners.add(pruneBatch+1, leaseOwner{account: &a})
	for range 3 {
		owners.prune(none, now)
	}
	if !a.idle() {
		t.Errorf("%d leases still count", a.leases.Load())
	}
}

func TestQueueWaitIsNotChargedAsBusyTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, slots := newFakeMember(t), admission.NewFairSemaphore(0)
		call := &unaryCall{Context: t.Context(), method: s.services(s, Options{}, slog.New(slog.DiscardHandler)).dispatcher.method(rpc.Range), began: time.Now(), payer: payer{account: &account{}}}
		time.AfterFunc(time.Minute, slots.Release)
		testkit.Must(t, slots.Acquire(call, "a"))
		time.Sleep(time.Second) // simulated work
		if call.finish(nil, nil); time.Duration(call.account.busy.Load()) != time.Second {
			t.Errorf("busy for %v", time.Duration(call.account.busy.Load()))
		}
	})
}
