// Package remote surveys a cluster that has quorum from a command on a member's host. It uses only
// requests that etcd also serves. It is apart from package survey, because a member does not use
// etcd's client or read another process's configuration.
package remote

import (
	"context"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/internal/cluster/survey"
	"kvd/internal/doctor"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
)

// Surveyor takes surveys from outside a member. Its methods are safe for concurrent use.
type Surveyor struct {
	Cluster member.ClusterID
	API     *clientv3.Client
	Peers   *peer.Client // nil if the command cannot read the member's peer certificate
}

// Confirm returns a survey of the given members with the cluster's alarms and its record of a vacancy. It
// fails without quorum. The members' presence is unknown.
func (s Surveyor) Confirm(ctx context.Context, members []member.Member) (survey.Cluster, error) {
	raised, err := s.API.AlarmList(ctx)
	if err != nil {
		return survey.Cluster{}, err
	}
	c := survey.Cluster{ID: s.Cluster, Members: survey.MembersOf(members), Confirmed: true}
	for _, alarm := range raised.Alarms {
		c.AddAlarm(member.ID(alarm.MemberID), alarm.Alarm)
	}
	// If this request fails although there is a record, an attempt to make one fails, too.
	if record, err := s.API.TimeToLive(ctx, clientv3.LeaseID(survey.VacancyLease)); err == nil {
		c.Record = survey.Record(record.GrantedTTL)
	}
	return c, nil
}

// Ask asks a member for its state through its peer port. The member is Unknown, and its Err is set, unless
// it responds as itself. etcd responds only from version 3.5, and only while it has quorum.
func (s Surveyor) Ask(ctx context.Context, listed member.Member) survey.Member {
	m := survey.Member{Member: listed, Err: survey.ErrDown}
	if s.Peers == nil {
		return m
	}
	for _, url := range m.PeerURLs {
		m.SetState(s.stateAt(ctx, url))
		if m.IsUp() {
			break
		}
	}
	return m
}

// stateAt returns the state of the member at a peer URL, provided that it belongs to the cluster.
func (s Surveyor) stateAt(ctx context.Context, url string) (rolling.Member, error) {
	state, err := s.Peers.RestartState(ctx, url, s.Cluster)
	if err != nil || state.Process != "" {
		return state, err
	}
	// etcd has not checked the cluster ID in that request.
	report, err := s.Peers.Report(ctx, url)
	if err == nil && report.Cluster != s.Cluster {
		err = fmt.Errorf("%s belongs to cluster %s", url, report.Cluster)
	}
	return state, err
}

// Find looks for a member at both of its ports, because this host may lack the certificate for one of them.
// The member is Up if it responds as itself, and Down otherwise. An open port alone proves nothing, since
// it may belong to a proxy. Find also sets Role, but neither RestartState nor Ready.
func (s Surveyor) Find(ctx context.Context, listed member.Member) survey.Member {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var status *pb.StatusResponse
	var asking sync.WaitGroup
	asking.Go(func() { status = s.statusOf(ctx, listed) })
	asked := s.Ask(ctx, listed)
	if asked.IsUp() {
		cancel()
	}
	asking.Wait()
	m := Absent(listed)
	switch {
	case asked.IsUp():
		m.Presence = survey.Up
		m.Role = asked.Role
	case status != nil && member.ID(status.Header.GetMemberId()) == m.ID:
		m.Presence = survey.Up
		m.Role.Spare = doctor.ReportIn(status).Spare
	}
	return m
}

// Absent returns the result of Find for a member that is down. It assumes that the member has autopilot
// enabled. The cluster checks the learner limit again, so an unknown role need not prevent an attempt.
func Absent(listed member.Member) survey.Member {
	role := &rolling.Role{Autopilot: true, Priority: survey.DefaultPriority}
	return survey.Member{Member: listed, Presence: survey.Down, Role: role}
}

// statusOf returns the first response from any of a member's client URLs, or nil.
func (s Surveyor) statusOf(ctx context.Context, m member.Member) *pb.StatusResponse {
	for _, url := range m.ClientURLs {
		if !survey.Accepts(ctx, url) { // The client would retry until its deadline.
			continue
		}
		conn, err := s.API.Dial(url)
		if err != nil {
			continue
		}
		status, err := doctor.RequestStatus(ctx, conn, grpc.WaitForReady(true))
		conn.Close()
		if err == nil {
			return status
		}
	}
	return nil
}
