package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/test/bench/harness"
)

// Names of the workloads that compare kvd with other systems, its peers.
const (
	peerPut  = "peerput"
	peerGet  = "peerget"
	peerPut3 = "peerput3"
)

func peerWorkloadNames() []string { return []string{peerPut, peerGet, peerPut3} }

// kvClient is one connection through a system's own Go client. Its methods are safe for
// concurrent use, and a write is durable when it returns.
type kvClient interface {
	// prepare creates what the system needs before the first key. It may be repeated.
	prepare(ctx context.Context, members int) error
	create(ctx context.Context, key string, value []byte) error
	put(ctx context.Context, key string, value []byte) error
	get(ctx context.Context, key string) ([]byte, error)
	close()
}

// system is what differs between the servers of the peer workloads.
type system struct {
	configure func(c *cluster) error // runs before the members are launched
	connect   func(addr string) (kvClient, error)
}

func systemOf(sub *subject) system {
	switch sub.Name {
	case zookeeperName:
		return system{configureZooKeeper, connectZooKeeper}
	case natsName:
		return system{configureNATS, connectNATS}
	default:
		return system{func(*cluster) error { return nil }, connectEtcd}
	}
}

// peerKeys are valid keys in every system.
var peerKeys = space{prefix: "/key-", n: 10_000, bytes: 256}

// peerRounds runs the peer workloads on all subjects and peers, if there is a peer.
func (b *benchmark) peerRounds(ctx context.Context) error {
	if len(b.results.Peers) == 0 {
		return nil
	}
	for round := 1; round <= b.options.rounds; round++ {
		for _, name := range selectWorkloads(peerWorkloadNames(), b.options.wants) {
			for _, sub := range slices.Concat(b.results.Subjects, b.results.Peers) {
				m, err := b.runPeer(ctx, round, sub, name)
				if err := b.record(ctx, measurement{name, sub.Name, round, m, ""}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// runPeer runs one workload on a new cluster.
func (b *benchmark) runPeer(ctx context.Context, round int, sub *subject, name string) (metrics, error) {
	members := 1
	if name == peerPut3 {
		members = clusterSize
	}
	cs, remove, err := b.newClusterStage(round, sub, members)
	if err != nil {
		return nil, err
	}
	defer remove()
	sys := systemOf(sub)
	if err := sys.configure(cs.cluster); err != nil {
		return nil, err
	}
	if err := cs.cluster.launch(); err != nil {
		return nil, err
	}
	// The members get the same number of connections, so it does not matter which one leads.
	clients := make([]kvClient, (8+members-1)/members*members)
	for i := range clients {
		if clients[i], err = sys.await(ctx, cs.cluster, cs.cluster.members[i%members]); err != nil {
			return nil, err
		}
		defer clients[i].close()
	}
	if err := createPeerKeys(ctx, clients); err != nil {
		return nil, err
	}
	ops := make([]op, 64)
	for i := range ops {
		ops[i] = peerOp(clients[i%len(clients)], caller{id: i, seed: cs.seed}, name == peerGet)
	}
	// The long warm-up is for ZooKeeper's just-in-time compiler.
	if _, err := drive(ctx, ops, 3*cs.duration, math.MaxInt64); err != nil {
		return nil, fmt.Errorf("while warming up: %w", err)
	}
	cs.process, cs.others, cs.profile = cs.cluster.members[0], cs.cluster.members[1:], profiler{}
	m, err := cs.window(name, func() (tally, error) { return drive(ctx, ops, cs.duration, cs.limit) })
	return m, errors.Join(err, cs.cluster.alive())
}

// await returns a client of a member as soon as that member serves.
func (s system) await(ctx context.Context, c *cluster, p *process) (client kvClient, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	_, err = p.await(ctx, 100*time.Millisecond, func(ctx context.Context) (err error) {
		if client, err = s.connect(p.addr); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		if err = client.prepare(ctx, len(c.members)); err != nil {
			client.close()
		}
		return err
	})
	return client, cmp.Or(c.alive(), err)
}

func createPeerKeys(ctx context.Context, clients []kvClient) error {
	var next atomic.Int64
	ops := make([]op, 64)
	for i := range ops {
		ops[i] = func(ctx context.Context) error {
			n := int(next.Add(1) - 1)
			return clients[i%len(clients)].create(ctx, string(peerKeys.key(n)), peerKeys.value(n))
		}
	}
	if _, err := drive(ctx, ops, longTimeout, int64(peerKeys.n)); err != nil {
		return fmt.Errorf("create the keys: %w", err)
	}
	return nil
}

// peerOp puts or gets a random key.
func peerOp(client kvClient, c caller, get bool) op {
	rng := c.numbers()
	return func(ctx context.Context) error {
		n := peerKeys.pick(rng)
		key := string(peerKeys.key(n))
		if !get {
			return client.put(ctx, key, peerKeys.value(n))
		}
		value, err := client.get(ctx, key)
		if err == nil && !bytes.Equal(value, peerKeys.value(n)) {
			err = fmt.Errorf("get of %s: a value of %d bytes that is not what was put", key, len(value))
		}
		return err
	}
}

// peerTable compares kvd with each other system that ran the peer workloads. It is nil if
// there is nothing to show.
func (r *results) peerTable() [][]string {
	const (
		put  = "One member: put 256 B, 64 callers"
		get  = "One member: get, 64 callers"
		put3 = "Three members: put 256 B, 64 callers"
	)
	type goals map[string]goal
	var cells [][]string
	for _, l := range []struct {
		work, figure, workload, metric string
		goals                          goals
	}{
		{put, "throughput", peerPut, opsPerSecond, goals{zookeeperName: atLeast(1.7)}},
		{put, "latency p99", peerPut, latencyTail, nil},
		{put, "server CPU per op", peerPut, cpuPerOp, nil},
		{get, "throughput", peerGet, opsPerSecond, goals{zookeeperName: atLeast(1.3)}},
		{get, "latency p99", peerGet, latencyTail, goals{zookeeperName: atMost(1)}},
		{get, "server CPU per op", peerGet, cpuPerOp, nil},
		{put3, "throughput", peerPut3, opsPerSecond, goals{natsName: atLeast(2)}},
		{put3, "latency p99", peerPut3, latencyTail, nil},
		{put3, "CPU per op, all three", peerPut3, cpuPerOp, nil},
	} {
		kvd := r.values(l.workload, kvdName, l.metric)
		for _, name := range []string{zookeeperName, natsName, etcdName, baseName} {
			other := r.values(l.workload, name, l.metric)
			if len(other) == 0 {
				continue
			}
			ratio, g := harness.Median(kvd)/harness.Median(other), l.goals[name]
			cells = append(cells, []string{
				l.work, l.figure, name, figure(l.metric, harness.Median(other)), figure(l.metric, harness.Median(kvd)),
				figure("", ratio), byRound(kvd, other), g.String(), g.reached(ratio),
			})
		}
	}
	if cells == nil {
		return nil
	}
	return slices.Insert(cells, 0, []string{"work", "figure", "peer", "peer's", kvdName, "ratio", "by round", "goal", "reached?"})
}

// etcdClient is etcd's client, which is also kvd's.
type etcdClient struct{ client *clientv3.Client }

func connectEtcd(addr string) (kvClient, error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{addr}, Logger: zap.NewNop()})
	return etcdClient{client}, err
}

func (c etcdClient) prepare(ctx context.Context, _ int) error {
	_, err := c.get(ctx, peerKeys.prefix)
	return err
}

func (c etcdClient) create(ctx context.Context, key string, value []byte) error {
	return c.put(ctx, key, value)
}

func (c etcdClient) put(ctx context.Context, key string, value []byte) error {
	_, err := c.client.Put(ctx, key, string(value))
	return err
}

func (c etcdClient) get(ctx context.Context, key string) ([]byte, error) {
	r, err := c.client.Get(ctx, key)
	if err != nil || len(r.Kvs) == 0 {
		return nil, err
	}
	return r.Kvs[0].Value, nil
}

func (c etcdClient) close() { _ = c.client.Close() }
