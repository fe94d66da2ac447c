package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/storage/datadir"
	"kvd/internal/systemd"
)

const (
	minPublishTimeout = 500 * time.Millisecond // timeout of the first attempt to publish this member; doubles with each attempt
	maxPublishTimeout = time.Minute            // upper limit of that timeout
	publishRetryPause = 100 * time.Millisecond // pause between attempts
)

// awaitReady implements role. It returns once the member has joined its cluster. Only then does the
// member know for certain whether authentication is enabled, so it checks its plaintext ports
// again before it serves all requests.
func (m *memberRole) awaitReady(ctx context.Context) error {
	if err := m.join(ctx); err != nil {
		return err
	}
	if err := m.plaintext.checkStart(m.info.authEnabled()); err != nil {
		return err
	}
	saveRecord(m.config, datadir.Member, m.logger) // The WAL is now newer than any copy from before this start.
	m.auth.tokens.CaughtUp()
	m.api.OpenGate()
	return nil
}

// join publishes this member's name and client URLs through the Raft log, which requires a leader.
// It returns when they are published and the cluster has a version.
func (m *memberRole) join(ctx context.Context) error {
	name := m.config.Member.Name
	urls := config.URLStrings(m.config.Advertise.Client)
	id := m.opened.ID.String()
	cluster := m.opened.Cluster.String()
	attributes := &state.Request{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
		Member_ID:        uint64(m.opened.ID),
		MemberAttributes: &membershippb.Attributes{Name: name, ClientUrls: urls},
	}}
	propose := func(ctx context.Context) error {
		// A new member must have an entry from a leader on its disk before it publishes itself.
		// Otherwise, after a crash, the others would know it as started while its log is empty, and
		// it would be mistaken for a restored member in a running cluster.
		if m.opened.Founding {
			if err := m.replica.Barrier(ctx); err != nil {
				return err
			}
		}
		attributes.Header = &pb.RequestHeader{}
		_, err := m.replica.Propose(ctx, attributes, nil)
		return err
	}
	if err := proposeUntilApplied(ctx, m.logger, propose); err != nil {
		return fmt.Errorf("publish this member: %w", err)
	}
	m.logger.Info("published local member to cluster through raft", "local-member-id", id,
		"local-member-attributes", fmt.Sprintf("{Name:%s ClientURLs:%v}", name, urls), "cluster-id", cluster)
	m.maintenance.Nudge()
	select {
	case <-m.maintenance.Agreed():
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// proposeUntilApplied repeats a proposal until it is applied. A member that has just joined is
// still connecting to the leader, so its first proposals may be dropped, and would then wait for
// the full request timeout. The first attempts therefore use short timeouts. A duplicate proposal
// that is applied late is harmless.
func proposeUntilApplied(ctx context.Context, log *slog.Logger, propose func(context.Context) error) error {
	for timeout := minPublishTimeout; ; timeout = min(2*timeout, maxPublishTimeout) {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		err := propose(attempt)
		cancel()
		switch {
		case err == nil, errors.Is(err, replica.ErrStopped), ctx.Err() != nil:
			return err
		case errors.Is(err, replica.ErrTooManyRequests): // The WAL is being replayed.
			timeout = minPublishTimeout
		default:
			log.Warn("waiting for the cluster to accept this member", systemd.Message(systemd.MessageWaiting), slog.Any("error", err))
		}
		if err := clock.Sleep(ctx, publishRetryPause); err != nil {
			return err
		}
	}
}
