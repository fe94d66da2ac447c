package main

import (
	"context"
	"io"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// runSmall runs f as an isolated workload on kvd.
func runSmall(t *testing.T, w isolatedWorkload, f func(ctx context.Context, cs *clusterStage) (metrics, error)) (metrics, error) {
	t.Helper()
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t)
	b := benchmark{options: options{duration: 200 * time.Millisecond}, dir: t.TempDir(), log: io.Discard}
	w.run = f
	return b.runIsolated(t.Context(), 1, kvd, w)
}

func TestKubernetesTrafficIsCheckedAndCompacted(t *testing.T) {
	k := kubernetes{nodes: 50, pods: 400, pageSize: 150, pageEvery: 5 * time.Millisecond, writers: 3}
	_, err := runSmall(t, isolatedWorkload{members: clusterSize, tls: true}, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		kv := oracle.NewClient(t, clientv3.Config{Endpoints: []string{cs.process.addr}})
		return nil, k.serve(ctx, cs.servers(), func(ctx context.Context, a *apiServers) error {
			m, _, err := a.trial(ctx, &cs.stage, kubernetesName, 1000, time.Minute)
			testkit.Must(t, err)
			wantFigures(t, m, sustainedRate, latencyTail, cpuPerOp)
			for r, want := range map[resource]struct{ writes, keys int64 }{nodeLeases: {100, 50}, pods: {60, 400}} {
				keys := testkit.Value(kv.Get(ctx, r.space().prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))(t).Count
				if writes := a.acknowledged[r].Load(); writes != want.writes || keys != want.keys {
					t.Errorf("%s: %d writes and %d keys, want %+v", r.space().prefix, writes, keys, want)
				}
			}
			testkit.Eventually(t, "the history is compacted", func() bool {
				_, err := kv.Get(ctx, "key", clientv3.WithRev(2))
				return err != nil && strings.Contains(err.Error(), "compacted")
			})

			testkit.Value(kv.Put(ctx, nodeLeases.space().prefix+"stranger", "value"))(t)
			testkit.Eventually(t, "the extra event arrives", func() bool { return a.watches[0].received.Load() > 100 })
			return a.awaitEvents(ctx)
		})
	})
	if err == nil || !strings.Contains(err.Error(), "101 events for 100 writes") {
		t.Errorf("an extra event gives %v", err)
	}
}
