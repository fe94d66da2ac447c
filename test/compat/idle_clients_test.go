package compat

import (
	"context"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestIdleGoClientsStartNoReconnectStorm(t *testing.T) {
	t.Parallel()
	const clients, evictions = 200, `kvd_connections_evicted_total{option="listen-client-urls"}`
	metrics := "http://" + testkit.Value(testkit.ReserveAddress())(t)
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{
		Wrapper: []string{"prlimit", "--nofile=380"}, // enough for 184 clients
		Args:    []string{"--listen-metrics-urls=" + metrics},
	})
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	var all []*clientv3.Client
	for range clients {
		c := m.Client()
		testkit.Value(c.Get(ctx, "k"))(t)
		all = append(all, c)
	}
	m.WaitLog("too many connections")
	m.ClientURL = metrics // for Metric: the client port is full

	before, began := m.Metric(t, evictions), time.Now()
	time.Sleep(5 * time.Second) // the rate is measured
	n := m.Metric(t, evictions) - before
	t.Logf("%v evictions in %v", n, time.Since(began))
	if n > 40*time.Since(began).Seconds() { // 16 are expected per second
		t.Error("evictions cause each other")
	}
	for _, c := range all {
		testkit.Value(c.Get(ctx, "k"))(t)
	}
}
