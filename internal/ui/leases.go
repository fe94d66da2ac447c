package ui

import (
	"context"
	"fmt"
	"strconv"

	"kvd/internal/api"
	"kvd/internal/client/browse"
)

// Limits on one response.
const (
	pageLeases     = 50
	leaseKeysShown = 5
)

type leasesRequest struct{ From string } // Next from the previous page

type leasesResponse struct {
	Leases  []leaseEntry `json:"leases"`
	Next    string       `json:"next,omitempty"`
	Limited bool         `json:"limited,omitempty"` // the user is not shown all leases
}

type leaseEntry struct {
	leaseResponse
	ID    string       `json:"id"`
	Keys  []browse.Key `json:"keys"` // the first leaseKeysShown
	Count int          `json:"count"`
}

// listLeases returns one page of the leases that the user may see, ordered by ID.
func listLeases(ctx context.Context, v api.UIUser, q leasesRequest) (leasesResponse, error) {
	resp := leasesResponse{Leases: []leaseEntry{}, Limited: !v.Admin()}
	from, err := strconv.ParseInt(q.From, 16, 64)
	if err != nil && q.From != "" {
		return resp, errMalformed
	}
	view, leases, err := v.Leases(ctx)
	if err != nil {
		return resp, err
	}
	ctx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	for l := range leases {
		if q.From != "" && int64(l.ID) < from {
			continue
		}
		e := leaseEntry{
			leaseResponse: leaseResponse{Granted: l.TTL},
			ID:            fmt.Sprintf("%016x", int64(l.ID)),
			Keys:          []browse.Key{},
		}
		if len(resp.Leases) == pageLeases {
			resp.Next = e.ID
			break
		}
		for key := range view.LeaseKeys(l.ID) {
			e.Count++
			if e.Count <= leaseKeysShown {
				e.Keys = append(e.Keys, browse.Key(key))
			}
		}
		if left, err := v.TimeToLive(ctx, int64(l.ID)); err == nil {
			e.Left = new(max(left, 0))
		}
		resp.Leases = append(resp.Leases, e)
	}
	return resp, nil
}
