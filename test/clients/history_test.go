package clients

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestNoClientDoesWorseAfterALongHistory restarts a member whose clients watch quiet keys beside busy ones. If each resumed
// watch reads the history separately, their events are late. The test limits the cause, which is the member's CPU time,
// relative to the cost of writing that history. So it needs neither a fast nor an idle machine.
func TestNoClientDoesWorseAfterALongHistory(t *testing.T) {
	t.Run("kvd", func(t *testing.T) { resumeAfterLongHistory(t, oracle.UnderTest(t)) })
	t.Run("etcd", func(t *testing.T) {
		if os.Getenv("KVD_TEST_GRPC_PYTHON") == "" {
			testkit.SkipExpected(t, `"make ci SUITE=load/clients" runs the control`)
		}
		resumeAfterLongHistory(t, oracle.Etcd(t))
	})
}

func resumeAfterLongHistory(t *testing.T, bin oracle.Binary) {
	const (
		clients          = 100
		watchesPerClient = 20
		changes          = 100_000
		maxCPURatio      = 5
	)
	c := oracle.StartCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{Size: 1})
	member := c.Members[0]
	cpu := func() float64 { return member.Metric(t, "process_cpu_seconds_total") }
	quietKey := func(i int) string { return fmt.Sprint("quiet/", i) }
	var watches []clientv3.WatchChan
	for range clients {
		client := oracle.NewClient(t, clientv3.Config{Endpoints: []string{member.ClientURL}})
		for range watchesPerClient {
			watch := client.Watch(t.Context(), quietKey(len(watches)), clientv3.WithCreatedNotify())
			testkit.Receive(t, "a watch's confirmation", watch)
			watches = append(watches, watch)
		}
	}
	before := cpu()
	putMany(t, c.Client(t, 0), changes, func(i int) string { return fmt.Sprint("busy/", i%5000) })
	writing := cpu() - before

	c.Kill(0)
	member.Relaunch()
	c.WaitServing(0)
	putMany(t, c.Client(t, 0), len(watches), quietKey)
	began := time.Now()
	for i, watch := range watches {
		response := testkit.Receive(t, "the event of a resumed watch", watch)
		if len(response.Events) == 0 || string(response.Events[0].Kv.Key) != quietKey(i) {
			t.Fatalf("the watch of %s received %v, with the error %v", quietKey(i), response.Events, response.Err())
		}
	}
	resuming := cpu()
	t.Logf("CPU time: %.2f s to write the history, %.2f s to restart and resume. The last event took %v.", writing, resuming, time.Since(began))
	if resuming > maxCPURatio*writing {
		t.Errorf("resuming took %.1f times the CPU time of writing the history, want at most %d", resuming/writing, maxCPURatio)
	}
}

// putMany makes n puts, in transactions of 100.
func putMany(t *testing.T, kv clientv3.KV, n int, key func(int) string) {
	const perTxn = 100
	for first := 0; first < n; first += perTxn {
		var puts []clientv3.Op
		for i := first; i < min(first+perTxn, n); i++ {
			puts = append(puts, clientv3.OpPut(key(i), "value"))
		}
		testkit.Retry(t, "a transaction", func(ctx context.Context) error {
			_, err := kv.Txn(ctx).Then(puts...).Commit()
			return err
		})
	}
}
