package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/base/clock"
)

// periodicReadsDelay is how long after its start kube-apiserver begins to read every resource about once a minute. Those
// reads compete with the measured ones for progress notifications.
const periodicReadsDelay = time.Minute

// consistentWorkload reads through a server that has Kubernetes' watch cache. README.md describes
// these workloads.
type consistentWorkload struct {
	name      string
	kubeCache bool // that server is kubecache rather than kube-apiserver
	once      bool // it runs once, regardless of -rounds
	run       func(s *consistentStage, ctx context.Context) (metrics, error)
}

// consistentWorkloads returns the workloads in the order in which they run on one cluster. Those that read many
// resources come after the others, because a server may keep sending progress for a while after the last read.
func consistentWorkloads() []consistentWorkload {
	const quietList = "/api/v1/namespaces/default/services"
	renewals := (*consistentStage).leaseRenewals
	of := func(name string, r readLoad, w writeLoad) consistentWorkload {
		return consistentWorkload{name: name, run: func(s *consistentStage, ctx context.Context) (metrics, error) {
			return s.measure(ctx, name, r, w)
		}}
	}
	onKubeCache := func(w consistentWorkload) consistentWorkload {
		w.kubeCache = true
		return w
	}
	return []consistentWorkload{
		onKubeCache(of("cacheget60", oneReader(kubeCacheObject), directPuts(60))),
		onKubeCache(of("cacheget1000", oneReader(kubeCacheObject), directPuts(1000))),
		of("list60", oneReader(quietList), renewals),
		of("list1000", oneReader(quietList), directPuts(1000)),
		of("manylists60", (*consistentStage).manyLists, renewals),
		of("manylists1000", (*consistentStage).manyLists, directPuts(1000)),
		{name: staleReadsName, once: true, run: (*consistentStage).checkStaleReads},
	}
}

// consistentStage is the setting of those workloads.
type consistentStage struct {
	*clusterStage
	server *kubeAPIServer
	puts   []op // directly to the members, to keys that the server does not watch
}

// consistentRounds runs the workloads on one subject after the other or, with -turns, on all subjects alternately.
func (b *benchmark) consistentRounds(ctx context.Context) error {
	chosen := selectWorkloads(consistentWorkloads(), func(w consistentWorkload) bool { return b.options.wants(w.name) })
	if len(chosen) == 0 {
		return nil
	}
	for subs := range b.groups() {
		if err := b.runConsistent(ctx, subs, chosen); err != nil {
			if err := b.record(ctx, measurement{Workload: "consistent reads", Subject: subs[0].Name, Round: 1}, err); err != nil {
				return err
			}
		}
	}
	return nil
}

// runConsistent runs all rounds on one cluster per subject, with one start each of kubecache and kube-apiserver.
func (b *benchmark) runConsistent(ctx context.Context, subs []*subject, chosen []consistentWorkload) error {
	var stages []*consistentStage
	for _, sub := range subs {
		cs, remove, err := b.newClusterStage(1, sub, clusterSize)
		if err != nil {
			return err
		}
		defer remove()
		cs.options.compaction = time.Hour // A compaction would disturb only some of the rounds.
		if err := cs.cluster.start(ctx); err != nil {
			return err
		}
		puts, closeAll, err := unwatchedPuts(cs.cluster.members)
		if err != nil {
			return err
		}
		defer closeAll()
		stages = append(stages, &consistentStage{clusterStage: cs, puts: puts})
	}
	for _, kubeCache := range []bool{true, false} {
		own := selectWorkloads(slices.Clone(chosen), func(w consistentWorkload) bool { return w.kubeCache == kubeCache })
		if err := b.runOnServers(ctx, subs, stages, own); err != nil {
			return err
		}
	}
	return nil
}

// runOnServers starts, for each subject, the server that the workloads share, and runs all their rounds.
func (b *benchmark) runOnServers(ctx context.Context, subs []*subject, stages []*consistentStage, chosen []consistentWorkload) (err error) {
	if len(chosen) == 0 {
		return nil
	}
	start, warmUp := startKubeAPIServer, periodicReadsDelay
	if chosen[0].kubeCache {
		start, warmUp = startKubeCache, 0
	}
	for _, s := range stages {
		if s.server, err = start(ctx, s.clusterStage); err != nil {
			return err
		}
		defer s.server.Kill()
	}
	if err := clock.Sleep(ctx, warmUp); err != nil {
		return err
	}
	for _, w := range chosen {
		for round := 1; round <= b.options.rounds*b.options.turns && (round == 1 || !w.once); round++ {
			for i, s := range stages {
				if err := b.runConsistentRound(ctx, subs[i], s, w, round); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (b *benchmark) runConsistentRound(ctx context.Context, sub *subject, s *consistentStage, w consistentWorkload, round int) error {
	s.stage = b.stage(round)
	run := func(ctx context.Context, _ *clusterStage) (metrics, error) { return w.run(s, ctx) }
	m, err := s.runWorkload(ctx, clusterWorkload{w.name, run})
	if err := b.record(ctx, measurement{w.name, sub.Name, round, m, ""}, err); err != nil {
		return err
	}
	if err := errors.Join(s.server.alive(), s.cluster.alive()); err != nil {
		return fmt.Errorf("%s: %w", w.name, err)
	}
	return nil
}

// unwatchedPuts returns callers that put to keys outside Kubernetes' prefix, spread over the members.
func unwatchedPuts(members []*process) (ops []op, closeAll func(), err error) {
	const callers = 120
	conns, closeAll, err := dialAll(members, len(members))
	if err != nil {
		return nil, nil, err
	}
	keys := space{prefix: "/unwatched/key-", n: 10_000, bytes: small.bytes}
	for i := range callers {
		ops = append(ops, keys.put(caller{conn: conns[i%len(conns)], id: i}))
	}
	return ops, closeAll, nil
}
