package neighbours

import (
	"context"
	"flag"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

var full = flag.Bool("full", false, "run longer, and compare the latency with etcd's; for an idle machine")

const (
	callTimeout  = 10 * time.Second
	callEvery    = 10 * time.Millisecond
	longestRun   = time.Minute
	quietLatency = 25 * time.Millisecond // of a put without neighbors; see waitForQuiet

	// Where etcd serves every request, kvd's p99 may be twice etcd's plus latencyMargin.
	latencyMargin = 100 * time.Millisecond
	// maxLatency applies whatever etcd does. Under most loads it is killed, and gives nothing to compare with.
	maxLatency = 250 * time.Millisecond
	// burstRuns is the number of new members on which a burst is measured. The p99 of one run is nearly its longest
	// pause, and a longer run would only add calls after the burst has ended.
	burstRuns = 5
)

// TestOrdinaryClientIsServedBesideNoisyNeighbors measures a new member with each neighbor, and one with all
// of them. With -full, it logs the figures for the table in test/bench/README.md.
func TestOrdinaryClientIsServedBesideNoisyNeighbors(t *testing.T) {
	memoryLimit(t, memoryMax) // skips
	kvdData := prepare(t, oracle.Kvd(t))
	var etcdData string
	length := time.Second
	if *full {
		etcdData = prepare(t, oracle.Etcd(t))
		length = 8 * time.Second
	}
	run := func(name, does string, length time.Duration, neighbours ...int) {
		t.Run(name, func(t *testing.T) {
			limit := maxLatency
			if *full && name != fillsIndex { // etcd's index has no quota, so filling it would kill etcd.
				t.Run("etcd", func(t *testing.T) { // Its processes exit before kvd starts.
					etcd := measure(t, startConfined(t, oracle.Etcd(t), etcdData), neighbours, length)
					t.Logf("%s: %v", does, etcd)
					if !etcd.killed && len(etcd.failures) == 0 {
						limit = min(2*etcd.latency()+latencyMargin, maxLatency)
					}
				})
			}
			runs := 1
			if *full && name == fillsSockets {
				runs = burstRuns
			}
			var pooled result
			for range runs {
				t.Run("kvd", func(t *testing.T) {
					m := startConfined(t, oracle.Kvd(t), kvdData)
					if name == fillsIndex {
						fillIndex(t, m)
					}
					r := measure(t, m, neighbours, length)
					t.Logf("%s: %v", does, r)
					pooled.puts = append(pooled.puts, r.puts...)
					pooled.gets = append(pooled.gets, r.gets...)
					r.expectServed(t)
				})
			}
			if !*full || len(pooled.puts) == 0 {
				return
			}
			t.Logf("p99 of the slower operation over all runs: %v", pooled.latency())
			if pooled.latency() > limit {
				t.Errorf("p99 is %v, want at most %v", pooled.latency(), limit)
			}
		})
	}
	var everybody []int
	for i, n := range all() {
		if everybody = append(everybody, i); n.name != fillsIndex {
			run(n.name, n.does, length, i)
			continue
		}
		together, withFullIndex := length+7*time.Second, length+3*time.Second
		if *full { // In a short run, a single pause would determine the p99.
			together = 45 * time.Second
			withFullIndex = together
		}
		run("all", "all together", together, everybody[:i]...)
		run(n.name, n.does, withFullIndex, everybody...)
	}
}

// A result is what the ordinary client has seen, and what became of the member.
type result struct {
	puts, gets []time.Duration // of all calls, failed ones too
	failures   []error
	slowSyncs  int // of the log, above 64 ms: the disk's part in a bad result
	peakMiB    int
	socketsMiB int // at their peak
	logBytes   int64
	killed     bool
	neighbours []string // how many calls each was served
}

func (r result) String() string {
	return fmt.Sprintf("p99 of a put %v, of a get %v; %d of %d failed; %d slow syncs; %d MiB, %d in sockets; killed: %t; served: %s",
		p99(r.puts), p99(r.gets), len(r.failures), len(r.puts)+len(r.gets), r.slowSyncs, r.peakMiB, r.socketsMiB, r.killed, strings.Join(r.neighbours, ", "))
}

func (r result) expectServed(t *testing.T) {
	t.Helper()
	if r.killed {
		t.Fatal("the member has ended")
	}
	if len(r.failures) > 0 {
		t.Errorf("%d calls failed, the first with: %v", len(r.failures), r.failures[0])
	}
	if r.socketsMiB > memoryMax/4>>20 {
		t.Errorf("the member's sockets have held %d MiB, more than lies outside its heap", r.socketsMiB)
	}
	if r.logBytes > 1<<20 {
		t.Errorf("the member has logged %d bytes", r.logBytes)
	}
}

// latency returns the p99 of the slower operation.
func (r result) latency() time.Duration { return max(p99(r.puts), p99(r.gets)) }

func p99(latencies []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(latencies))[len(latencies)*99/100].Round(100 * time.Microsecond)
}

// measure runs the ordinary client beside the neighbors, for at least length after all have started.
func measure(t *testing.T, m *oracle.Member, neighbours []int, length time.Duration) (r result) {
	auth := pb.NewAuthClient(m.Dial())
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", testkit.Value(login(t.Context(), auth, ordinary))(t))
	var tokens []string
	for _, i := range neighbours {
		tokens = append(tokens, testkit.Value(login(t.Context(), auth, all()[i].name))(t))
	}
	app := &ordinaryClient{client: client{address: m.Address(), source: net.IPv4(127, 0, 0, 1)}}
	app.conn = app.dial(nil)
	defer app.conn.Close()
	app.mayBeFull = slices.ContainsFunc(neighbours, func(i int) bool { return all()[i].name == fillsIndex })
	testkit.Must(t, app.put(ctx, app.conn, nil))

	if *full {
		app.waitForQuiet(ctx, t)
	}

	var running []*process
	for k, i := range neighbours {
		running = append(running, startNeighbour(t, i, m.Address(), tokens[k]))
	}
	for _, p := range running {
		p.begin()
	}
	waiting := func(p *process) bool {
		return p.begun.Load() == 0 || p.name == "deletions" && len(running) == 1 && p.served.Load() == 0
	}
	unfinished := func(p *process) bool { return *full && len(running) == 1 && p.begun.Load() < p.calls }

	// Calls begin by the clock, so that a member that stands still is asked as often as one that answers.
	var calls sync.WaitGroup
	tick := time.NewTicker(callEvery)
	defer tick.Stop()
	for n, begin, end := 0, time.Now(), time.Now().Add(length); !r.killed && time.Since(begin) < longestRun; n++ {
		if slices.ContainsFunc(running, waiting) {
			end = time.Now().Add(length)
		} else if time.Now().After(end) && !slices.ContainsFunc(running, unfinished) {
			break
		}
		calls.Go(func() { app.putAndGet(ctx, n) })
		r.peakMiB = max(r.peakMiB, anonymousMiB(m.Pid()))
		if n%50 == 49 {
			r.socketsMiB = max(r.socketsMiB, socketsMiB(m))
		}
		select {
		case <-tick.C:
		case <-m.Exited():
			r.killed = true
		}
	}
	calls.Wait()

	for _, p := range running {
		if waiting(p) && !r.killed {
			t.Errorf("the neighbor %s has not reached its full load", p.name)
		}
		r.neighbours = append(r.neighbours, fmt.Sprintf("%s %d of %d", p.name, p.served.Load(), p.begun.Load()))
	}
	r.puts, r.gets, r.failures = app.puts, app.gets, app.failures
	r.killed = r.killed || anonymousMiB(m.Pid()) == 0
	r.slowSyncs = slowSyncs(t, m)
	r.logBytes = testkit.Value(os.Stat(m.LogFile()))(t).Size()
	return r
}

// An ordinaryClient writes and reads one small key.
type ordinaryClient struct {
	client
	conn *grpc.ClientConn

	mayBeFull bool // a put that is refused for want of space is no failure

	mu         sync.Mutex
	puts, gets []time.Duration
	failures   []error
}

func (c *ordinaryClient) put(ctx context.Context, conn *grpc.ClientConn, value []byte) error {
	err := errorOf(kv(conn).Put(ctx, &pb.PutRequest{Key: []byte("ordinary/key"), Value: value}))
	if c.mayBeFull && isNoSpaceError(err) {
		return nil
	}
	return err
}

// waitForQuiet returns when no put has been slow for several seconds. A virtual machine can stall while it
// releases the memory of the previous member, which no neighbor has caused.
func (c *ordinaryClient) waitForQuiet(ctx context.Context, t *testing.T) {
	quietSince := time.Now()
	testkit.Eventually(t, "the machine is quiet", func() bool {
		for range 20 {
			begin := time.Now()
			testkit.Must(t, c.put(ctx, c.conn, nil))
			if time.Since(begin) > quietLatency {
				quietSince = time.Now()
			}
		}
		return time.Since(quietSince) > 5*time.Second
	})
}

// putAndGet makes the nth pair of calls; each twentieth on a new connection.
func (c *ordinaryClient) putAndGet(ctx context.Context, n int) {
	conn, key := c.conn, []byte("ordinary/key")
	if n%20 == 19 {
		conn = c.dial(nil)
		defer conn.Close()
	}
	timed := func(latencies *[]time.Duration, call func(context.Context) error) {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		begin := time.Now()
		err := call(ctx)
		took := time.Since(begin)
		c.mu.Lock()
		defer c.mu.Unlock()
		*latencies = append(*latencies, took)
		if err != nil {
			c.failures = append(c.failures, err)
		}
	}
	timed(&c.puts, func(ctx context.Context) error { return c.put(ctx, conn, make([]byte, 256)) })
	timed(&c.gets, func(ctx context.Context) error { return errorOf(kv(conn).Range(ctx, &pb.RangeRequest{Key: key})) })
}
