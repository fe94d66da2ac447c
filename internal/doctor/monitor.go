package doctor

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
)

const (
	monitorInterval = 2 * time.Second
	monitorTimeout  = 5 * time.Second  // of each request that probes the member
	noticeInterval  = 30 * time.Second // between notices of the same kind
	// A member that has been silent for silenceNotice is reported, and after silenceLimit its request
	// is canceled.
	silenceNotice = 10 * time.Second
	silenceLimit  = 20 * time.Second
)

// Monitor probes a member during a request that may take any amount of time, such as a
// defragmentation, and explains the wait.
//
// A member that responds is waited for indefinitely, even if its disk hangs, because it completes
// the request when the disk recovers. A member that stops responding fails the request, which the
// client library would otherwise retry forever.
type Monitor struct {
	// Notify receives the time since the request began, and a clause that says why it is not done.
	Notify func(elapsed time.Duration, why string)
	// OnlyProblems omits the periodic notices about a member that works normally.
	OnlyProblems bool

	received atomic.Int64
}

// Write counts downloaded bytes. They prove that the member responds, even if the download leaves
// no bandwidth for probes.
func (m *Monitor) Write(p []byte) (int, error) {
	m.received.Add(int64(len(p)))
	return len(p), nil
}

// Run calls request, and probes the member through client until request returns. If ctx has a
// deadline, Run reports a member that does not respond, but waits until the deadline.
func (m *Monitor) Run(ctx context.Context, client *clientv3.Client, request func(context.Context) error) error {
	return m.run(ctx, func(ctx context.Context) (*pb.StatusResponse, bool) { return probeMember(ctx, client) }, request)
}

// prober returns whether a member responds, and its status if that is available.
type prober func(context.Context) (s *pb.StatusResponse, responds bool)

func (m *Monitor) run(ctx context.Context, probe prober, request func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	var silence error
	watcher.Go(func() {
		silence = m.watch(ctx, probe)
		cancel()
	})
	err := request(ctx)
	cancel()
	watcher.Wait()
	if err != nil && silence != nil {
		return silence
	}
	return err
}

// watch returns nil when ctx is done, or an error if the member has been silent for too long.
func (m *Monitor) watch(ctx context.Context, probe prober) error {
	_, hasDeadline := ctx.Deadline()
	began := time.Now()
	responded, notified := began, began
	var misses int
	var received int64
	var notifiedKind string
	for range clock.Every(ctx, monitorInterval) {
		s, responds := probe(ctx)
		if ctx.Err() != nil {
			break
		}
		misses++
		if n := m.received.Load(); responds || n > received {
			responded = time.Now()
			misses = 0
			received = n
		}
		silence := time.Since(responded)
		// One miss is not enough, because this process may have been suspended during the probe.
		if misses > 1 && silence >= silenceLimit && !hasDeadline {
			return fmt.Errorf("the member has not responded for %s", silence.Round(time.Second))
		}
		kind, why := describeWait(s, silence, received)
		if kind == "" && m.OnlyProblems {
			continue
		}
		if time.Since(notified) >= noticeInterval || kind != "" && kind != notifiedKind {
			m.Notify(time.Since(began).Round(time.Second), why)
			notified = time.Now()
			notifiedKind = kind
		}
	}
	return nil
}

// describeWait returns the kind of fault that delays a request, or "" if there is none, and the
// text for a notice.
func describeWait(s *pb.StatusResponse, silence time.Duration, received int64) (kind, why string) {
	switch blocker, blocked := (&Member{Status: s}).writeBlocker(); {
	case silence >= silenceNotice:
		return "silent", "the member does not respond"
	case blocked:
		return string(blocker.Code), "the member reports that " + blocker.Text
	case received > 0:
		return "", humanize.Bytes(uint64(received)) + " received"
	}
	return "", "the request is in progress"
}

// probeMember requests a member's status. If that gets no response, it tries the health service,
// because etcd can block Status while it defragments.
func probeMember(ctx context.Context, client *clientv3.Client) (s *pb.StatusResponse, responds bool) {
	limited, cancel := context.WithTimeout(ctx, monitorTimeout)
	defer cancel()
	s, err := RequestStatus(limited, client.ActiveConnection(), grpc.WaitForReady(true))
	if isResponse(err) {
		return s, true
	}
	limited, cancel = context.WithTimeout(ctx, monitorTimeout)
	defer cancel()
	_, err = healthpb.NewHealthClient(client.ActiveConnection()).Check(limited, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true))
	return nil, isResponse(err)
}

// isResponse reports whether the result of a request came from the member. A rejection is also a
// response.
func isResponse(err error) bool {
	code := status.Code(err)
	return code != codes.DeadlineExceeded && code != codes.Unavailable && !errors.Is(err, context.DeadlineExceeded)
}
