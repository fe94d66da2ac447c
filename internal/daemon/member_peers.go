package daemon

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/autorejoin"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// apiPeers implements api.Peers, through which the API server reaches other members.
type apiPeers struct {
	*peer.Client
	transport *peer.Transport
}

// ActiveSince implements api.Peers.
func (o apiPeers) ActiveSince(id member.ID) time.Time { return o.transport.ActiveSince(id) }

// peerHandlers returns the handlers for peer requests other than Raft messages.
func (m *memberRole) peerHandlers() peer.Handlers {
	return peer.Handlers{
		Members:   func() []member.Member { return m.replica.View().Members.Members() },
		Versions:  func() peer.Versions { return peer.Versions(m.info.versions()) },
		Downgrade: m.downgradeEnabled,
		HashKV:    m.hashKV,

		Promote:      m.api.PromoteLocal,
		Renew:        m.api.RenewLocal,
		TimeToLive:   m.api.TimeToLiveLocal,
		Restarts:     m.restarts,
		MemberStatus: memberStatusHandler(m.replica, m.opened.Log, m.config),
		Side:         m.splitBrain.exchange,

		TokensInUse: m.exportTokensInUse,
	}
}

func (m *memberRole) downgradeEnabled(ctx context.Context) (bool, error) {
	if err := m.replica.Barrier(ctx); err != nil {
		return false, err
	}
	return m.replica.View().Members.Downgrade().Enabled, nil
}

// hashKV returns the hash of this member's keyspace at a revision. The hash is computed from the
// data on disk.
func (m *memberRole) hashKV(ctx context.Context, rev int64) (member.Hash, error) {
	flush := func(ctx context.Context) error { return flushUnlessHung(ctx, m.replica) }
	h, err := maintenance.OwnHash(ctx, m.replica.View, flush, rev)
	h.Unverified = m.maintenance.IsUnverifiedCopy()
	return h, err
}

// errDiskHung is the response to a hash request that would have to wait for a hung disk.
var errDiskHung = errors.New("the member's disk is not responding")

// flushUnlessHung flushes the database, but gives up once a disk counts as hung. Otherwise a
// starting member, which waits for the hashes of its peers, would be delayed when the cluster may
// need it for quorum.
func flushUnlessHung(ctx context.Context, r *replica.Replica) error {
	const poll = 100 * time.Millisecond
	ctx, cancel := context.WithCancelCause(ctx)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel(nil)
	watching.Go(func() {
		for clock.Sleep(ctx, poll) == nil {
			if c := r.Status().Condition; c.WAL.Hung > 0 || c.Database.Hung > 0 {
				cancel(errDiskHung)
			}
		}
	})
	err := r.Flush(ctx)
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// servePeers starts the transport and serves the peer ports.
func (m *memberRole) servePeers(rejoins *autorejoin.Helper) {
	m.transport.OnRemovalReport(m.splitBrain.reports.add)
	m.services.start("transport", func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var removed error
		var checking sync.WaitGroup
		checking.Go(func() {
			removed = m.splitBrain.reports.run(ctx)
			cancel() // A removed member must commit nothing while it shuts down.
		})
		err := m.transport.Run(ctx)
		cancel()
		checking.Wait()
		return cmp.Or(removed, err)
	})
	m.services.start("split-brain check", m.splitBrain.run)
	mux := http.NewServeMux()
	m.transport.Routes(mux)
	peer.HandlePins(mux, m.cluster.pilot.Pin)
	if rejoins != nil {
		mux.Handle("POST "+peer.RejoinPath, rejoins)
	}
	m.serveHTTP("peers", m.certificates.peerHandler(mux), listeners(m.ports.peer), m.transport.Prepare)
}
