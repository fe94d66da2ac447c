package api

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// The methods in this file serve requests that other members forward to the leader. They check only
// leadership; promotion also checks the client's token. They return the errors that peer.Handlers
// documents, among others. They may be called before Run.

// PromoteLocal promotes a learner to a voter. The forwarded token must belong to an administrator.
func (s *Server) PromoteLocal(ctx context.Context, id member.ID) ([]member.Member, error) {
	isLeader := s.leases.isLeader()
	if isLeader { // A new leader may not have applied the latest users and roles.
		if err := s.member.Barrier(ctx); err != nil {
			return nil, toPeerError(err)
		}
	}
	if users := s.member.View().Users; users.Enabled() {
		c := caller{}
		if token := peer.Token(ctx); token != "" {
			var err error
			if c, err = s.authn.verify(ctx, strings.TrimPrefix(token, bearer)); err != nil {
				return nil, err
			}
		}
		if err := users.Admin(c.asOf(users)); err != nil {
			return nil, err
		}
	}
	if !isLeader {
		return nil, toPeerError(replica.ErrNotLeader)
	}
	members, err := s.cluster.promote(ctx, id)
	if errors.Is(err, member.ErrRemoved) {
		err = member.ErrNotFound // The other member would retry after ErrRemoved.
	}
	return members, toPeerError(err)
}

// RenewLocal renews a lease for its full TTL.
func (s *Server) RenewLocal(ctx context.Context, id lease.ID) (ttl int64, err error) {
	ttl, err = s.member.Renew(ctx, id)
	return ttl, toPeerError(err)
}

// TimeToLiveLocal returns a lease's remaining TTL. The response has no header.
func (s *Server) TimeToLiveLocal(ctx context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
	reply, err := s.leases.localTimeToLive(ctx, id, keys)
	return reply, toPeerError(err)
}

// toPeerError wraps an error in the corresponding error of package peer.
func toPeerError(err error) error {
	switch {
	case errors.Is(err, replica.ErrNotLeader):
		return fmt.Errorf("%w: %w", peer.ErrNotLeader, err)
	case errors.Is(err, replica.ErrTimeoutApply):
		return fmt.Errorf("%w: %w", peer.ErrBehind, err)
	}
	return err
}
