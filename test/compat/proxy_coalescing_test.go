package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestProxyCacheNeverServesAnOlderRevision writes past a proxy that keeps answers, and reads
// through it.
func TestProxyCacheNeverServesAnOlderRevision(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		p := proxyBefore(t, m, oracle.Options{Name: "proxy", Args: []string{"--proxy-cache-bytes=1MiB"}})
		through, direct := connect(t, p.ClientURL), connect(t, m.ClientURL)
		hits := func() int { return int(p.Metric(t, "etcd_grpc_proxy_cache_hits_total")) }
		ctx := testContext(t)
		newest := int64(0)
		for round := range 5 {
			put := mustPut(t, direct, "c/a", fmt.Sprint(round))
			testkit.Eventually(t, "the write is seen", func() bool {
				r := testkit.Value(through.Get(ctx, "c/", clientv3.WithPrefix(), clientv3.WithSerializable()))(t)
				if r.Header.Revision < newest {
					t.Fatalf("revision %d comes after %d", r.Header.Revision, newest)
				}
				newest = r.Header.Revision
				return newest >= put.Header.Revision
			})
			before := hits()
			testkit.Eventually(t, "it is answered from what is kept", func() bool {
				r, err := through.Get(ctx, "c/", clientv3.WithPrefix(), clientv3.WithSerializable())
				if err != nil || len(r.Kvs) != 1 || string(r.Kvs[0].Value) != fmt.Sprint(round) {
					t.Fatalf("round %d: %v, %v", round, r, err)
				}
				return hits() > before
			})
			text := postJSON(t, p, "/v3/kv/range", `{"key":"Yy8=","range_end":"YzA=","serializable":true}`)
			if want := b64(fmt.Sprint(round)); !strings.Contains(text, want) {
				t.Errorf("over JSON: %s, want %s", text, want)
			}
		}
	})
}

// TestOrderedReadsAreMonotonic reads a recent write from any of three members, and then from a single member
// that has not received it.
func TestOrderedReadsAreMonotonic(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 3})
	var urls []string
	for _, m := range c.Members {
		urls = append(urls, m.ClientURL)
	}
	p := proxyBefore(t, c.Members[0], oracle.Options{Name: "proxy", Args: []string{
		"--proxy-serializable-ordering", "--proxy-endpoints=" + strings.Join(urls, ","),
	}})
	client := connect(t, p.ClientURL)
	ctx := testContext(t)
	for i := range 300 {
		var put *clientv3.PutResponse
		testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) (err error) { put, err = client.Put(ctx, "k", fmt.Sprint(i)); return err })) // there may be an election
		r, err := client.Get(ctx, "k", clientv3.WithSerializable())
		if err != nil { // no member has it yet that is not asked
			if !strings.Contains(err.Error(), "no cluster members have a revision higher") {
				t.Fatal(err)
			}
			continue
		}
		if r.Header.Revision < put.Header.Revision || string(r.Kvs[0].Value) != fmt.Sprint(i) {
			t.Fatalf("after revision %d: %v", put.Header.Revision, r)
		}
	}
}

// TestProxyCoalescesLeaseRenewals renews one lease from many clients while the member is paused, and counts
// the renewals that the member receives.
func TestProxyCoalescesLeaseRenewals(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		const holders = 50
		p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
		client := connect(t, p.ClientURL)
		lease := testkit.Value(client.Grant(testContext(t), 60))(t)
		renewed := func() int { return int(m.Metric(t, "etcd_debugging_lease_renewed_total")) }
		var streams []pb.Lease_LeaseKeepAliveClient
		for range holders {
			s := testkit.Value(pb.NewLeaseClient(p.Dial()).LeaseKeepAlive(testContext(t)))(t)
			testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
			testkit.Value(s.Recv())(t) // it is open
			streams = append(streams, s)
		}
		took := 0
		for range 10 { // on a busy machine many may come late
			before := renewed()
			testkit.Must(t, m.Pause())
			for _, s := range streams {
				testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
			}
			time.Sleep(300 * time.Millisecond) // they arrive at the proxy; a late one causes one more renewal
			testkit.Must(t, m.Resume())
			for _, s := range streams {
				if r, err := s.Recv(); err != nil || r.TTL != 60 || r.ID != int64(lease.ID) {
					t.Fatal(r, err)
				}
			}
			if took = renewed() - before; took <= holders/2 {
				return
			}
		}
		t.Errorf("%d holders took %d renewals", holders, took)
	})
}

// Watches over JSON are coalesced with the watches of gRPC clients.
func TestProxyCoalescesJSONWatches(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
	client := connect(t, p.ClientURL)
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	if r := <-client.Watch(ctx, "k", clientv3.WithCreatedNotify()); !r.Created {
		t.Fatal(r)
	}
	const readers = 5
	var answers []*json.Decoder
	for range readers {
		r, err := http.NewRequestWithContext(ctx, http.MethodPost, p.ClientURL+"/v3/watch", strings.NewReader(`{"create_request":{"key":"aw=="}}`))
		testkit.Must(t, err)
		answer := testkit.Value(http.DefaultClient.Do(r))(t)
		defer answer.Body.Close()
		answers = append(answers, json.NewDecoder(answer.Body))
	}
	type responses struct {
		Result struct {
			Created bool
			Events  []struct{ Kv struct{ Value string } }
		}
	}
	for _, d := range answers {
		var one responses
		if err := d.Decode(&one); err != nil || !one.Result.Created {
			t.Fatalf("%+v, %v", one, err)
		}
	}
	testkit.Eventually(t, "they share a watch", func() bool {
		return p.Metric(t, "kvd_proxy_member_watches") == 1 && int(p.Metric(t, "etcd_grpc_proxy_watchers_coalescing_total")) == readers+1
	})
	mustPut(t, client, "k", "v")
	for _, d := range answers {
		var one responses
		if err := d.Decode(&one); err != nil || len(one.Result.Events) != 1 || one.Result.Events[0].Kv.Value != b64("v") {
			t.Errorf("%+v, %v", one, err)
		}
	}
	cancel()
	testkit.Eventually(t, "nothing of them is left", func() bool { return p.Metric(t, "kvd_proxy_member_watches") == 0 })
}

// Patroni would promote a second primary from the old keys of a member that is cut off.
func TestAProxyGivesNoJSONClientOldKeys(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 3})
	p := proxyBefore(t, c.Members[0], oracle.Options{Name: "proxy"})
	mustPut(t, c.Members[0].Client(), "k", "old")
	c.Members[1].Stop()
	c.Members[2].Stop()
	testkit.Retry(t, "a gRPC client reads the old value", func(ctx context.Context) error {
		_, err := pb.NewKVClient(p.Dial()).Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		return err
	})
	body := strings.NewReader(`{"key":"aw==","serializable":true}`)
	r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, p.ClientURL+"/v3/kv/range", body))(t)
	r.Header.Set("Grpc-Timeout", "1S")
	answer := testkit.Value(http.DefaultClient.Do(r))(t)
	defer answer.Body.Close()
	if answer.StatusCode == http.StatusOK {
		t.Errorf("a JSON client reads %s", testkit.Value(io.ReadAll(answer.Body))(t))
	}
}
