package compat

import (
	"errors"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const corruptMember = "this member serves no keys because it has a CORRUPT alarm"

func TestClientsKeepReadingAndWatchingBesideACorruptMember(t *testing.T) {
	t.Parallel()
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)} {
		t.Run(bin.Name, func(t *testing.T) {
			t.Parallel()
			c := oracle.StartCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{Size: 3})
			var urls []string
			for _, m := range c.Members {
				urls = append(urls, m.ClientURL)
			}
			proxy := proxyBefore(t, c.Members[0], oracle.Options{Name: "proxy"})
			direct, proxied := connect(t, urls[0]), connect(t, proxy.ClientURL)
			var watches []clientv3.WatchChan
			// The direct watch is on the first member, and the proxy spreads its own over all members.
			for i, client := range []*clientv3.Client{direct, proxied, proxied, proxied} {
				watch := client.Watch(t.Context(), "k", clientv3.WithRange("l"+strings.Repeat("l", i)), clientv3.WithCreatedNotify())
				if r := <-watch; !r.Created {
					t.Fatal(r.Err())
				}
				watches = append(watches, watch)
			}
			direct.SetEndpoints(urls...)

			first := &served{side: newSide(t, c.Members[0])}
			probe := testkit.Value(pb.NewWatchClient(first.conn).Watch(testContext(t)))(t)
			testkit.Must(t, probe.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte("other")})))
			testkit.Value(probe.Recv())(t)
			first.must(t, setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, first.self.member))
			for range 2 * len(urls) {
				testkit.Value(proxied.Txn(testContext(t)).Then(clientv3.OpGet("k")).Commit())(t)
			}
			for _, client := range []*clientv3.Client{direct, proxied} {
				for range 2 * len(urls) {
					testkit.Value(client.Get(testContext(t), "k"))(t)
					_, err := client.Txn(testContext(t)).Then(clientv3.OpPut("k", "v")).Commit()
					if !errors.Is(err, rpctypes.ErrCorrupt) {
						t.Fatalf("a write: %v", err)
					}
				}
			}
			if !isEtcd(bin) { // Wait until the member has ended its watch streams.
				if got := outcome(probe.Recv()); got != "Unavailable "+corruptMember {
					t.Fatalf("a watch stream at the corrupt member: %s", got)
				}
			}

			first.must(t, setAlarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT, first.self.member), put("k", "v"))
			for i, watch := range watches {
				if got := nextWatchResponse(t, watch); got != "1 events, error <nil>" {
					t.Errorf("watch %d: %s", i, got)
				}
			}
		})
	}
}

func TestAClientOfOnlyACorruptMemberLearnsTheCause(t *testing.T) {
	t.Parallel()
	s := servedWith(oracle.Options{})(t, oracle.Kvd(t))
	s.must(t, setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, s.self.member))
	if got := outcome(s.client.Get(testContext(t), "k")); got != "Unavailable "+corruptMember {
		t.Errorf("a read: %s", got)
	}
}
