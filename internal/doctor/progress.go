package doctor

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/prototext"

	"kvd/internal/base/clock"
	"kvd/internal/health"
)

// A member that responds may still be unable to write, and in an idle cluster the member cannot
// detect that. The survey therefore sends a request through the Raft log and checks that every
// member applies it.

const (
	// hedgeDelay is how long a request through the log waits before it is also sent to the leader.
	hedgeDelay = 500 * time.Millisecond
	// noQuorumTimeout bounds a request through the log that is expected to fail.
	noQuorumTimeout = time.Second
	// stallTimeout is how long a lagging member may apply no entry before it counts as stalled.
	// With the default election timeout, a kvd member reports a hung WAL within this time.
	stallTimeout = 3 * time.Second
	progressPoll = 50 * time.Millisecond
)

// queryLog requests the alarm list, which goes through the Raft log, and the authentication status.
// source is connected to the client's own endpoints, and clients has a connection to each member
// that is up.
func (c *Cluster) queryLog(ctx context.Context, timeout time.Duration, source *clientv3.Client, clients map[uint64]*clientv3.Client) {
	if c.quorumMargin() < 0 {
		timeout = min(timeout, noQuorumTimeout)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var leader *clientv3.Client
	if m := c.Leader(); m != nil {
		leader = clients[m.GetID()]
	}
	var queries sync.WaitGroup
	queries.Go(func() {
		resp, err := hedged(ctx, source, leader, (*clientv3.Client).AlarmList)
		c.Alarms = (*pb.AlarmResponse)(resp).GetAlarms()
		c.AlarmsErr = err
	})
	queries.Go(func() {
		resp, err := hedged(ctx, source, leader, (*clientv3.Client).AuthStatus)
		c.Auth = (*pb.AuthStatusResponse)(resp)
		c.AuthErr = err
	})
	queries.Wait()
}

// queryPassively is like queryLog, but takes the alarms from the status of the leader, or of any
// member if there is no leader.
func (c *Cluster) queryPassively(ctx context.Context, timeout time.Duration, source *clientv3.Client) {
	c.passive = true
	if up := c.up(); len(up) > 0 {
		c.Alarms = cmp.Or(c.Leader(), up[0]).alarms()
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := source.AuthStatus(ctx)
	c.Auth = (*pb.AuthStatusResponse)(resp)
	c.AuthErr = err
}

// alarms returns the alarms in the member's status.
func (m *Member) alarms() (all []*pb.AlarmMember) {
	for _, text := range ReportIn(m.Status).Errors {
		if alarm := parseAlarm(text); alarm != nil {
			all = append(all, alarm)
		}
	}
	return all
}

// parseAlarm returns the alarm that an error of a status holds in protobuf's text format, or nil.
func parseAlarm(text string) *pb.AlarmMember {
	alarm := &pb.AlarmMember{}
	if prototext.Unmarshal([]byte(text), alarm) != nil || alarm.Alarm == pb.AlarmType_NONE {
		return nil
	}
	return alarm
}

// hedged sends a request to first, and after hedgeDelay also to second, unless second is nil. It
// returns the result from first, or an earlier success from second. Errors from second are ignored,
// because the client may have fewer permissions there.
func hedged[C, T any](ctx context.Context, first, second *C, request func(*C, context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithCancel(ctx)
	var hedge sync.WaitGroup
	var hedgeResponse T
	var hedgeSucceeded bool
	hedge.Go(func() {
		if second == nil || clock.Sleep(ctx, hedgeDelay) != nil {
			return
		}
		if response, err := request(second, ctx); err == nil {
			hedgeResponse = response
			hedgeSucceeded = true
			cancel()
		}
	})
	response, err := request(first, ctx)
	cancel()
	hedge.Wait()
	if hedgeSucceeded {
		return hedgeResponse, nil
	}
	return response, err
}

// progress is the latest status of a member, and whether it is stalled.
type progress struct {
	status *pb.StatusResponse
	stall  health.Problem
}

// watchProgress requests the status of every member that is up. It then polls each lagging member
// until the member applies an entry, reports a symptom that explains the lag, or stallTimeout
// passes. status returns nil if a member does not respond, which does not count as a stall.
func (c *Cluster) watchProgress(ctx context.Context, status func(*Member) *pb.StatusResponse) map[uint64]progress {
	first := queryMembers(c, status)
	began := time.Now()
	var target uint64
	if statuses := slices.Collect(maps.Values(first)); slices.ContainsFunc(statuses, reportsLeading) { // only a leader sends entries
		for _, s := range statuses {
			target = max(target, s.GetRaftAppliedIndex())
		}
	}
	return queryMembers(c, func(m *Member) progress {
		latest := first[m.GetID()]
		applied := latest.GetRaftAppliedIndex()
		for latest != nil && applied < target && latest.GetRaftAppliedIndex() == applied && !explainsLag(latest) {
			if time.Since(began) >= stallTimeout {
				return progress{latest, stallOf(latest, target)}
			}
			if clock.Sleep(ctx, progressPoll) != nil {
				break
			}
			latest = status(m)
		}
		return progress{status: latest}
	})
}

// explainsLag reports whether a member reports a stall or a slow WAL.
func explainsLag(s *pb.StatusResponse) bool {
	m := Member{Status: s}
	return !m.CanWrite() || m.Problems().Has(health.WALOutlier, health.WALSlow)
}

// stallOf returns the problem of a member whose applied index is not advancing toward target.
func stallOf(s *pb.StatusResponse, target uint64) health.Problem {
	if s.GetRaftIndex() > s.GetRaftAppliedIndex() {
		return health.New(health.NotApplying, "duration", stallTimeout)
	}
	stall := health.New(health.NotReceiving, "duration", stallTimeout)
	stall.Text += fmt.Sprintf("; it stays at index %d while others have applied %d", s.GetRaftAppliedIndex(), target)
	return stall
}
