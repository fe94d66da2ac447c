package daemon

import (
	"context"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/testkit"
)

func TestStartupStatusNamesWhatItWaitsFor(t *testing.T) {
	for _, c := range []struct {
		status replica.Status
		first  uint64
		want   string
	}{
		{replica.Status{Commit: 300, Applied: 100}, 100, "replaying the log, 0 %"},
		{replica.Status{Commit: 300, Applied: 299}, 100, "replaying the log, 99 %"},
		{replica.Status{Commit: 300, Applied: 300}, 100, "waiting for a leader"},
		{replica.Status{Commit: 300, Applied: 300, Leader: 7}, 100, "publishing this member to the cluster"},
		{replica.Status{}, 0, "waiting for a leader"},
	} {
		if got := waitingFor(c.status, c.first); got != c.want {
			t.Errorf("%+v: %q, want %q", c.status, got, c.want)
		}
	}
}

func TestTheStatusLineShowsTheWorstSymptom(t *testing.T) {
	slow := replica.DiskCondition{Slow: true, Latency: time.Second}
	for want, c := range map[string]replica.Condition{
		"leader":                                {},
		"leader; slow disk: WAL writes take 1s": {WAL: slow},
		"DEGRADED: slow disk: WAL writes take 1s, at least ten times as long as on the other voters; leader": {WAL: slow, Outlier: true},
		"CANNOT WRITE: no committed entry has been applied for 9s; leader":                                   {WAL: slow, ApplyStalled: 9 * time.Second},
	} {
		if got := withSymptom("leader", c.Problems()); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestWatcherThatStaysUnsyncedIsASymptom(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	const lags = `kvd_symptom{kind="watchers-lag"}`
	d := start(t, flags(t.TempDir())...)
	c := d.dial(t)
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	stream := testkit.Value(pb.NewWatchClient(d.dial(t).ActiveConnection()).Watch(ctx))(t)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
	testkit.Must(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	testkit.Value(stream.Recv())(t)
	began := time.Now()
	const events = 32 // of 1 MiB each, which exceeds the sink and gRPC's largest window together
	for range events {
		testkit.Must(t, put(t, c, "k", strings.Repeat("v", 1<<20)))
	}
	d.expectMetrics(t, map[string]float64{lags: 1})
	if took := time.Since(began); took < maxCatchUp {
		t.Errorf("the watcher was reported after only %v", took)
	}
	for received := 0; received < events; {
		received += len(testkit.Value(stream.Recv())(t).Events)
	}
	d.expectMetrics(t, map[string]float64{lags: 0})
}
