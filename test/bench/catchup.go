package main

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// Names of metrics of catch-ups. In a workload's results, each follows the name of a size.
const (
	catchUpCPU        = "_cpu_us"
	catchUpWall       = "_wall_us"
	catchUpGrowth     = "_cpu_of_base"
	catchUpUnfinished = "_unfinished_count" // watches; absent unless the trial timed out
)

const (
	catchUpStreams = 10
	keysPerPrefix  = 10 // the keys that differ only in their last digit
	markerValue    = "marker"
	baseSize       = "base"
)

// catchUpSize multiplies -catch-up-watches and -catch-up-history.
type catchUpSize struct {
	name, title      string
	watches, history int
}

func catchUpSizes() []catchUpSize {
	return []catchUpSize{{baseSize, "base size", 1, 1}, {"watches", "10 × watches", 10, 1}, {"history", "10 × history", 1, 10}}
}

// catchUpShape is a workload whose watches start in the past, and skip a history of other keys to reach one marker event.
type catchUpShape struct {
	name, title string
	wildDigits  int // a watch covers the keys that differ from its marker's key only in so many final digits
}

func catchUpShapes() []catchUpShape {
	return []catchUpShape{{"catchupkey", "single keys", 0}, {"catchupprefix", "small prefixes", 1}, {"catchuplarge", "one large prefix", digits}}
}

func catchUpWorkloads() (all []isolatedWorkload) {
	for _, shape := range catchUpShapes() {
		all = append(all, isolatedWorkload{clusterWorkload: clusterWorkload{shape.name, shape.run}, members: 1})
	}
	return all
}

func catchUpLines() (all []line) {
	for _, shape := range catchUpShapes() {
		for _, size := range catchUpSizes() {
			all = append(all, []line{
				{"Catch-up on " + shape.title + ", " + size.title, "server CPU", shape.name, size.name + catchUpCPU, atMost(1)},
				{"", "CPU relative to the base size", shape.name, size.name + catchUpGrowth, ownAtMost(10)},
				{"", "until the last marker", shape.name, size.name + catchUpWall, goal{}},
				{"", "watches unfinished at the timeout", shape.name, size.name + catchUpUnfinished, ownAtMost(0)},
			}...)
		}
	}
	return all
}

func (m metrics) catchUpSummary() string {
	text := "server CPU"
	for _, size := range catchUpSizes() {
		text += fmt.Sprintf(", %s: %s", size.title, figure(catchUpCPU, m[size.name+catchUpCPU]))
		if m[size.name+catchUpUnfinished] > 0 {
			text += " until the timeout"
		}
	}
	return text
}

func (shape catchUpShape) run(ctx context.Context, cs *clusterStage) (metrics, error) {
	keys := space{prefix: "/quiet/", n: max(50_000, 10*cs.options.catchUpWatches*keysPerPrefix), bytes: 16}
	if err := fill(ctx, cs.process.addr, keys); err != nil {
		return nil, err
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{cs.process.addr}, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	defer client.Close()
	m := metrics{}
	for _, size := range catchUpSizes() {
		t := catchUpTrial{clusterStage: cs, shape: shape, size: size, client: client}
		if err := t.prepare(ctx, keys); err != nil {
			return nil, err
		}
		results, err := t.repeat(ctx)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", size.title, err)
		}
		maps.Copy(m, results)
		timedOut := m[baseSize+catchUpUnfinished] > 0 || m[size.name+catchUpUnfinished] > 0
		if size.name != baseSize && !timedOut {
			m[size.name+catchUpGrowth] = m[size.name+catchUpCPU] / m[baseSize+catchUpCPU]
		}
	}
	return m, nil
}

// catchUpTrial is one shape at one size. It writes nothing after prepare, so it can be repeated.
type catchUpTrial struct {
	*clusterStage
	shape    catchUpShape
	size     catchUpSize
	client   *clientv3.Client
	requests [catchUpStreams][]*pb.WatchRequest
}

func (t *catchUpTrial) watches() int { return t.size.watches * t.options.catchUpWatches }

// prepare writes the history and then the markers.
func (t *catchUpTrial) prepare(ctx context.Context, keys space) error {
	before, err := status(ctx, t.process)
	if err != nil {
		return err
	}
	for i := range t.watches() {
		key := keys.key(i * keysPerPrefix)
		create := &pb.WatchCreateRequest{Key: key[:len(key)-t.shape.wildDigits], StartRevision: before.Header.Revision + 1}
		if t.shape.wildDigits > 0 {
			create.RangeEnd = space{prefix: string(create.Key)}.end()
		}
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
		t.requests[i%catchUpStreams] = append(t.requests[i%catchUpStreams], request)
	}
	if err := writeHistory(ctx, t.client, t.size.history*t.options.catchUpHistory); err != nil {
		return err
	}
	markers := t.watches()
	if t.shape.wildDigits == digits {
		markers = 1 // All watches cover it.
	}
	return putInBatches(ctx, t.client, markers, func(i int) clientv3.Op {
		return clientv3.OpPut(string(keys.key(i*keysPerPrefix)), markerValue)
	})
}

// repeat returns the medians of the trials that begin within the stage's duration, or the figures of one that timed out.
// In a single trial, a garbage collection or a deferred commit can cost more than the catch-up.
func (t *catchUpTrial) repeat(ctx context.Context) (metrics, error) {
	if err := clock.Sleep(ctx, t.warm); err != nil {
		return nil, err
	}
	name := t.size.name
	profiled := t.profile.begin(t.process, t.shape.name+"-"+name, t.duration)
	defer profiled()
	var cpus, walls []float64
	for began := time.Now(); len(cpus) == 0 || time.Since(began) < t.duration; {
		cpu, wall, unfinished, err := t.once(ctx)
		if err == nil {
			err = t.awaitNoWatches(ctx)
		}
		if err != nil {
			return nil, err
		}
		if unfinished > 0 {
			return metrics{name + catchUpCPU: micros(cpu), name + catchUpWall: micros(wall), name + catchUpUnfinished: float64(unfinished)}, nil
		}
		cpus = append(cpus, micros(cpu))
		walls = append(walls, micros(wall))
	}
	return metrics{name + catchUpCPU: harness.Median(cpus), name + catchUpWall: harness.Median(walls)}, nil
}

// once creates the watches, and waits for their markers or the timeout.
func (t *catchUpTrial) once(ctx context.Context) (cpu, wall time.Duration, unfinished int, err error) {
	var senders sync.WaitGroup
	defer senders.Wait()
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := time.AfterFunc(t.options.eventTimeout, cancel) // The server would see a deadline, and could act on it first.
	defer timeout.Stop()
	before, err := restingCPU(t.process)
	if err != nil {
		return 0, 0, 0, err
	}
	began := time.Now()
	var finished atomic.Int64
	err = inParallel(ctx, catchUpStreams, catchUpStreams, func(_ context.Context, i int) error {
		stream, err := pb.NewWatchClient(t.client.ActiveConnection()).Watch(watching)
		if err != nil {
			return err
		}
		senders.Go(func() {
			for _, request := range t.requests[i] {
				_ = stream.Send(request) // Recv returns the stream's error.
			}
		})
		n, err := receiveMarkers(stream, len(t.requests[i]))
		finished.Add(int64(n))
		return err
	})
	wall = time.Since(began)
	timedOut := !timeout.Stop()
	if err != nil && !timedOut {
		return 0, 0, 0, err
	}
	after, err := restingCPU(t.process)
	return after - before, wall, t.watches() - int(finished.Load()), err
}

// restingCPU lets the process's threads go to sleep before it reads their CPU time. The kernel updates the time of a
// running thread only at each tick, which is too coarse for a trial of a few milliseconds.
func restingCPU(p *process) (time.Duration, error) {
	time.Sleep(5 * time.Millisecond)
	return harness.CPUClock(p.Pid())
}

// receiveMarkers returns how many of the stream's watches have received their marker. Any other event is an error.
func receiveMarkers(stream pb.Watch_WatchClient, watches int) (int, error) {
	finished := map[int64]bool{}
	for len(finished) < watches {
		response, err := stream.Recv()
		if err != nil {
			return len(finished), err
		}
		if response.Canceled {
			return len(finished), fmt.Errorf("the server canceled a watch: %s", response.CancelReason)
		}
		for _, event := range response.Events {
			if finished[response.WatchId] || string(event.Kv.Value) != markerValue {
				return len(finished), fmt.Errorf("watch %d received an unexpected event for %s", response.WatchId, event.Kv.Key)
			}
			finished[response.WatchId] = true
		}
	}
	return watches, nil
}

// awaitNoWatches keeps the removal of one trial's watches out of the next trial.
func (t *catchUpTrial) awaitNoWatches(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return pollUntil(ctx, func() (bool, error) {
		n, err := watchesAt(ctx, t.process.ClientURL+"/metrics")
		return n <= 0, err
	})
}
