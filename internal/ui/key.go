package ui

import (
	"context"
	"net/http"
	"strconv"
	"time"

	"kvd/internal/api"
	"kvd/internal/browse"
	"kvd/internal/lease"
)

const (
	pageVersions = 20
	leaderWait   = 2 * time.Second // timeout for requests that only the leader can serve
)

// keyRequest requests a key at a revision.
type keyRequest struct {
	Key      browse.Key
	Revision int64         `json:",string"` // 0 for the latest
	Format   browse.Format // of the value; empty selects the best format
}

type keyResponse struct {
	browse.Version
	browse.Rendering
}

var errNoKey = &userError{
	status: http.StatusNotFound, Command: "kvctl get KEY --backup TARGET --at TIME",
	Problem: "The key does not exist. If it was deleted, you can read it from a backup.",
}

func showKey(ctx context.Context, v api.UIUser, q keyRequest) (keyResponse, error) {
	kv, err := browse.Get(ctx, source{v}, string(q.Key), q.Revision)
	if err != nil {
		return keyResponse{}, err
	}
	return keyResponse{browse.VersionOf(kv), browse.Render(kv.Value, q.Format)}, nil
}

func showHistory(ctx context.Context, v api.UIUser, q keyRequest) (browse.VersionPage, error) {
	return browse.Versions(ctx, source{v}, string(q.Key), q.Revision, pageVersions)
}

type leaseRequest struct{ Lease string }

// leaseResponse holds a lease's TTLs in seconds.
type leaseResponse struct {
	Granted int64  `json:"granted"`        // 0 if the lease no longer exists
	Left    *int64 `json:"left,omitempty"` // nil if no leader responded
}

// showLease returns a lease's TTLs. As in the API, any user may query any lease.
func (p *Server) showLease(ctx context.Context, v api.UIUser, q leaseRequest) (leaseResponse, error) {
	id, err := strconv.ParseInt(q.Lease, 16, 64)
	if err != nil {
		return leaseResponse{}, errMalformed
	}
	held, ok := p.d.View().Leases.Lease(lease.ID(id))
	if !ok {
		return leaseResponse{}, nil
	}
	a := leaseResponse{Granted: held.TTL}
	ctx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	if left, err := v.TimeToLive(ctx, id); err == nil {
		a.Left = new(max(left, 0))
	}
	return a, nil
}
