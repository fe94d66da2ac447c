package compat

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// smallHeap gives a member room for 4,096 watchers, but for only about 1,300 streams.
const smallHeap = "GOMEMLIMIT=64MiB"

func numberedKey(i int) string { return fmt.Sprintf("key-%05d", i) }

// requestNumberedWatch requests a watch of one key, and reports whether it was created. Any other
// response must name a limit.
func requestNumberedWatch(t *testing.T, s pb.Watch_WatchClient, i int) bool {
	t.Helper()
	testkit.Must(t, s.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte(numberedKey(i))})))
	r, err := s.Recv()
	if err != nil || !r.Created || r.Canceled && !strings.Contains(r.CancelReason, "ResourceExhausted") {
		t.Fatalf("watch %d got %v, %v", i, r, err)
	}
	return !r.Canceled
}

// wantNumberedEvents changes the first n keys, and waits for an event of each.
func wantNumberedEvents(t *testing.T, client *clientv3.Client, s pb.Watch_WatchClient, n int) {
	t.Helper()
	for from := 0; from < n; from += 100 {
		var puts []clientv3.Op
		for i := from; i < min(from+100, n); i++ {
			puts = append(puts, clientv3.OpPut(numberedKey(i), "v"))
		}
		testkit.Must(t, testkit.RetryFor(testkit.Timeout, func(ctx context.Context) error {
			_, err := client.Txn(ctx).If(clientv3.Compare(clientv3.Version(numberedKey(from)), "=", 0)).Then(puts...).Commit()
			return err
		}))
	}
	for seen := map[int64]bool{}; len(seen) < n; {
		r, err := s.Recv()
		if err != nil || len(r.Events) != 1 || seen[r.WatchId] {
			t.Fatalf("after events for %d of %d watches: %v, %v", len(seen), n, r, err)
		}
		seen[r.WatchId] = true
	}
}

// wantRenewal grants a lease and renews it on a new stream, without a client's retries.
func wantRenewal(t *testing.T, conn *grpc.ClientConn) {
	t.Helper()
	ctx, leases := testContext(t), pb.NewLeaseClient(conn)
	lease := testkit.Value(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600}))(t)
	s := testkit.Value(leases.LeaseKeepAlive(ctx))(t)
	testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
	if r, err := s.Recv(); err != nil || r.TTL != 600 {
		t.Errorf("a renewal got %v, %v", r, err)
	}
}

func TestWatchesBehindAProxySurviveAStoppedMember(t *testing.T) {
	t.Parallel()
	const watches = 3600
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{
		Member: func(_ int, o *oracle.Options) { o.Env = []string{smallHeap} },
	})
	p := proxyBefore(t, c.Members[0], oracle.Options{Name: "proxy"})
	testkit.Eventually(t, "the proxy uses all members", func() bool {
		_, body, _ := p.Get(t.Context(), "/proxy/endpoints")
		return strings.Count(body, `"ready"`) == len(c.Members)
	})
	conn := p.Dial()
	s := testkit.Value(pb.NewWatchClient(conn).Watch(testContext(t)))(t)
	for i := range watches {
		if !requestNumberedWatch(t, s, i) {
			t.Fatalf("watch %d was rejected", i)
		}
	}
	const watchers = "etcd_debugging_mvcc_watcher_total"
	busiest := c.Members[0]
	for _, m := range c.Members {
		if m.Metric(t, watchers) > busiest.Metric(t, watchers) {
			busiest = m
		}
	}
	busiest.Stop()
	wantNumberedEvents(t, p.Client(), s, watches)
	wantRenewal(t, conn)
}

func TestProxyServesOrRejectsEveryWatch(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Env: []string{smallHeap}})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
	conn := p.Dial()
	s := testkit.Value(pb.NewWatchClient(conn).Watch(testContext(t)))(t)
	created := 0
	for requestNumberedWatch(t, s, created) {
		created++
	}
	if created != 4096 {
		t.Errorf("%d watches were created, which is not the member's limit", created)
	}
	wantRenewal(t, conn)
	wantNumberedEvents(t, p.Client(), s, created)
}

// Callers with different tokens cannot share a stream, so they can exceed a member's memory for open requests.
func TestProxyRejectsAWatchWhoseStreamTheMemberRefuses(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Env: []string{smallHeap}})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
	ctx, conn := testContext(t), p.Dial()
	created := 0
	for ; ; created++ {
		s := testkit.Value(pb.NewWatchClient(conn).Watch(metadata.AppendToOutgoingContext(ctx, "token", fmt.Sprint(created))))(t)
		if !requestNumberedWatch(t, s, created) {
			break
		}
	}
	p.WaitLog("REFUSED_STREAM")
	wantRenewal(t, conn)
}

func TestProxyKeepsOneRevisionPerResponse(t *testing.T) {
	t.Parallel()
	const writers, puts = 10, 10
	m := oracle.Start(t, oracle.Etcd(t), oracle.Options{})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
	ctx, client := testContext(t), m.Client()
	var streams []pb.Watch_WatchClient
	for range 3 {
		s := testkit.Value(pb.NewWatchClient(p.Dial()).Watch(ctx))(t)
		requestNumberedWatch(t, s, 0)
		streams = append(streams, s)
	}
	var writing sync.WaitGroup
	defer writing.Wait()
	for range writers {
		writing.Go(func() {
			for range puts {
				if _, err := client.Put(ctx, numberedKey(0), "v"); err != nil {
					t.Error(err)
				}
			}
		})
	}
	for _, s := range streams {
		for revision := int64(2); revision < 2+writers*puts; revision++ {
			r := testkit.Value(s.Recv())(t)
			if len(r.Events) != 1 || r.Events[0].Kv.ModRevision != revision || r.Header.Revision != revision {
				t.Fatalf("got %v, want only revision %d", r, revision)
			}
		}
	}
}

func TestProxyHoldsARequestUntilAMemberHasRestarted(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy", Args: []string{"--proxy-dial-timeout=100ms"}})
	ctx, kv := testContext(t), pb.NewKVClient(p.Dial())
	m.Stop()
	wrote := make(chan error, 1)
	go func() {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("patient")})
		wrote <- err
	}()
	soon, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if _, err := kv.Put(soon, &pb.PutRequest{Key: []byte("abandoned")}); status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("a write with a deadline ended with %v", err)
	}
	m.Restart()
	testkit.Must(t, <-wrote)
	if r := testkit.Value(kv.Range(ctx, &pb.RangeRequest{Key: []byte("abandoned")}))(t); r.Count > 0 {
		t.Error("the abandoned write was executed")
	}
}
