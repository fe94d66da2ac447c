package robust

import (
	"context"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A user is at its limits at two members, and one of them stops.
func TestWatchersMoveToAMemberWhereTheirUserIsAtItsLimits(t *testing.T) {
	t.Parallel()
	g := newAuthCluster(t, "kkk")
	g.enableAuth()
	stays, stops := g.cluster.Members[0], g.cluster.Members[1]
	kvctl := func(line string) string {
		return oracle.Kvctl(t).MustRun(t, slices.Concat([]string{"--endpoints", stays.ClientURL, "--user", "root:rootpw"}, strings.Fields(line))...)
	}
	kvctl("role limit one watches=3 connections=1 keys=10 --prefix a")
	var clients []*clientv3.Client
	var watchers []clientv3.WatchChan
	for _, m := range []*oracle.Member{stays, stops} {
		client := oracle.NewClient(t, clientv3.Config{Endpoints: []string{m.ClientURL}, Username: "ann", Password: "annpw"})
		clients = append(clients, client)
		for range 3 {
			watchers = append(watchers, client.Watch(t.Context(), "a1"))
		}
	}
	rejected := testkit.Receive(t, "the rejection of one watcher more", clients[0].Watch(t.Context(), "a1"))
	if rejected.Err() == nil || stays.Metric(t, `kvd_role_limit_rejections_total{limit="watches",role="one"}`) != 1 {
		t.Errorf("one watcher more: %v", rejected.Err())
	}
	testkit.Contains(t, kvctl("role get one"), "\twatches=3\t(in use: 3 by ann, 100%; rejected: 1)\n", "\tkeys=10 below \"a\"\t(in use: ", "History since")

	if out := oracle.Kvctl(t).MustRun(t, "--endpoints", g.cluster.Members[2].ClientURL, "--user", "ann:annpw", "role", "get", "one"); strings.Contains(out, "denied") {
		t.Errorf("ann may not see the usage, but is shown %s", out)
	}

	clients[1].SetEndpoints(stops.ClientURL, stays.ClientURL)
	stops.Stop()
	testkit.Retry(t, "a put", func(ctx context.Context) error {
		_, err := clients[0].Put(ctx, "a1", "x")
		return err
	})
	for i, watcher := range watchers {
		if r := testkit.Receive(t, "an event", watcher); len(r.Events) == 0 {
			t.Errorf("watcher %d has ended: %v", i, r.Err())
		}
	}
	testkit.Contains(t, kvctl("role get one -w json"), `{"role":"one","kind":"watches","value":3,"used":6,"user":"ann","rejected":`)
}
