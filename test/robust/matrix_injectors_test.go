package robust

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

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
				return delayed[i] > 0 && c.Members[i].Metric(c.t, f.metric) >= least.Seconds()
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
		targeted[[4]byte(net.ParseIP(c.Net.Hosts[i].Address).To4())] = true
	}
	f.only = func(packet []byte) bool {
		from, to := [4]byte(packet[12:16]), [4]byte(packet[16:20])
		return len(packet) > f.above && (f.out && targeted[from] || f.in && targeted[to])
	}
	w := c.wire
	w.set(f.impairment)
	return func() {
		testkit.Eventually(c.t, "a packet is lost or delayed", func() bool {
			return w.sum.lost.Load()+w.sum.delayed.Load() > 0
		})
		w.set(impairment{})
		c.t.Log(w)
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
	for m := c.Members[i]; m.Pause() == nil; {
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

// An action is an injector that needs no lifting.
type action func(c *matrixCluster, targets []int)

func (a action) begin(c *matrixCluster, targets []int) func() {
	a(c, targets)
	return func() {}
}

// An injectorFunc is an injector without parameters.
type injectorFunc func(c *matrixCluster, targets []int) (lift func())

func (f injectorFunc) begin(c *matrixCluster, targets []int) func() { return f(c, targets) }

// killMembers kills the targets. Lifting the fault starts those that are still down.
func killMembers(c *matrixCluster, targets []int) (lift func()) {
	c.Kill(targets...)
	return func() { startMembers(c, targets) }
}

// startMembers starts the targets that are down. Each member appends to its earlier log.
func startMembers(c *matrixCluster, targets []int) {
	for _, i := range targets {
		if m := c.Members[i]; !m.Up() {
			m.Relaunch()
		}
	}
}

// restartMembers stops the targets gracefully, and starts them again.
func restartMembers(c *matrixCluster, targets []int) {
	for _, i := range targets {
		c.Members[i].Stop()
	}
	c.Kill(targets...)
	startMembers(c, targets)
}

// fallBehind is killMembers, after which the targets miss so many writes that they need a snapshot
// of at least 3.5 MB. The cluster must run with shortLog.
func fallBehind(c *matrixCluster, targets []int) (lift func()) {
	c.Kill(targets...)
	c.putMany(c.AgreedLeader(), 3500)
	return func() {
		startMembers(c, targets)
		for _, i := range targets {
			testkit.Eventually(c.t, "the member receives a snapshot", func() bool {
				return strings.Contains(c.Members[i].Log(), "received and saved")
			})
		}
	}
}

// fillWriteBuffer writes, through its target, more than the 64 MiB that kvd applies while a database
// write is pending.
func fillWriteBuffer(c *matrixCluster, targets []int) {
	kv := pb.NewKVClient(c.Dial(targets[0]))
	for n := range 70 {
		request := &pb.PutRequest{Key: fmt.Appendf(nil, "large/%d", n), Value: make([]byte, 1<<20)}
		testkit.Retry(c.t, "a large value is written", func(ctx context.Context) error { return errOf(kv.Put(ctx, request)) })
	}
}

// writeLargeValues has four clients write incompressible values of 900 kB as fast as its target
// accepts them.
func writeLargeValues(c *matrixCluster, targets []int) (lift func()) {
	kv := pb.NewKVClient(c.Dial(targets[0]))
	ctx, cancel := context.WithCancel(c.t.Context())
	var writers sync.WaitGroup
	var written atomic.Int64
	for n := range 4 {
		writers.Go(func() {
			request := &pb.PutRequest{Key: fmt.Appendf(nil, "large/%d", n), Value: make([]byte, 900_000)}
			for waited(ctx, putInterval) {
				rand.Read(request.Value)
				if errOf(kv.Put(ctx, request)) == nil {
					written.Add(1)
				}
			}
		})
	}
	return func() {
		cancel()
		writers.Wait()
		c.t.Logf("%d large values were written", written.Load())
	}
}

// isolateMembers drops all packets between each target and the other members.
func isolateMembers(c *matrixCluster, targets []int) (lift func()) {
	var pairs [][2]int
	for _, i := range targets {
		for _, other := range c.Others(i) {
			pairs = append(pairs, [2]int{i, other}, [2]int{other, i})
		}
	}
	c.Net.Cut(pairs...)
	return c.Net.Heal
}

// blockNewConnections drops the attempts to connect to the targets' peer ports, and leaves the
// established connections alone. A DNS outage or an expired certificate has the same effect.
func blockNewConnections(c *matrixCluster, targets []int) (lift func()) {
	for _, i := range targets {
		c.Net.Nft(i, oracle.InputChain("syn")+"add rule inet syn in tcp dport 2380 tcp flags & (syn | ack) == syn drop\n")
	}
	return func() {
		ctx, cancel := context.WithTimeout(c.t.Context(), 200*time.Millisecond)
		defer cancel()
		from, to := c.Net.Hosts[c.Others(targets[0])[0]], c.Net.Hosts[targets[0]]
		if conn, err := from.Connect(ctx, to.Address+":2380"); err == nil {
			conn.Close()
			c.t.Error("the peer port accepted a new connection")
		}
		for _, i := range targets {
			c.Net.Nft(i, "delete table inet syn\n")
		}
	}
}

// A bandwidthFault limits one direction of the targets' links, with a short queue. Clients are not
// affected.
type bandwidthFault struct {
	link func(*oracle.Network, int) oracle.Device
	rate string // in the notation of tc
}

func (f bandwidthFault) begin(c *matrixCluster, targets []int) func() {
	for _, i := range targets {
		c.Net.Qdisc(f.link(c.Net, i), "replace", "root", "tbf", "rate", f.rate, "burst", "32kb", "latency", "20ms")
	}
	return func() {
		throttled := false
		for _, i := range targets {
			statistics := c.Net.Qdisc(f.link(c.Net, i), "show")
			throttled = throttled || !strings.Contains(statistics, "overlimits 0 ")
			c.Net.Qdisc(f.link(c.Net, i), "del", "root")
		}
		if !throttled {
			c.t.Error("no link reached its limit")
		}
	}
}
