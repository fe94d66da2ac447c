package ui

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

// Limits on one response.
const (
	pageLeases     = 50
	leaseKeysShown = 5
	pageContenders = 200
	lockFolderKeys = 1000 // how many keys under a lock's name are searched for a key that blocks the lock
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

type locksRequest struct{ Prefix browse.Key }

func (s *Server) listLocks(ctx context.Context, v api.UIUser, q locksRequest) (browse.LockList, error) {
	keys := contenderKeys(s.d.View(), string(q.Prefix))
	return browse.Locks(ctx, contenders{source{v}, keys}, string(q.Prefix), pageContenders)
}

// contenders is a source that scans only the keys that can belong to a lock. The browser reloads
// the list of locks every few seconds, so the scan must not read every value of the keyspace.
type contenders struct {
	source
	keys []string // sorted
}

// contenderKeys returns, in sorted order, the keys whose names end with the ID of their lease. It
// also includes the oldest key in each of their folders, because that key may block the lock.
func contenderKeys(view *state.View, prefix string) (keys []string) {
	for _, l := range view.Leases.All() {
		keys = appendContenders(keys, view, l.ID)
	}
	slices.Sort(keys)
	folders := map[string]bool{}
	for _, key := range keys {
		if strings.HasPrefix(key, prefix) && len(folders) < pageContenders {
			folders[key[:strings.LastIndexByte(key, '/')+1]] = true
		}
	}
	for folder := range folders {
		keys = appendOldest(keys, view.Keys, folder)
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// appendOldest appends the oldest among the first lockFolderKeys keys of a folder.
func appendOldest(keys []string, view *mvcc.View, folder string) []string {
	page, err := view.Range(mvcc.Query{
		Span:        spanOf(browse.Prefix(folder)),
		KeysOnly:    true,
		Limit:       lockFolderKeys,
		StopAtLimit: true,
	})
	if err != nil {
		return keys // The scan of the contenders reports the failure.
	}
	var oldest *mvccpb.KeyValue
	for _, encoded := range page.KVs {
		kv := &mvccpb.KeyValue{}
		if proto.Unmarshal(encoded, kv) == nil && (oldest == nil || kv.CreateRevision < oldest.CreateRevision) {
			oldest = kv
		}
	}
	if oldest == nil {
		return keys
	}
	return append(keys, string(oldest.Key))
}

func appendContenders(keys []string, view *state.View, id lease.ID) []string {
	suffix := "/" + strconv.FormatInt(int64(id), 16)
	for key := range view.LeaseKeys(id) {
		if strings.HasSuffix(key, suffix) {
			keys = append(keys, key)
		}
	}
	return keys
}

// Scan implements browse.Source.
func (c contenders) Scan(ctx context.Context, q browse.Query, visit func(*mvccpb.KeyValue) bool) (revision int64, err error) {
	part, more := q.Interval, true
	for _, key := range c.keys {
		if !part.Contains(key) {
			continue
		}
		q.Interval = browse.Single(key)
		q.Revision, err = c.source.Scan(ctx, q, func(kv *mvccpb.KeyValue) bool {
			more = visit(kv)
			return more
		})
		if err != nil || !more {
			break
		}
	}
	return q.Revision, err
}
