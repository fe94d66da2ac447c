package main

import (
	"context"
	"errors"
)

// isolatedWorkload runs on a new, empty cluster, because it needs other flags or must not
// see the background work that an earlier workload leaves behind.
type isolatedWorkload struct {
	clusterWorkload
	members  int
	tls      bool
	profiled bool // it reads kvd's profile, and does not run on etcd
}

func isolatedWorkloads() []isolatedWorkload {
	return append([]isolatedWorkload{
		{clusterWorkload: clusterWorkload{apiServerName, underAPIServer}, members: clusterSize},
		{clusterWorkload: clusterWorkload{kubernetesName, largeKubernetes().run}, members: clusterSize, tls: true},
		{clusterWorkload: clusterWorkload{"memkubernetes", largeKubernetes().memory}, members: clusterSize, tls: true},
		{clusterWorkload: clusterWorkload{lightKubernetesName, ordinaryKubernetes().runAtOwnPace}, members: clusterSize, tls: true},
		{clusterWorkload: clusterWorkload{lightName, lightPuts}, members: clusterSize},
		{clusterWorkload: diskWrites("disk10", 10), members: 1},
		{clusterWorkload: diskWrites("disk1000", 1000), members: 1},
		{clusterWorkload: idle("idle"), members: 1},
		{clusterWorkload: idle("idle3"), members: clusterSize},
		{clusterWorkload: serialTimes("serial"), members: 1, profiled: true},
		{clusterWorkload: serialTimes("serial3"), members: clusterSize, profiled: true},
	}, catchUpWorkloads()...)
}

// isolatedRounds runs each isolated workload on one subject after the other.
func (b *benchmark) isolatedRounds(ctx context.Context) error {
	for _, w := range selectWorkloads(isolatedWorkloads(), func(w isolatedWorkload) bool { return b.options.wants(w.name) }) {
		for round := 1; round <= b.options.rounds; round++ {
			for _, sub := range b.results.Subjects {
				if w.profiled && sub.Name == etcdName {
					continue
				}
				m, err := b.runIsolated(ctx, round, sub, w)
				if err := b.record(ctx, measurement{w.name, sub.Name, round, m, ""}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (b *benchmark) runIsolated(ctx context.Context, round int, sub *subject, w isolatedWorkload) (metrics, error) {
	cs, remove, err := b.newClusterStage(round, sub, w.members)
	if err != nil {
		return nil, err
	}
	defer remove()
	cs.cluster.profiling = cs.cluster.profiling || w.profiled
	if w.tls {
		if err := cs.cluster.useTLS(); err != nil {
			return nil, err
		}
	}
	if err := cs.cluster.start(ctx); err != nil {
		return nil, err
	}
	m, err := cs.runWorkload(ctx, w.clusterWorkload)
	return m, errors.Join(err, cs.cluster.alive())
}
