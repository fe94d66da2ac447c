package daemon

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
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
		ObserveLease: m.api.ObserveLease,
		Restarts:     m.restarts,
		MemberStatus: memberStatusHandler(m.replica, m.opened.Log, m.opened.Store.InUse, m.config),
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
	m.services.start("quorum history", m.splitBrain.reports.keepPeriods)
	m.services.start("split-brain check", m.splitBrain.run)
	mux := http.NewServeMux()
	m.transport.Routes(mux)
	peer.HandlePins(mux, m.cluster.pilot.Pin)
	if hasManagedCertificates(m.config) {
		pki.HandlePeer(mux, apiclient.RelayEndpoint, relayMaintenance(m.api.Local(), func(id member.ID) bool {
			_, found := m.replica.View().Members.Member(id)
			return found
		}))
	}
	if rejoins != nil {
		mux.Handle("POST "+peer.RejoinPath, rejoins)
	}
	handler := m.transport.RestrictToCluster(m.certificates.peerHandler(mux))
	handler = peer.WithRecoveryAge(m.splitBrain.former.record.Load().Time, handler)
	m.serveHTTP("peers", handler, listeners(m.ports.peer), m.transport.Prepare)
}

// firstResponse tries each URL in turn and returns the first successful response. Each attempt gets
// an equal share of the remaining time.
func firstResponse[T any](ctx context.Context, urls []string, call func(context.Context, string) (T, error)) (none T, _ error) {
	var errs []error
	for i, url := range urls {
		share, cancel := ctx, func() {}
		if end, ok := ctx.Deadline(); ok {
			share, cancel = context.WithTimeout(ctx, time.Until(end)/time.Duration(len(urls)-i))
		}
		response, err := call(share, url)
		cancel()
		if err == nil {
			return response, nil
		}
		errs = append(errs, err)
	}
	return none, cmp.Or(errors.Join(errs...), errors.New("the member has no peer URL"))
}

// lookupTimeout limits the DNS queries of one search for the other members.
const lookupTimeout = 2 * time.Second

// newLocator returns the component that follows changed addresses.
func (m *memberRole) newLocator() (*peer.Locator, error) {
	return peer.NewLocator(m.transport, peer.LocatorOptions{
		Dir:    m.config.Paths().Own,
		Forced: m.opened.Forced(),
		Listed: func(ctx context.Context) []string {
			return listedPeers(ctx, m.config, m.opened.ID, m.replica.View().Members.Members())
		},
		Confirm: func(ctx context.Context) error {
			if m.replica.Status().Leader == 0 {
				return errors.New("there is no leader")
			}
			return m.replica.Barrier(ctx)
		},
		Publish:  func(ctx context.Context, urls []string) error { return m.api.MoveMember(ctx, m.opened.ID, urls) },
		Obstacle: m.certificates.obstacle,
		Notices:  m.info.notices,
	})
}

// listedPeers returns the members' current peer URLs according to the configuration and DNS. With
// the built-in CA, the configuration lists no members, so it also resolves the members' names,
// which are their host names by default.
func listedPeers(ctx context.Context, c *config.Config, self member.ID, members []member.Member) (urls []string) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if c.Given("initial-cluster") {
		urls = bootstrap.PeerURLsOf(c.Cluster.Initial.Seeds())
	}
	if c.SRV.Domain != "" {
		found, _ := c.SRV.PeerURLs(ctx, nil) // The next search tries again.
		urls = append(urls, found...)
	}
	if !hasManagedCertificates(c) {
		return urls
	}
	resolved := parallel.Map(members, func(m member.Member) []string {
		if m.ID == self || !m.Started() {
			return nil
		}
		return resolveName(ctx, m)
	})
	return append(urls, slices.Concat(resolved...)...)
}

// resolveName returns a member's peer URLs with the addresses that its name resolves to.
func resolveName(ctx context.Context, m member.Member) (urls []string) {
	addresses, _ := net.DefaultResolver.LookupHost(ctx, m.Name) // The name need not be a host name.
	for _, text := range m.PeerURLs {
		u, err := url.Parse(text)
		if err != nil {
			continue
		}
		for _, address := range addresses {
			urls = append(urls, u.Scheme+"://"+net.JoinHostPort(address, u.Port()))
		}
	}
	return urls
}

// rejectionDelay slows down the rejection of a snapshot, because the leader sends the next one soon
// afterward.
const rejectionDelay = 2 * time.Second

// receiver wraps the replica for the transport. It rejects a snapshot that does not fit on the disk
// before saving any of it. Otherwise the snapshot would fill the disk, and the next WAL write would
// stop the member.
type receiver struct {
	peer.Raft
	checkSpace func(bytes int64) error
	markCopy   func(index uint64) error // see maintenance.Manager.MarkCopy
}

// Receive implements peer.Raft.
func (r receiver) Receive(ctx context.Context, m *raftpb.Message, image io.Reader) error {
	buffered := bufio.NewReader(image)
	head, err := buffered.Peek(store.ImageHeadBytes)
	if err != nil {
		return fmt.Errorf("read the database header: %w", err)
	}
	size, _ := store.ImageSize(head) // The replica rejects an image that is not a database.
	if err := r.checkSpace(size); err != nil {
		_ = clock.Sleep(ctx, rejectionDelay)
		return fmt.Errorf("receive a database of %s: %w", prose.Bytes(size), err)
	}
	if err := r.markCopy(m.GetSnapshot().GetMetadata().GetIndex()); err != nil {
		return fmt.Errorf("record that this member's data is a copy: %w", err)
	}
	return r.Raft.Receive(ctx, m, &spaceCheckReader{Reader: buffered, checkSpace: r.checkSpace, left: size})
}

// spaceCheckReader reads a snapshot image and fails as soon as the remainder no longer fits on the
// disk, which other writers also use.
type spaceCheckReader struct {
	io.Reader
	checkSpace func(bytes int64) error
	left       int64 // bytes of the image not yet read
	unchecked  int   // bytes read since the last check
}

// spaceCheckBytes is how much of an image is read between checks. It must be much smaller than
// walReserve.
const spaceCheckBytes = 4 << 20

func (r *spaceCheckReader) Read(p []byte) (int, error) {
	if r.unchecked >= spaceCheckBytes {
		if err := r.checkSpace(max(r.left, 0)); err != nil {
			return 0, fmt.Errorf("receive the last %s of a database: %w", prose.Bytes(r.left), err)
		}
		r.unchecked = 0
	}
	n, err := r.Reader.Read(p)
	r.left -= int64(n)
	r.unchecked += n
	return n, err
}
