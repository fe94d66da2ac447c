package robust

import (
	"context"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A churnEvent is something that happens to the hosts of a fleet.
type churnEvent struct {
	name   string
	weight int // its relative frequency in a long run
	inject func(*fleet)
}

// churnEvents lists the events in the order of the short run.
func churnEvents() []churnEvent {
	return []churnEvent{
		{"upgrade", 8, (*fleet).upgrade},
		{"wiped disk", 10, func(f *fleet) { f.wipe(f.anyHost(), 0) }},
		{"dead host", 6, func(f *fleet) { f.Kill(f.anyReplaceableVoter()) }},
		{"slow disk", 20, (*fleet).slowDisk},
		{"new address", 15, func(f *fleet) { f.renumber(f.anyHost()) }},
		{"reboot", 30, func(f *fleet) { f.reboot(f.anyHost()) }},
		{"new addresses for all", 4, func(f *fleet) { f.renumber(f.Perm(fleetSize)...) }},
		{"power failure", 4, func(f *fleet) { f.reboot(f.Perm(fleetSize)...) }},
		// Auto-rejoin and autopilot compete for the same voter.
		{"wiped disk after dead-after", 3, func(f *fleet) { f.wipe(f.anyVoter(), f.deadAfter-f.randomDuration(300*time.Millisecond)) }},
	}
}

// TestChurnNeedsNoOperator runs every kind of event once, or as many random events as
// KVD_CHURN_EVENTS says. The cluster must return to three voters and a spare after each of them.
// With KVD_CHURN_UPGRADE=1, the voters begin on the previous release.
func TestChurnNeedsNoOperator(t *testing.T) {
	t.Parallel()
	const eventsPerHistory = 50 // bounds the work of the linearizability checker
	events := churnEvents()
	random := testkit.Number(t, "KVD_CHURN_EVENTS", 0)
	count, deadAfter := len(events), 4*time.Second
	if random > 0 {
		count, deadAfter = random, 2*time.Second
	}
	initial := oracle.Kvd(t)
	if os.Getenv("KVD_CHURN_UPGRADE") == "1" {
		initial = oracle.Previous(t)
	}
	f := newFleet(t, deadAfter, initial)
	seen := map[string]int{}
	for n := range count {
		if n%eventsPerHistory == 0 {
			f.traffic = f.loadOf(fleetClients, 20*time.Millisecond)
		}
		event := events[n%len(events)]
		for random == 0 && f.oldHost() >= 0 {
			f.upgrade()
			f.awaitHealed()
		}
		if random > 0 {
			event = f.draw(events)
		}
		began := time.Now()
		seen[event.name]++
		t.Logf("%s event %d: %s", began.Format("15:04:05.000"), n+1, event.name)
		event.inject(f)
		if random > 0 && f.IntN(5) == 0 { // A reboot interrupts the repair.
			f.traffic.runFor(f.randomDuration(election))
			f.reboot(f.anyHost())
		}
		f.awaitHealed()
		if (n+1)%eventsPerHistory == 0 || n+1 == count {
			f.traffic.finish()
		}
		if t.Failed() {
			return
		}
	}
	t.Logf("%d hosts were used, and the supervisor restarted %d processes; the events were %v", f.supplied, f.restarts, seen)
}

// draw returns a random event, according to the weights.
func (f *fleet) draw(events []churnEvent) churnEvent {
	var urn []churnEvent
	for _, e := range events {
		urn = append(urn, slices.Repeat([]churnEvent{e}, e.weight)...)
	}
	return urn[f.IntN(len(urn))]
}

// reboot cuts the power of hosts, and starts them one after another.
func (f *fleet) reboot(hosts ...int) {
	f.Kill(hosts...)
	for _, i := range hosts {
		f.volumes[i].cutPower()
	}
	for _, i := range hosts {
		f.traffic.runFor(f.randomDuration(election / 4))
		f.boot(i)
	}
}

// wipe starts a host with an empty data volume after it has been down for the given time.
func (f *fleet) wipe(i int, down time.Duration) {
	f.Kill(i)
	f.eraseData(i)
	f.traffic.runFor(down)
	f.boot(i)
}

// renumber reboots hosts with new peer URLs. The other hosts keep their outdated configuration.
func (f *fleet) renumber(hosts ...int) {
	for _, i := range hosts {
		f.Members[i].PeerURL = freeURL(f.t)
	}
	for _, i := range hosts {
		f.Members[i].Cluster = f.initialCluster()
	}
	f.reboot(hosts...)
}

// slowDisk delays all syncs of one host for a while.
func (f *fleet) slowDisk() {
	disk := f.disks[f.anyHost()]
	disk.slow("", []time.Duration{150 * time.Millisecond, 600 * time.Millisecond, time.Hour}[f.IntN(3)])
	f.traffic.runFor(election/4 + f.randomDuration(2*election))
	disk.release()
}

// upgrade makes a coordinated restart into the version under test. It prefers a host that runs the
// previous release.
func (f *fleet) upgrade() {
	i := f.oldHost()
	if i < 0 {
		i = f.anyVoter()
	}
	host := f.Members[i]
	f.await(host.Name+" may stop", func(context.Context) error {
		if !host.Running() { // Autopilot has replaced it during a stall.
			return nil
		}
		out, err := oracle.Kvctl(f.t).Run(f.t, "member", "may-stop", "--wait=10s", "--endpoints=unix://"+socketOf(host.Options))
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		host.Stop()
		return nil
	})
	host.Binary = f.bin
	f.boot(i)
	f.await("the restart lock is released", func(ctx context.Context) error {
		lock, err := pb.NewLeaseClient(f.conns[f.nextVoter()]).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: int64(survey.RestartLockLease)})
		if err == nil && lock.TTL >= 0 {
			return fmt.Errorf("it has %d s left", lock.TTL)
		}
		return err
	})
}
