package cluster

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

const (
	// staleAfter is the number of seconds by which a member or a serializable read may lag.
	staleAfter     = 5
	patientTimeout = 100 * time.Second
	// settleLimit is how long the measurement continues after the last fault if the losses do.
	settleLimit = 40 * time.Second
	probeKey    = "probe"
)

// A meter measures the availability that the faults cost. It treats kvd and etcd alike, and judges nothing.
type meter struct {
	*clients
	history  *history
	balanced *clientv3.Client
	requests sync.WaitGroup
	marks    []mark // one for each second
	lastLoss time.Duration
}

// A mark is how far the cluster had come at some time.
type mark struct {
	index    uint64 // on the disks of a quorum
	revision int64
}

// measure carries out the steps, and records the losses until they have ended.
func (w *world) measure(steps []plan.Step) {
	w.result.Losses = map[plan.Loss]int{}
	m := &meter{clients: w.clients, history: w.currentHistory(), balanced: w.clients.newBalancedClient()}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	for _, ttl := range []int64{3, 5, 10, 20} {
		client := m.newBalancedClient() // A client has one stream for all its leases, and one for its watches.
		go m.holdLease(ctx, client, ttl)
		go m.holdWatch(ctx, client)
	}
	go func() {
		defer stop()
		w.executeAll(steps)
		w.logf(nil, "all faults have ended")
		await(settleLimit+w.transferTime(), func() bool { return w.now()-max(m.lastLoss, w.lastChange) > staleAfter*time.Second })
	}()
	for ctx.Err() == nil {
		m.observeMembers()
		m.requests.Go(m.probeMembers)
		m.probeCluster()
		time.Sleep(time.Second)
	}
	m.requests.Wait()
	for _, h := range w.hosts {
		w.result.Losses[plan.ExtraSnapshots] += h.repeatedSnapshots
	}
}

func (m *meter) lose(loss plan.Loss, at *host, cause error) {
	m.result.Losses[loss]++
	m.lastLoss = m.now()
	text := "loss: " + string(loss)
	if cause != nil {
		text += ": " + cause.Error()
	}
	m.log(at, false, text)
}

// overdue returns what every member should have by now.
func (m *meter) overdue() mark { return m.marks[max(0, len(m.marks)-1-staleAfter)] }

func (m *meter) observeMembers() {
	var indexes []uint64
	for _, h := range m.hosts {
		indexes = append(indexes, h.wal.last)
	}
	slices.Sort(indexes)
	m.marks = append(m.marks, mark{indexes[len(indexes)-m.history.quorum()], m.history.keys.revision})
	leader := m.history.leader()
	if leader == nil {
		return
	}
	for _, h := range filter(m.hosts, func(h *host) bool { return h.service.isRunning() && h.service.wanted }) {
		if !m.canCommunicate(leader, h) {
			m.countBrokenLink(leader, h)
		} else if h.wal.last < m.overdue().index && h.walDisk().Hung == 0 { // No program can catch up on a hung disk.
			m.lose(plan.Lagging, h, nil)
		}
	}
}

// countBrokenLink counts the known situations in which another leader would reach both the leader and a member.
func (m *meter) countBrokenLink(leader, unreached *host) {
	reachesBoth := func(h *host) bool { return m.canCommunicate(h, leader) && m.canCommunicate(h, unreached) }
	isVerySlow := func(h *host) bool { return h.walDisk().Latency > time.Second }
	if slices.ContainsFunc(m.hosts, reachesBoth) && slices.ContainsFunc(m.hosts, isVerySlow) {
		m.count(plan.SlowClusterLacksLink)
	}
	lostElectionAtStart := func(h *host) bool {
		started := h.service.startedAt
		return reachesBoth(h) && started > max(leader.service.readyAt, unreached.service.readyAt) && started < leader.service.ledSince
	}
	if slices.ContainsFunc(m.hosts, lostElectionAtStart) {
		m.count(plan.RestartedHasLink)
	}
}

// probeMembers writes and reads at every member, as clients with a single endpoint do.
func (m *meter) probeMembers() {
	var probes sync.WaitGroup
	var isWritable, isReadable bool
	for _, h := range m.hosts {
		write := func(ctx context.Context, e *endpoint) {
			if m.writeLedger(ctx, h, pb.NewKVClient(e), 0) {
				isWritable = true
			} else {
				m.lose(plan.FailedWrites, h, ctx.Err())
			}
		}
		read := func(ctx context.Context, e *endpoint) {
			if _, err := pb.NewKVClient(e).Range(ctx, &pb.RangeRequest{Key: []byte(markerKey)}); err == nil {
				isReadable = true
			} else {
				m.lose(plan.FailedReads, h, err)
			}
		}
		probes.Go(func() { m.request(h, requestTimeout, write) })
		probes.Go(func() { m.request(h, requestTimeout, read) })
	}
	probes.Wait()
	if !isReadable { // A linearizable read needs only a leader that a quorum follows.
		m.lose(plan.Leaderless, nil, nil)
	}
	if !isWritable {
		m.lose(plan.Outage, nil, nil)
	}
}

// probeCluster sends requests through etcd's client library, which has all endpoints.
func (m *meter) probeCluster() {
	send := func(loss plan.Loss, timeout time.Duration, op clientv3.Op) {
		least := m.overdue().revision
		began := m.now()
		m.requests.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			response, err := m.balanced.Do(ctx, op)
			switch {
			case op.IsPut() && m.mayBeForwardedEarly(began, err):
				m.lose(plan.ForwardedEarly, nil, err)
			case err != nil:
				m.lose(loss, nil, err)
			case op.IsGet() && response.Get().Header.Revision < least:
				m.loseStaleRead(member.ID(response.Get().Header.MemberId))
			}
		})
	}
	send(plan.FailedPatient, patientTimeout, clientv3.OpPut(probeKey, ""))
	send(plan.FailedBalanced, requestTimeout, clientv3.OpGet(probeKey))
	for range 2 {
		send(plan.FailedBalanced, requestTimeout, clientv3.OpGet(probeKey, clientv3.WithSerializable()))
	}
}

// mayBeForwardedEarly reports whether a write has timed out at a member, and was already waiting when a member found its
// leader during a reconnection.
func (m *meter) mayBeForwardedEarly(began time.Duration, err error) bool {
	const serverTimeout = 7 * time.Second
	timedOut := err != nil && strings.HasPrefix(err.Error(), rpctypes.ErrTimeout.Error()) // A cause may follow.
	return timedOut && slices.ContainsFunc(m.hosts, func(h *host) bool {
		return began < h.followedEarlyAt && m.now()-h.followedEarlyAt <= serverTimeout
	})
}

func (m *meter) loseStaleRead(by member.ID) {
	h := m.hosts[slices.IndexFunc(m.hosts, func(h *host) bool { return h.id() == by })]
	leader := m.history.leader()
	onlyReceives := leader != nil && m.link(leader, h).IsOpenFrom(leader.Host) && !m.link(leader, h).IsOpenFrom(h.Host)
	switch {
	case !h.isServing():
		m.lose(plan.StaleAtStart, h, nil)
	case h.walDisk().Hung > 0 || onlyReceives:
		m.lose(plan.StaleImpaired, h, nil)
	default:
		m.lose(plan.StaleReads, h, nil)
	}
}

// holdLease keeps one lease alive.
func (m *meter) holdLease(ctx context.Context, client *clientv3.Client, ttl int64) {
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		lease, err := client.Grant(ctx, ttl)
		if err != nil {
			continue
		}
		renewals, err := client.KeepAlive(ctx, lease.ID)
		for isAlive := err == nil; isAlive; {
			_, isAlive = <-renewals
		}
		if ctx.Err() == nil {
			m.lose(plan.LostLeases, nil, err)
			return
		}
	}
}

// holdWatch keeps a watch open. The client resumes it after a connection has failed.
func (m *meter) holdWatch(ctx context.Context, client *clientv3.Client) {
	var err error
	for response := range client.Watch(ctx, probeKey) {
		err = response.Err()
	}
	if ctx.Err() == nil {
		m.lose(plan.LostWatches, nil, err)
	}
}

// runTraffic sends the plan's steady stream of writes and linearizable reads to the leader.
func (c *clients) runTraffic() {
	for c.setup.Traffic > 0 {
		time.Sleep(rand.N(2 * time.Second / time.Duration(c.setup.Traffic)))
		if leader := c.currentHistory().leader(); leader != nil {
			go c.request(leader, requestTimeout, func(ctx context.Context, e *endpoint) {
				c.writeLedger(ctx, leader, pb.NewKVClient(e), 0)
				_, _ = pb.NewKVClient(e).Range(ctx, &pb.RangeRequest{Key: []byte(markerKey)}) // It is only load.
			})
		}
	}
}
