package daemon

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"kvd/internal/bootstrap"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/systemd"
)

// newMaintenance creates the manager of the member's background maintenance.
func (m *memberRole) newMaintenance() (*maintenance.Manager, error) {
	p := maintenance.Dependencies{
		Member:         m.replica,
		Others:         m.others(),
		ID:             m.opened.ID,
		Cluster:        m.opened.Cluster,
		History:        m.history,
		Programs:       m.transport.Program,
		Corrupt:        m.reportCorrupt,
		Notices:        m.info.notices,
		Logger:         m.logger,
		Registry:       m.registry,
		Space:          func() maintenance.Space { return m.space.measure(m.replica.Pending()) },
		Filled:         m.space.reportFill,
		CheckDiskSpace: m.space.checkSpaceToDefragment,
		Defragment:     m.api.Defragment,
		Renew:          m.renewLease,
		CopyMarker:     m.config.Paths().CopyMarker,
	}
	note, err := bootstrap.ReadRejoin(m.config.Member.DataDir)
	if err == nil && note != nil && note.Member == m.opened.ID {
		p.Joined = func() { removeRejoinMarker(m.config.Member.DataDir, m.logger) }
		if note.Promote {
			// A promotion request to the leader would need an administrator's token when
			// authentication is enabled, so the member proposes the change directly.
			p.Promote = func(ctx context.Context) error {
				return m.replica.Change(ctx, member.Change{ID: m.opened.ID, Promote: true})
			}
		}
	}
	return maintenance.New(m.settings.maintenanceOptions(), p)
}

func (m *memberRole) renewLease(ctx context.Context, id lease.ID) error {
	_, err := m.api.Renew(ctx, id)
	return err
}

// removeRejoinMarker completes "kvd member rejoin" by removing its marker file.
func removeRejoinMarker(dataDir string, logger *slog.Logger) {
	if err := bootstrap.ForgetRejoin(dataDir); err != nil {
		logger.Warn("failed to remove the marker file of 'kvd member rejoin' from the data directory; remove it manually", "error", err)
	}
}

// The descriptions of CORRUPT alarms that the log and the service's status share.
const (
	ownDataDiffers = "this member's data differs from the other members'; replace the member with 'kvd member rejoin'"
	noQuorumAgrees = "the members' data differs, and no quorum agrees on one version; this member may have the only correct copy, " +
		`so compare the members before you replace any; see "Data corruption on one member" in the disaster recovery guide`
)

// reportCorrupt logs changes to the set of members that have a CORRUPT alarm. An alarm for member 0 takes precedence
// over this member's own, because a replacement could then copy corrupt data.
func (m *memberRole) reportCorrupt(alarmed []member.ID) {
	report := func(id, text string) {
		m.logger.Error(text, systemd.Message(id),
			slog.String("local-member-id", m.opened.ID.String()), slog.Any("alarmed-members", alarmed))
	}
	switch {
	case slices.Contains(alarmed, 0):
		report(systemd.MessageDisagree, "the cluster rejects requests because "+noQuorumAgrees)
	case slices.Contains(alarmed, m.opened.ID):
		report(systemd.MessageCorrupt, "the cluster rejects requests because "+ownDataDiffers+", which also clears its alarm")
	case len(alarmed) > 0:
		report(systemd.MessageOtherCorrupt, "another member's data is corrupt, so the cluster rejects requests")
	default:
		m.logger.Info("the last CORRUPT alarm was cleared", "local-member-id", m.opened.ID.String())
	}
}

// others returns the client that maintenance uses to query other members.
func (m *memberRole) others() maintenance.Others {
	return maintenancePeers{m.transport.Client(), m.opened.Cluster, m.replica.View}
}

// maintenancePeers implements maintenance.Others.
type maintenancePeers struct {
	client  *peer.Client
	cluster member.ClusterID
	view    func() *state.View
}

// Version implements maintenance.Others.
func (p maintenancePeers) Version(ctx context.Context, of member.Member) (string, error) {
	v, err := firstResponse(ctx, of.PeerURLs, p.client.Versions)
	return v.Server, err
}

// Report implements maintenance.Others.
func (p maintenancePeers) Report(ctx context.Context, of member.Member) (member.Report, error) {
	return firstResponse(ctx, of.PeerURLs, p.client.Report)
}

// Barrier implements maintenance.Others. It uses the only peer request that etcd serves with a
// linearizable read.
func (p maintenancePeers) Barrier(ctx context.Context, of member.Member) error {
	_, err := firstResponse(ctx, of.PeerURLs, p.client.DowngradeEnabled)
	return err
}

// errSeparateCluster means that a member's data cannot be compared with this cluster's.
var errSeparateCluster = errors.New("the server at the member's address belongs to a separately recovered cluster, or is far behind")

// HashKV implements maintenance.Others. A member on the other side of a split brain has other data without being
// corrupt. It is asked for its members last, so that a recovery between the requests is noticed.
func (p maintenancePeers) HashKV(ctx context.Context, of member.Member, rev int64) (member.Hash, error) {
	hash, hashErr := p.client.HashKV(ctx, of.PeerURLs, p.cluster, rev)
	if hashErr != nil && !errors.Is(hashErr, mvcc.ErrFuture) && !errors.Is(hashErr, mvcc.ErrCompacted) {
		return hash, hashErr
	}
	theirs, err := p.Report(ctx, of)
	if err != nil {
		return member.Hash{}, err
	}
	if _, isListed := theirs.Member(of.ID); !isListed || !member.ShareOther(p.view().Members.Members(), theirs.Members, of.ID) {
		return member.Hash{}, errSeparateCluster
	}
	return hash, hashErr
}
