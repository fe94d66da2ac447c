package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/parallel"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/provision/remote"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// clusterClient implements cluster with etcd's client.
type clusterClient struct {
	client *clientv3.Client
	peers  *peer.Client    // nil if this command cannot read the member's peer certificate
	added  []member.Member // see afterAddition
}

// dialOneCluster connects to the endpoints that have quorum, and returns an error if they belong to
// different clusters. That can happen after a restore or a split brain. A client that balanced its
// requests across such endpoints would apply some steps of the rejoin to one cluster and the rest
// to another.
func dialOneCluster(ctx context.Context, c apiclient.Credentials, endpoints []string, own *config.Config) (*clusterClient, error) {
	if len(endpoints) == 1 {
		return dialCluster(ctx, c, endpoints, own)
	}
	type reply struct {
		id  member.ClusterID
		all []member.Member
		err error
	}
	replies := parallel.Map(endpoints, func(e string) reply {
		if strings.HasPrefix(e, "http") && !survey.Accepts(ctx, e) {
			return reply{err: context.DeadlineExceeded} // The client would retry until its deadline.
		}
		d, err := dialCluster(ctx, c, []string{e}, own)
		if err != nil {
			return reply{err: err}
		}
		defer d.close()
		id, all, err := d.members(clientv3.WithRequireLeader(ctx))
		return reply{id, all, err}
	})
	var serving []string
	var first reply
	for i, r := range replies {
		if r.err != nil {
			continue
		}
		if serving == nil {
			first = r
		}
		if r.id != first.id || !shareMember(r.all, first.all) {
			return nil, fmt.Errorf("nothing was changed: %s and %s belong to different clusters; "+
				"name the one to join with --endpoints", serving[0], endpoints[i])
		}
		serving = append(serving, endpoints[i])
	}
	// If no endpoint has quorum, use them all, because an election may be under way. If the problem
	// persists, the first request fails and reports the cause.
	if serving == nil {
		serving = endpoints
	}
	return dialCluster(ctx, c, serving, own)
}

// shareMember reports whether two member lists have a member in common.
func shareMember(a, b []member.Member) bool {
	return slices.ContainsFunc(a, func(m member.Member) bool {
		return slices.ContainsFunc(b, func(n member.Member) bool { return m.ID == n.ID && m.Name == n.Name })
	})
}

// dialCluster connects to the other members. TLS files that c does not name are taken from the last
// argument, which is this member's configuration.
func dialCluster(ctx context.Context, c apiclient.Credentials, endpoints []string, own *config.Config) (*clusterClient, error) {
	if slices.ContainsFunc(endpoints, func(e string) bool { return strings.HasPrefix(e, "https://") }) {
		c = remote.Credentials(c, own, remote.OtherMembers)
	}
	client, err := c.Dial(ctx, endpoints)
	if err != nil {
		return nil, err
	}
	return &clusterClient{client: client}, nil
}

func (cc *clusterClient) close() { cc.client.Close() }

func (cc *clusterClient) members(ctx context.Context) (member.ClusterID, []member.Member, error) {
	return memberlist.Fetch(ctx, cc.client)
}

func (cc *clusterClient) afterAddition() []member.Member { return cc.added }

func (cc *clusterClient) listens(ctx context.Context, urls []string) bool {
	return survey.Accepts(ctx, urls...)
}

// clusterPast is what a cluster has shown of its past. A field is zero if the cluster does not tell.
type clusterPast struct {
	member.History
	hasRemovedNone bool // it has never removed a member
}

// mayBeRestored reports whether the cluster may have been restored from data that has reached a revision.
// etcd does not report its origin, so its position must decide. An entry raises the revision by at most one.
func (p clusterPast) mayBeRestored(revision int64) bool {
	entries := int64(p.Applied.Index)
	provesRestore := p.Restored() || p.Applied.Revision > entries
	isTooYoung := revision > 1 && (revision > entries || !p.Applied.HasData())
	return provesRestore || !p.Origin.Known() && !isTooYoung
}

func (cc *clusterClient) past(ctx context.Context, members []member.Member) (past clusterPast) {
	var all survey.Members
	if cc.peers != nil {
		all = survey.Probe(ctx, cc.peers, members)
	}
	reporting := all.Where(func(m survey.Member) bool { return m.PeerStatus != nil })
	hasRemoved := func(m survey.Member) bool { return len(m.PeerStatus.Removed) > 0 }
	past.hasRemovedNone = len(reporting) > 0 && !reporting.Any(hasRemoved)
	for _, m := range all {
		if m.Report.History.Origin.Known() && !past.Restored() {
			past.History = m.Report.History
		}
	}
	for _, endpoint := range cc.client.Endpoints() {
		if !past.Applied.Known() {
			past.Applied = cc.position(ctx, endpoint)
		}
	}
	return past
}

// position returns zero on error. A status is not atomic, so the index comes from a later one than the revision.
func (cc *clusterClient) position(ctx context.Context, endpoint string) member.Position {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	earlier, err := cc.client.Status(ctx, endpoint)
	if err != nil {
		return member.Position{}
	}
	later, err := cc.client.Status(ctx, endpoint)
	if err != nil {
		return member.Position{}
	}
	return member.Position{Index: later.RaftIndex, Revision: earlier.Header.GetRevision()}
}

// Change implements replace.Changer. It also changes peer URLs.
func (cc *clusterClient) Change(ctx context.Context, c member.Change) (err error) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	switch c.Type {
	case raftpb.ConfChangeRemoveNode:
		_, err = cc.client.MemberRemove(ctx, uint64(c.ID))
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return member.ErrNotFound
		}
		return err
	case raftpb.ConfChangeUpdateNode:
		_, err = cc.client.MemberUpdate(ctx, uint64(c.ID), c.Member.PeerURLs)
		return err
	default:
	}
	add := cc.client.MemberAdd
	if c.Member.Learner {
		add = cc.client.MemberAddAsLearner
	}
	response, err := add(ctx, c.Member.PeerURLs)
	if err == nil {
		cc.added = memberlist.Convert(response.Members)
	}
	return err
}

// Propose implements replace.Changer.
func (cc *clusterClient) Propose(ctx context.Context, r *state.Request) (err error) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	switch {
	case r.LeaseGrant != nil:
		_, err = clientv3.RetryLeaseClient(cc.client).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: r.LeaseGrant.ID, TTL: r.LeaseGrant.TTL})
	case r.LeaseRevoke != nil:
		_, err = cc.client.Revoke(ctx, clientv3.LeaseID(r.LeaseRevoke.ID))
	default:
		_, err = cc.client.AlarmDisarm(ctx, &clientv3.AlarmMember{MemberID: r.Alarm.MemberID, Alarm: r.Alarm.Alarm})
	}
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return lease.ErrNotFound
	}
	return rpctypes.Error(err)
}

func (cc *clusterClient) survey(ctx context.Context, isLocal func(member.Member) bool) (survey.Cluster, error) {
	id, all, err := cc.members(ctx)
	if err != nil {
		return survey.Cluster{}, fmt.Errorf("get the member list: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout+apiclient.DialTimeout)
	defer cancel()
	surveyor := remote.Surveyor{Cluster: id, API: cc.client, Peers: cc.peers}
	c, err := surveyor.Confirm(ctx, all)
	if err != nil {
		return c, fmt.Errorf("get the alarms: %w", err)
	}
	var probes sync.WaitGroup
	for i, m := range all {
		c.Members[i] = remote.Absent(m)
		if !isLocal(m) {
			probes.Go(func() { c.Members[i] = surveyor.Find(ctx, m) })
		}
	}
	probes.Wait()
	return c, nil
}
