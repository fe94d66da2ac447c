package robust

import (
	"net"
	"slices"
	"sync"
	"time"

	"kvd/internal/testkit"
)

// A matrixFault is a fault of the matrix, and what is expected of kvd under it.
type matrixFault struct {
	name   string
	inject injector
	// slow means that an affected member is merely slow. Writes sent to it must
	// succeed, and if all members are affected, the leader must not change.
	slow   bool
	report reportLevel
}

// runs returns how often each cell of the fault is measured. Under heavy random loss, two runs of
// the same server differ by more than the tolerances, so the servers' medians are compared.
func (f matrixFault) runs() int {
	if packets, ok := f.inject.(packetFault); ok && packets.lose > 0.1 && packets.lose < 1 {
		return 7
	}
	return 1
}

// reportLevel is the least that must be reported about a fault. A failing /readyz or
// /health satisfies every level.
type reportLevel int

const (
	reportNothing reportLevel = iota // the fault does not impair service
	reportWarning                    // kvctl doctor has a new warning or problem
	reportProblem                    // kvctl doctor has a new problem
)

func matrixFaults() []matrixFault {
	const ms = time.Millisecond
	return []matrixFault{
		{"wal-20ms", walSyncs(20 * ms), true, reportNothing},
		{"wal-150ms", walSyncs(150 * ms), true, reportWarning},
		{"wal-1600ms", walSyncs(1600 * ms), true, reportWarning},
		{"wal-hung", walSyncs(time.Hour), false, reportProblem},
		{"db-20ms", databaseSyncs(20 * ms), true, reportNothing},
		{"db-150ms", databaseSyncs(150 * ms), true, reportWarning},
		{"db-1600ms", databaseSyncs(1600 * ms), true, reportWarning},
		{"db-hung", databaseSyncs(time.Hour), false, reportProblem},
		{"loss-5", packetFault{impairment: impairment{lose: 0.05}, in: true, out: true}, false, reportNothing},
		{"loss-30", packetFault{impairment: impairment{lose: 0.3}, in: true, out: true}, false, reportWarning},
		{"delay-100ms", packetFault{impairment: impairment{base: 100 * ms}, in: true, out: true}, true, reportNothing},
		{"mtu", packetFault{impairment: impairment{lose: 1}, out: true, above: 1400}, false, reportProblem},
		{"cut-inbound", packetFault{impairment: impairment{lose: 1}, in: true}, false, reportProblem},
		{"cut-outbound", packetFault{impairment: impairment{lose: 1}, out: true}, false, reportProblem},
		{"cpu", cpuFault{run: 20 * ms, stop: 380 * ms}, true, reportWarning},
	}
}

// An injector applies a fault to unmodified servers while they run.
type injector interface {
	// begin applies the fault to the targets. The function that it returns lifts the
	// fault, and fails the test unless the fault took effect.
	begin(c *matrixCluster, targets []int) (lift func())
}

// A syncFault delays the syncs of some files.
type syncFault struct {
	pathPart string
	metric   string // the server's own sum of the seconds that these syncs took
	delay    time.Duration
}

func walSyncs(delay time.Duration) syncFault {
	return syncFault{"/member/wal/", "etcd_disk_wal_fsync_duration_seconds_sum", delay}
}

func databaseSyncs(delay time.Duration) syncFault {
	return syncFault{"/member/snap/db", "etcd_disk_backend_commit_duration_seconds_sum", delay}
}

func (f syncFault) begin(c *matrixCluster, targets []int) func() {
	for _, i := range targets {
		c.disks[i].slow(f.pathPart, f.delay)
	}
	return func() {
		delayed := map[int]int{}
		for _, i := range targets {
			delayed[i] = c.disks[i].release()
		}
		c.t.Logf("delayed syncs by member: %v", delayed)
		// A member that never received an entry during the fault had nothing to sync.
		testkit.Eventually(c.t, "the delayed syncs show in "+f.metric, func() bool {
			return slices.ContainsFunc(targets, func(i int) bool {
				least := min(f.delay*time.Duration(delayed[i]), faultDuration) / 2
				return delayed[i] > 0 && c.members[i].Metric(c.t, f.metric) >= least.Seconds()
			})
		})
	}
}

// A packetFault impairs packets between members. Clients are not affected.
type packetFault struct {
	impairment
	in, out bool // packets to the targets, and from them
	above   int  // only packets of more bytes
}

func (f packetFault) begin(c *matrixCluster, targets []int) func() {
	targeted := map[[4]byte]bool{}
	for _, i := range targets {
		targeted[[4]byte(net.ParseIP(c.net.spaces[i].address).To4())] = true
	}
	f.only = func(packet []byte) bool {
		from, to := [4]byte(packet[12:16]), [4]byte(packet[16:20])
		return len(packet) > f.above && (f.out && targeted[from] || f.in && targeted[to])
	}
	w := c.net.wire
	w.set(f.impairment)
	return func() {
		w.set(impairment{})
		c.t.Log(w)
		if w.sum.lost.Load()+w.sum.delayed.Load() == 0 {
			c.t.Error("no packet was lost or delayed")
		}
	}
}

// A cpuFault stops and continues a process, as a control group's CPU quota does.
type cpuFault struct{ run, stop time.Duration }

func (f cpuFault) begin(c *matrixCluster, targets []int) func() {
	lifted := make(chan struct{})
	var throttles sync.WaitGroup
	for _, i := range targets {
		throttles.Go(func() {
			stopped := f.throttle(c, i, lifted)
			c.t.Logf("member %d was stopped for %s", i, stopped)
			if stopped < faultDuration/2 {
				c.t.Errorf("member %d was not starved", i)
			}
		})
	}
	return func() {
		close(lifted)
		throttles.Wait()
	}
}

// throttle returns for how long the kernel confirmed the member to be stopped.
func (f cpuFault) throttle(c *matrixCluster, i int, lifted <-chan struct{}) (stopped time.Duration) {
	for m := c.members[i]; m.Pause() == nil; {
		time.Sleep(f.stop)
		stopped += f.stop
		m.Resume() // If the process has ended, so does the loop.
		select {
		case <-lifted:
			return stopped
		case <-time.After(f.run):
		}
	}
	return stopped
}
