package robust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	faultDuration = 16 * time.Second // longer than every limit, and than renewedTTL
	renewedTTL    = 10 * time.Second
	abandonedTTL  = 5 * time.Second
	abandonedKey  = leaseSpace + "abandoned" // Observers time the deletions in leaseSpace.
	renewedKey    = "renewed"

	// putInterval is shorter than a sync of 150 ms, so that such a disk is never idle.
	putInterval = 100 * time.Millisecond
	putTimeout  = 8 * time.Second // longer than the servers' own
	largeValue  = 3000            // bytes of every fifth put, above the MTU
)

// A matrixCluster is a cluster whose disks and network the test controls.
type matrixCluster struct {
	*cluster
	disks []*syncFilter
	wire  *wire // nil unless the cell impairs packets
}

func newMatrixCluster(t *testing.T, server oracle.Binary, f matrixFault) *matrixCluster {
	t.Helper()
	size := cmp.Or(f.size, 3)
	c := &matrixCluster{}
	var network *oracle.Network
	if len(f.packetFaults()) > 0 {
		network, c.wire = newWiredNetwork(t, size)
	} else { // The kernel's bridge costs less CPU.
		network = oracle.NewNetworkOf(t, size)
	}
	c.cluster = newClusterOf(t, server, oracle.ClusterOptions{
		Size: size, Net: network, Args: f.args,
		Member: func(i int, o *oracle.Options) {
			c.disks = append(c.disks, newSyncFilter(t))
			o.Spawn = c.disks[i].spawn
		},
	})
	if c.wire != nil {
		c.wire.seed(uint64(c.seed))
	}
	return c
}

// A cellRun is one cell of the matrix being measured. Times are those of load.now.
type cellRun struct {
	*load
	ranked   []int // the members by rank; see faultStep
	healthy  []int // the members whose clients are checked; all of them if all are affected
	affected []int
	witness  int // a healthy member; if possible a follower, which forwards renewals

	mu      sync.Mutex
	puts    []timedPut
	stalled time.Duration
}

// A timedPut is one of the steady writes.
type timedPut struct {
	member     int
	start, end time.Duration
	revision   int64 // 0: it failed
}

// measureCell runs a cluster through a fault and its recovery. In a timed cell, the fault lasts for
// faultDuration. Otherwise it lasts at least as long, and until it is reported and the cluster serves.
func measureCell(t *testing.T, cell matrixCell, timed bool) *cellResult {
	c := newMatrixCluster(t, cell.binary(t), cell.fault)
	r := &cellRun{load: c.loadOf(3, 300*time.Millisecond)}
	for i := range c.Members {
		r.callers.Go(func() { r.writeSteadily(i) })
	}
	r.waitPuts(r.Others())
	health := newHealthMonitor(c.cluster, cell)
	r.assignRoles(cell.fault)
	lifts := r.takeSteps(c, cell.fault.before)
	renewed := r.grant(renewedKey, renewedTTL)
	r.callers.Go(func() { r.renewSteadily(renewed) })
	var patient *patientClients
	if timed { // Their results have no limit except the comparison with the controls.
		patient = startPatientClients(c.cluster, r.unaffectedBy(cell.fault.before))
	}
	r.grant(abandonedKey, abandonedTTL)
	wonBefore, wonByTargetsBefore := r.electionsWon(r.Others()), r.electionsWon(r.affected)
	if wonBefore == 0 {
		t.Fatal("no member has logged its election")
	}

	result := &cellResult{}
	timeout := sampleRequestTimeout
	if timed {
		timeout = requestTimeout
	}
	client := startBalancedClient(c.cluster, timeout)
	begin := r.now()
	lifts = append(lifts, r.takeSteps(c, cell.fault.during)...)
	lastStep := r.now()
	result.reported, result.reportedBy = health.watch(r.witness, !timed && cell.fault.report != reportNothing)
	if !timed {
		r.waitForService(cell.fault.expect)
	}
	end := r.now()
	result.clientErrors = client.stop()
	if timed {
		result.slowestRequest, result.lostSessions = patient.stop()
	}
	result.targetElected = r.electionsWon(r.affected) > wonByTargetsBefore
	result.watchesDeliver = r.watchesCatchUp(gapLimit)
	for _, lift := range slices.Backward(lifts) {
		lift()
	}

	r.waitPuts(r.Others())
	result.leaseSurvives = r.exists(renewedKey)
	result.leaderChanges = r.electionsWon(r.Others()) - wonBefore
	result.violations = r.violations(r.drain())
	result.expiry = r.expiry(begin, end)
	r.summarizePuts(result, begin, end)
	result.writesResume = r.acceptedWrites(r.healthy, lastStep, end)
	result.stalled = r.stalled
	return result
}

// assignRoles ranks the members, and finds those that the fault affects.
func (r *cellRun) assignRoles(f matrixFault) {
	leader := r.AgreedLeader()
	followers := r.Others(leader)
	ids := map[int]uint64{}
	for _, i := range followers {
		ids[i] = testkit.Value(r.Status(r.t.Context(), i))(r.t).Header.MemberId
	}
	slices.SortFunc(followers, func(a, b int) int { return cmp.Compare(ids[a], ids[b]) })
	r.ranked = append([]int{leader}, followers...)

	r.healthy = r.unaffectedBy(slices.Concat(f.before, f.during))
	r.affected = r.Others(r.healthy...)
	if len(r.healthy) == 0 {
		r.healthy = r.ranked
	}
	r.witness = r.healthy[len(r.healthy)-1]
}

// unaffectedBy returns the members that none of the steps targets, by rank.
func (r *cellRun) unaffectedBy(steps []faultStep) (members []int) {
	for rank, i := range r.ranked {
		if !slices.ContainsFunc(steps, func(s faultStep) bool { return slices.Contains(s.ranks, rank) }) {
			members = append(members, i)
		}
	}
	return members
}

// takeSteps returns the functions that lift the faults which are still in effect.
func (r *cellRun) takeSteps(c *matrixCluster, steps []faultStep) (lifts []func()) {
	for _, step := range steps {
		var targets []int
		for _, rank := range step.ranks {
			targets = append(targets, r.ranked[rank])
		}
		lift := step.inject.begin(c, targets)
		if step.lasts == 0 {
			lifts = append(lifts, lift)
			continue
		}
		r.runFor(step.lasts)
		lift()
	}
	return lifts
}

// electionsWon reads the members' logs, which unlike their metrics survive a restart.
func (r *cellRun) electionsWon(members []int) (won int) {
	for _, i := range members {
		won += strings.Count(r.Members[i].Log(), "became leader at term")
	}
	return won
}

// every calls do at an interval until the load ends, without waiting for earlier calls.
// The timeout bounds how many are in progress.
func (r *cellRun) every(interval, timeout time.Duration, do func(ctx context.Context, n int)) {
	ctx, cancel := context.WithCancel(context.Background())
	var calls sync.WaitGroup
	for n := 0; !r.stopped(); n++ {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			do(ctx, n)
		})
		due := r.now() + interval
		r.sleep(interval)
		r.mu.Lock()
		r.stalled = max(r.stalled, r.now()-due)
		r.mu.Unlock()
	}
	cancel()
	calls.Wait()
}

func (r *cellRun) writeSteadily(member int) {
	kv := pb.NewKVClient(r.Dial(member))
	r.every(putInterval, putTimeout, func(ctx context.Context, n int) {
		request := &pb.PutRequest{Key: fmt.Appendf(nil, "steady/%d", member)}
		if n%5 == 0 {
			request.Value = make([]byte, largeValue)
		}
		start := r.now()
		response, _ := kv.Put(ctx, request) // A failure leaves the revision 0.
		r.mu.Lock()
		defer r.mu.Unlock()
		r.puts = append(r.puts, timedPut{member, start, r.now(), response.GetHeader().GetRevision()})
	})
}

// renewSteadily ignores the responses: what counts is whether the lease's key survives.
func (r *cellRun) renewSteadily(id int64) {
	leases := pb.NewLeaseClient(r.Dial(r.witness))
	r.every(time.Second, putTimeout, func(ctx context.Context, _ int) {
		if stream, err := leases.LeaseKeepAlive(ctx); err == nil && stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) == nil {
			stream.Recv()
		}
	})
}

// grant returns the ID of a new lease that has a key.
func (r *cellRun) grant(key string, ttl time.Duration) (id int64) {
	conn := r.Dial(r.witness)
	defer conn.Close()
	testkit.Retry(r.t, "a lease is granted", func(ctx context.Context) error {
		lease, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ttl.Seconds())})
		if err != nil {
			return err
		}
		id = lease.ID
		return errOf(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Lease: id}))
	})
	return id
}

func (r *cellRun) exists(key string) (found bool) {
	kv := pb.NewKVClient(r.Dial(r.witness))
	testkit.Retry(r.t, key+" is read", func(ctx context.Context) error {
		response, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		found = response.GetCount() > 0
		return err
	})
	return found
}

// waitForService waits until the cluster provides what is expected of it while the fault is in effect.
func (r *cellRun) waitForService(expect expectation) {
	r.t.Helper()
	if expect.has(targetServes) {
		r.waitPuts(r.affected)
	}
	if !expect.has(staysAvailable) && !expect.has(writesResume) {
		return
	}
	kv := pb.NewKVClient(r.Dial(r.witness))
	testkit.Retry(r.t, "the abandoned lease expires during the fault", func(ctx context.Context) error {
		response, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(abandonedKey)})
		if response.GetCount() > 0 {
			return errors.New("its key still exists")
		}
		return err
	})
	r.waitPuts(r.healthy) // These puts follow the expiry, so the watches must deliver it too.
	if !r.watchesCatchUp(recoveryTimeout) {
		r.t.Errorf("the watches did not catch up during the fault, within %s", recoveryTimeout)
	}
}

// waitPuts waits until each of the members has acknowledged a put that is sent from now on.
func (r *cellRun) waitPuts(members []int) {
	r.t.Helper()
	since := r.now()
	for _, i := range members {
		testkit.Eventually(r.t, fmt.Sprintf("member %d accepts writes", i), func() bool {
			return r.acceptedWrites([]int{i}, since, forever)
		})
	}
}

// acceptedWrites reports whether each of the members has acknowledged a put that was sent after begin,
// and did so before end.
func (r *cellRun) acceptedWrites(members []int, begin, end time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	accepted := map[int]bool{}
	for _, p := range r.puts {
		if p.revision > 0 && p.start > begin && p.end < end && slices.Contains(members, p.member) {
			accepted[p.member] = true
		}
	}
	return len(accepted) == len(members)
}

// watchesCatchUp reports whether the watches at the healthy members deliver all that has
// been acknowledged there, within the limit. The history shows whether they skipped an event.
func (r *cellRun) watchesCatchUp(limit time.Duration) bool {
	var revision int64
	r.mu.Lock()
	for _, p := range r.puts {
		if slices.Contains(r.healthy, p.member) {
			revision = max(revision, p.revision)
		}
	}
	r.mu.Unlock()
	return testkit.RetryFor(limit, func(context.Context) error {
		for _, o := range r.observers {
			if slices.Contains(r.healthy, o.home) && o.received.Load() < revision {
				return fmt.Errorf("the watch at member %d is behind", o.home)
			}
		}
		return nil
	}) == nil
}

// expiry returns how long after begin a watch at a healthy member first delivered the
// deletion of the abandoned lease's key, or forever if none did before end.
func (r *cellRun) expiry(begin, end time.Duration) time.Duration {
	first := forever
	for _, o := range r.observers {
		for revision, at := range o.leaseDeletedAt {
			if slices.Contains(r.healthy, o.home) && o.changes[revision][0].Key == abandonedKey && at <= end {
				first = min(first, at-begin)
			}
		}
	}
	return first
}

// summarizePuts evaluates the puts that were sent, and succeeded or failed, during the fault.
func (r *cellRun) summarizePuts(result *cellResult, begin, end time.Duration) {
	var latencies []time.Duration
	lastSuccess := slices.Repeat([]time.Duration{begin}, len(r.Members))
	var sent, succeeded int // at the affected members
	for _, p := range r.puts {
		if p.start < begin || p.end > end {
			continue
		}
		if slices.Contains(r.affected, p.member) {
			sent++
			succeeded += int(min(p.revision, 1))
		}
		if slices.Contains(r.healthy, p.member) && p.revision > 0 {
			latencies = append(latencies, p.end-p.start)
			result.gap = max(result.gap, p.end-lastSuccess[p.member])
			lastSuccess[p.member] = p.end
		}
	}
	for _, i := range r.healthy {
		result.gap = max(result.gap, end-lastSuccess[i])
	}
	result.affectedPercent = 100 * succeeded / max(sent, 1)
	result.latency = forever
	// Without steady progress, the median would be that of the few puts that beat the fault.
	if result.gap < faultDuration/2 {
		slices.Sort(latencies)
		result.latency = latencies[len(latencies)/2]
	}
}
