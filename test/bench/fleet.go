package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
)

// Names of metrics of fleets.
const (
	fleetCPU         = "fleet_cpu_s"
	delayMedian      = "delay_p50_us"
	delayMax         = "delay_max_us"
	missingEvents    = "missing_events_count"
	failedProbes     = "failed_probes_count"
	lostSessions     = "lost_sessions_count"
	canceledWatches  = "canceled_watches_count"
	progressReceived = "progress_notifications_count"
)

const fleetSessionTTL = 15 * time.Second

// fleetAccess is how the clients connect and authenticate.
type fleetAccess int

const (
	byCertificate fleetAccess = iota
	byPassword
	byProxy // without TLS and authentication
)

// fleetWorkload measures what a disruption of three members costs many ordinary clients.
type fleetWorkload struct {
	name, title string
	disrupt     func(*fleetServers, context.Context) error // returns when the servers are ready again
	isDefault   bool                                       // it runs without being named in -only

	access           fleetAccess
	ttl              time.Duration // of the sessions; the default is fleetSessionTTL
	hasNoHistory     bool
	pausesFollower   bool // a follower misses the history, and needs a snapshot
	requestsProgress bool
	stallsClients    bool

	cpuGoal, delayGoal goal
}

func fleetWorkloads() []fleetWorkload {
	crash := (*fleetServers).crashAll
	return []fleetWorkload{
		{
			name: "fleetrolling", title: "rolling restart", disrupt: (*fleetServers).restartInTurn, isDefault: true,
			cpuGoal: atMost(0.6), delayGoal: atMost(1),
		},
		{name: "fleetcrash", title: "all members killed", disrupt: crash, isDefault: true, delayGoal: goal{ratio: 1.5, versus: "fleetcrash0"}},
		{name: "fleetcrash0", title: "all members killed, no history", disrupt: crash, isDefault: true, hasNoHistory: true},
		{name: "fleetfailover", title: "the leader killed", disrupt: (*fleetServers).killLeader},
		{
			name: "fleetsnapshot", title: "a paused member needs a snapshot", disrupt: (*fleetServers).resumeFollower,
			pausesFollower: true, ttl: 3 * fleetSessionTTL, // The sessions must outlast the pause.
		},
		{name: "fleetproxy", title: "its proxy killed", disrupt: (*fleetServers).restartProxy, access: byProxy},
		{name: "fleetpassword", title: "all members killed, passwords", disrupt: crash, access: byPassword},
		{name: "fleetprogress", title: "all members killed, progress requests", disrupt: crash, requestsProgress: true},
		{name: "fleetstall", title: "clients stall during a burst", disrupt: (*fleetServers).fillSinks, stallsClients: true},
	}
}

func fleetLines() (all []line) {
	for _, w := range fleetWorkloads() {
		all = append(all, []line{
			{"Fleet: " + w.title, "CPU of all servers", w.name, fleetCPU, w.cpuGoal},
			{"", "event delay p50", w.name, delayMedian, goal{}},
			{"", "worst event delay", w.name, delayMax, w.delayGoal},
			{"", "missing events", w.name, missingEvents, ownAtMost(0)},
			{"", "sessions lost", w.name, lostSessions, ownAtMost(0)},
			{"", "watches canceled", w.name, canceledWatches, ownAtMost(0)},
			{"", "failed puts", w.name, failedProbes, goal{}},
		}...)
	}
	return all
}

func (m metrics) fleetSummary() string {
	at := func(metric string) string { return figure(metric, m[metric]) }
	return fmt.Sprintf("%s of CPU, event delay p50 %s, worst %s, %s events missing, %s sessions lost",
		at(fleetCPU), at(delayMedian), at(delayMax), at(missingEvents), at(lostSessions))
}

// fleetRounds runs each fleet workload on one subject after the other.
func (b *benchmark) fleetRounds(ctx context.Context) error {
	isWanted := func(w fleetWorkload) bool {
		return b.options.wants(w.name) && (w.isDefault || len(b.options.names()) > 0)
	}
	for _, w := range selectWorkloads(fleetWorkloads(), isWanted) {
		for round := 1; round <= b.options.rounds; round++ {
			for _, sub := range b.results.Subjects {
				m, err := b.runFleet(ctx, round, sub, w)
				if err := b.record(ctx, measurement{w.name, sub.Name, round, m, ""}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (b *benchmark) runFleet(ctx context.Context, round int, sub *subject, w fleetWorkload) (metrics, error) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Minute) // Go's client waits for a connection indefinitely.
	defer cancel()
	w.ttl = cmp.Or(w.ttl, fleetSessionTTL)
	if w.pausesFollower {
		sub = sub.with("--snapshot-count=100", "--snapshot-catchup-entries=100")
	}
	cs, remove, err := b.newClusterStage(round, sub, clusterSize)
	if err != nil {
		return nil, err
	}
	defer remove()
	servers := &fleetServers{clusterStage: cs, workload: w}
	defer servers.close()
	if err := servers.start(ctx); err != nil {
		return nil, err
	}
	clients, err := connectFleet(ctx, servers.fleetConfig(), b.options.fleetClients, w.ttl)
	if err != nil {
		return nil, fmt.Errorf("connect the fleet: %w", err)
	}
	defer clients.close()
	if w.stallsClients {
		if err := clients.watchBurst(); err != nil {
			return nil, err
		}
	}
	writable := cs.cluster.members
	if w.pausesFollower {
		if writable, err = servers.pauseFollower(ctx); err != nil {
			return nil, err
		}
	}
	writer, err := clientv3.New(servers.configFor(writable...))
	if err != nil {
		return nil, err
	}
	defer writer.Close()
	if err := w.prepare(ctx, writer, b.options.fleetHistory); err != nil {
		return nil, err
	}
	if n := clients.lostSessions(); n > 0 {
		return nil, fmt.Errorf("%d sessions expired before the measurement began", n)
	}
	return w.measure(ctx, servers, clients, writer)
}

// prepare writes the history, and lets the servers finish their deferred work.
func (w fleetWorkload) prepare(ctx context.Context, writer clientv3.KV, history int) error {
	if !w.hasNoHistory {
		if err := writeHistory(ctx, writer, history); err != nil {
			return err
		}
	}
	if !w.pausesFollower {
		return clock.Sleep(ctx, w.renewalInterval())
	}
	// The leader keeps up to 512 messages in flight. From those, the follower could receive a short history.
	for range 1000 {
		if _, err := writer.Put(ctx, string(busyKeys.key(0)), ""); err != nil {
			return err
		}
	}
	return nil
}

// renewalInterval is how often Go's client renews a session.
func (w fleetWorkload) renewalInterval() time.Duration { return w.ttl / 3 }

// observation is how long the prober continues after the disruption. A session that is no longer renewed expires within it.
func (w fleetWorkload) observation() time.Duration { return w.ttl + w.renewalInterval() }

func (w fleetWorkload) measure(ctx context.Context, servers *fleetServers, clients *fleet, writer clientv3.KV) (metrics, error) {
	before, err := servers.cpu()
	if err != nil {
		return nil, err
	}
	// With a password, each pending put would log in again, and the prober alone would overload etcd.
	stopProbes := clients.probes.start(ctx, writer, clients.keys, w.access == byPassword)
	defer stopProbes()
	if err := w.disrupt(servers, ctx); err != nil {
		return nil, err
	}
	if w.requestsProgress {
		clients.requestProgress()
	}
	if err := clock.Sleep(ctx, w.observation()); err != nil {
		return nil, err
	}
	stopProbes()
	m, err := clients.probes.await(ctx, servers.options.eventTimeout)
	if err != nil {
		return nil, err
	}
	after, err := servers.cpu()
	m[fleetCPU] = (after - before).Seconds()
	m[lostSessions] = float64(clients.lostSessions())
	m[canceledWatches] = float64(clients.canceled.Load())
	m[progressReceived] = float64(clients.notified.Load())
	servers.profiles.Wait()
	return m, errors.Join(err, ctx.Err())
}

// busyKeys receive the changes of a history. No client watches them.
var busyKeys = space{prefix: "/busy/", n: 5000, bytes: 200}

// writeHistory makes the given number of changes to busyKeys.
func writeHistory(ctx context.Context, kv clientv3.KV, changes int) error {
	return putInBatches(ctx, kv, changes, func(i int) clientv3.Op {
		return clientv3.OpPut(string(busyKeys.key(i%busyKeys.n)), string(busyKeys.value(i)))
	})
}

// putInBatches commits the puts with the numbers below n, in transactions of putsPerTxn.
func putInBatches(ctx context.Context, kv clientv3.KV, n int, put func(number int) clientv3.Op) error {
	return inParallel(ctx, (n+putsPerTxn-1)/putsPerTxn, fillers, func(ctx context.Context, batch int) error {
		var puts []clientv3.Op
		for i := batch * putsPerTxn; i < min((batch+1)*putsPerTxn, n); i++ {
			puts = append(puts, put(i))
		}
		_, err := kv.Txn(ctx).Then(puts...).Commit()
		return err
	})
}
