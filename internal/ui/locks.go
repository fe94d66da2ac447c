package ui

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
)

// Limits on one response.
const (
	pageContenders = 200  // no further lock is added once this many contenders are listed
	lockContenders = 20   // listed for each lock, oldest first
	lockFolderKeys = 1000 // how many other keys under a lock's name are searched for one that blocks the lock
)

type locksRequest struct{ Prefix browse.Key }

type locksResponse struct {
	Locks   []lockResponse `json:"locks"`
	Omitted int            `json:"omitted"`           // number of locks that are not listed
	Limited bool           `json:"limited,omitempty"` // the user's roles cover only part of the prefix
}

type lockResponse struct {
	browse.Lock
	Omitted int `json:"omitted"` // number of waiters that are not listed
	// Unsearched means that the name has too many keys below it to rule out one that blocks the holder.
	Unsearched bool `json:"unsearched,omitempty"`
}

// listLocks returns the first locks by name, each with its oldest contenders.
//
// The browser reloads the list every few seconds, so it must not read every value of the keyspace.
// It selects the keys that decide each lock's state from the index, and reads only those.
func (s *Server) listLocks(ctx context.Context, v api.UIUser, q locksRequest) (resp locksResponse, err error) {
	prefix := string(q.Prefix)
	readable, err := browse.Readable(ctx, source{v}, prefix)
	if err != nil {
		return resp, err
	}
	view := s.d.View()
	folders := contendersByFolder(view, prefix, readable)
	selected := selectedKeys{source: source{v}, revision: view.Keys.Revision()}
	searched := map[string]bool{} // has an entry for each listed folder
	listed := 0
	for _, folder := range slices.Sorted(maps.Keys(folders)) {
		if listed >= pageContenders {
			break
		}
		keys, complete, err := decidingKeys(view.Keys, folder, folders[folder])
		if err != nil {
			return resp, err
		}
		selected.keys = append(selected.keys, keys...)
		searched[folder] = complete
		listed += min(len(folders[folder]), lockContenders)
	}
	slices.Sort(selected.keys)
	selected.keys = slices.Compact(selected.keys)
	list, err := browse.Locks(ctx, selected, prefix)
	resp = locksResponse{Locks: []lockResponse{}, Omitted: len(folders) - len(searched), Limited: list.Limited}
	for _, lock := range list.Locks {
		folder := string(lock.Name) + "/"
		if complete, ok := searched[folder]; ok { // otherwise one of its keys was selected only because it blocks another lock
			resp.Locks = append(resp.Locks, lockResponse{
				Lock: lock, Omitted: max(len(folders[folder])-lockContenders, 0), Unsearched: !complete && !lock.Uncertain,
			})
		}
	}
	return resp, err
}

// contendersByFolder returns the readable keys whose names end with the ID of their lease, for each
// folder that has the prefix.
func contendersByFolder(view *state.View, prefix string, readable []browse.Interval) map[string][]string {
	folders := map[string][]string{}
	for _, l := range view.Leases.All() {
		id := strconv.FormatInt(int64(l.ID), 16)
		for key := range view.LeaseKeys(l.ID) {
			folder, named := strings.CutSuffix(key, id)
			contender := named && strings.HasSuffix(folder, "/") && strings.HasPrefix(folder, prefix)
			if contender && slices.ContainsFunc(readable, func(part browse.Interval) bool { return part.Contains(key) }) {
				folders[folder] = append(folders[folder], key)
			}
		}
	}
	return folders
}

// decidingKeys returns a lock's oldest contenders, and the oldest key in its folder, which may block
// them. It reports whether it has searched the whole folder for that key.
func decidingKeys(view *mvcc.View, folder string, contenders []string) (keys []string, complete bool, err error) {
	limit := len(contenders) + lockFolderKeys
	first, err := readNames(view, browse.Prefix(folder), limit+1)
	if err != nil || len(first) == 0 {
		return nil, false, err
	}
	var queue []*mvccpb.KeyValue
	for _, key := range contenders {
		found, err := readNames(view, browse.Single(key), 1)
		if err != nil {
			return nil, false, err
		}
		queue = append(queue, found...)
	}
	byAge := func(a, b *mvccpb.KeyValue) int {
		return cmp.Or(cmp.Compare(a.CreateRevision, b.CreateRevision), slices.Compare(a.Key, b.Key))
	}
	slices.SortFunc(queue, byAge)
	for _, kv := range queue[:min(len(queue), lockContenders)] {
		keys = append(keys, string(kv.Key))
	}
	return append(keys, string(slices.MinFunc(first, byAge).Key)), len(first) <= limit, nil
}

// readNames returns the first keys of an interval, without their values.
func readNames(view *mvcc.View, part browse.Interval, limit int) ([]*mvccpb.KeyValue, error) {
	page, err := view.Range(mvcc.Query{Span: spanOf(part), KeysOnly: true, Limit: int64(limit), StopAtLimit: true})
	if err != nil {
		return nil, err
	}
	all := make([]*mvccpb.KeyValue, len(page.KVs))
	for i, encoded := range page.KVs {
		all[i] = &mvccpb.KeyValue{}
		if err := proto.Unmarshal(encoded, all[i]); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// selectedKeys is a source that has only some of the keys, at the revision at which they were selected.
type selectedKeys struct {
	source
	keys     []string // sorted
	revision int64
}

// Scan implements browse.Source.
func (s selectedKeys) Scan(ctx context.Context, q browse.Query, visit func(*mvccpb.KeyValue) bool) (_ int64, err error) {
	more := true
	for _, key := range s.keys {
		if !q.Contains(key) {
			continue
		}
		_, err = s.source.Scan(ctx, browse.Query{Interval: browse.Single(key), Revision: s.revision}, func(kv *mvccpb.KeyValue) bool {
			more = visit(kv)
			return more
		})
		if err != nil || !more {
			break
		}
	}
	return s.revision, err
}
