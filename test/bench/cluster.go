package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/test/oracle"
)

const clusterSize = 3

// cluster is several processes of one subject, each a member.
type cluster struct {
	members   []*process
	profiling bool
}

// newCluster returns a cluster that is not launched yet. Each member has a directory of its own under dir.
func newCluster(sub *subject, dir string, size int, profiling bool) (*cluster, error) {
	c := &cluster{profiling: profiling}
	for i := range size {
		name := fmt.Sprintf("m%d", i+1)
		p, err := sub.newProcess(name, filepath.Join(dir, name))
		if err != nil {
			return nil, err
		}
		c.members = append(c.members, p)
	}
	c.setInitialCluster()
	return c, nil
}

func (c *cluster) setInitialCluster() {
	var servers []*oracle.Server
	for _, p := range c.members {
		servers = append(servers, p.Server)
	}
	for _, p := range c.members {
		p.Cluster = oracle.InitialCluster(servers...)
	}
}

// useTLS gives each member a client port with TLS, and encrypts the traffic between
// the members. It must be called before launch.
func (c *cluster) useTLS() error {
	for _, p := range c.members {
		p.PeerURL = "https://" + p.peerAddr()
		if err := p.addTLSPort(); err != nil {
			return err
		}
	}
	c.setInitialCluster()
	return nil
}

// newLearner returns a process that will join the cluster of p, with its directory under dir.
func (p *process) newLearner(dir string) (*process, error) {
	learner, err := p.subject.newProcess("learner", filepath.Join(dir, "learner"))
	if err != nil {
		return nil, err
	}
	learner.Existing = true
	learner.Cluster = p.Cluster + "," + oracle.InitialCluster(learner.Server)
	return learner, nil
}

// start executes all members and waits until they serve.
func (c *cluster) start(ctx context.Context) error {
	if err := c.launch(); err != nil {
		return err
	}
	return c.ready(ctx)
}

// launch executes all members. It returns at once; see ready.
func (c *cluster) launch() error {
	for _, p := range c.members {
		if err := p.launch(c.profiling); err != nil {
			return err
		}
	}
	return nil
}

// ready waits until every member answers a linearizable read.
func (c *cluster) ready(ctx context.Context) error {
	for _, p := range c.members {
		if _, err := p.ready(ctx, small.key(0)); err != nil {
			return err
		}
	}
	return nil
}

// kill ends all members at once.
func (c *cluster) kill() {
	for _, p := range c.members {
		if p.Up() {
			p.Kill()
		}
	}
}

// alive returns an error for the first member that has exited unexpectedly.
func (c *cluster) alive() error {
	for _, p := range c.members {
		if err := p.alive(); err != nil {
			return err
		}
	}
	return nil
}

// leader waits until all members name the same leader, and returns it and the
// others.
func (c *cluster) leader(ctx context.Context) (*process, []*process, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		statuses := make([]*pb.StatusResponse, len(c.members))
		var err error
		for i, p := range c.members {
			var failed error
			if statuses[i], failed = status(ctx, p); failed != nil {
				err = failed
			}
		}
		i, disagreement := oracle.LeaderOf(statuses)
		if disagreement == nil {
			lead, followers := splitAt(c.members, i)
			return lead, followers, nil
		}
		if failed := clock.Sleep(ctx, 10*time.Millisecond); failed != nil {
			return nil, nil, fmt.Errorf("no leader that all members name: %w", errors.Join(failed, err, disagreement))
		}
	}
}

// splitAt returns the member with the index, and the others in order.
func splitAt(ps []*process, i int) (*process, []*process) {
	return ps[i], append(append([]*process{}, ps[:i]...), ps[i+1:]...)
}

// status returns the status of one member.
func status(ctx context.Context, p *process) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	conn, err := dial(p.addr)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	out := reply{keep: true}
	if err := conn.Invoke(ctx, methodStatus, &request{}, &out); err != nil {
		return nil, err
	}
	var s pb.StatusResponse
	return &s, proto.Unmarshal(out.body, &s)
}

// dialAll makes n connections, spread over the processes.
func dialAll(ps []*process, n int) (conns []*grpc.ClientConn, closeAll func(), err error) {
	var closers []func()
	closeAll = func() {
		for _, f := range closers {
			f()
		}
	}
	for i := range n {
		cs, f, err := dialMany(ps[i%len(ps)].addr, 1)
		if err != nil {
			closeAll()
			return nil, nil, err
		}
		conns, closers = append(conns, cs...), append(closers, f)
	}
	return conns, closeAll, nil
}

// clusterRounds runs the cluster workloads on each subject in turn, in every round.
func (b *benchmark) clusterRounds(ctx context.Context) error {
	chosen := selectWorkloads(clusterWorkloads(), func(w clusterWorkload) bool { return b.options.wants(w.name) })
	if len(chosen) == 0 {
		return nil
	}
	return b.eachRound(ctx, "cluster", func(round int, subs []*subject) error { return b.runClusters(ctx, round, subs, chosen) })
}

// runClusters runs the workloads on new clusters with new data.
func (b *benchmark) runClusters(ctx context.Context, round int, subs []*subject, chosen []clusterWorkload) (err error) {
	stages := make([]*clusterStage, len(subs))
	for i, sub := range subs {
		cs, remove, err := b.newClusterStage(round, sub, clusterSize)
		if err != nil {
			return err
		}
		defer remove()
		err = cs.cluster.start(ctx)
		if err == nil {
			err = fill(ctx, cs.cluster.members[0].addr, small)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", sub.Name, err)
		}
		stages[i] = cs
	}
	for _, w := range chosen {
		err := b.interleave(ctx, round, subs, w.name, func(i int, st stage) (metrics, error) {
			stages[i].stage = st
			return stages[i].runWorkload(ctx, w)
		})
		if err != nil {
			return err
		}
	}
	for _, cs := range stages {
		err = errors.Join(err, cs.cluster.alive())
	}
	return err
}

// newClusterStage returns a stage with a cluster that is not launched yet. remove kills
// the members and deletes their data.
func (b *benchmark) newClusterStage(round int, sub *subject, members int) (cs *clusterStage, remove func(), err error) {
	dir, err := os.MkdirTemp(b.dir, sub.Name+"-")
	if err != nil {
		return nil, nil, err
	}
	c, err := newCluster(sub, dir, members, b.options.profile != "")
	if err != nil {
		return nil, nil, err
	}
	cs = &clusterStage{stage: b.stage(round), cluster: c, dir: dir, options: b.options}
	return cs, func() {
		cs.cluster.kill()
		_ = os.RemoveAll(dir)
	}, nil
}

// runWorkload runs one workload against the current leader.
func (cs *clusterStage) runWorkload(ctx context.Context, w clusterWorkload) (metrics, error) {
	lead, followers, err := cs.cluster.leader(ctx)
	if err != nil {
		return nil, err
	}
	lead.role = "leader"
	for i, p := range followers {
		p.role = fmt.Sprintf("follower%d", i+1)
	}
	cs.stage.process, cs.stage.others = lead, followers
	return w.run(ctx, cs)
}
