package ui

import (
	"cmp"
	"context"
	"slices"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state/mvcc"
)

// Limits on one response. The browser polls once per second, so the server needs no watcher, and an
// abandoned tab leaves no state behind.
const (
	changesShown     = 100
	changesRevisions = 5000 // maximum revisions scanned; older ones are skipped
	changesBytes     = 4 << 20
)

type changesRequest struct {
	Prefix browse.Key
	From   int64 `json:",string"` // Next from the previous response; 0 starts at the current revision
}

type changesResponse struct {
	Changes []change `json:"changes"` // oldest first
	Next    int64    `json:"next,string"`
	Skipped bool     `json:"skipped,omitempty"` // some changes may be missing
}

type change struct {
	Key      browse.Key `json:"key"`
	Kind     string     `json:"kind"`
	Revision int64      `json:"revision,string"`
	Shown    int64      `json:"shown,string"` // a revision at which the key exists
}

func showChanges(ctx context.Context, v api.UIUser, q changesRequest) (changesResponse, error) {
	resp := changesResponse{Changes: []change{}}
	parts, err := browse.Readable(ctx, source{v}, string(q.Prefix))
	if err != nil {
		return resp, err
	}
	var from int64
	for i, part := range parts {
		keys, err := v.Keys(ctx, spanOf(part))
		if err != nil {
			return resp, err
		}
		// Take the revision from the first key range, because later ranges may be read at a newer one.
		if i == 0 {
			resp.Next = keys.Revision() + 1
			wanted := cmp.Or(q.From, resp.Next)
			from = min(max(wanted, resp.Next-changesRevisions, keys.Compacted()), resp.Next)
			resp.Skipped = from > wanted
		}
		events, err := keys.Events(mvcc.EventQuery{
			Span: spanOf(part), From: mvcc.Revision{Main: from},
			Revisions: changesRevisions, Bytes: changesBytes, RevisionBytes: changesBytes,
		})
		if err != nil {
			return resp, err
		}
		resp.Skipped = resp.Skipped || events.Next.Main < resp.Next
		resp.add(events.Groups)
	}
	return resp, nil
}

// add merges events into the response, and keeps the newest changesShown of them.
func (r *changesResponse) add(groups []*mvcc.RevisionEvents) {
	for _, group := range groups {
		if group.Revision >= r.Next {
			break
		}
		events := group.Events[:min(len(group.Events), changesShown+1)] // one delete can produce thousands of events
		for _, e := range events {
			c := change{Key: browse.Key(e.Key()), Kind: "changed", Revision: group.Revision, Shown: group.Revision}
			if e.Delete() {
				c.Kind = "deleted"
				c.Shown = group.Revision - 1
			} else if e.Created() {
				c.Kind = "created"
			}
			r.Changes = append(r.Changes, c)
		}
	}
	slices.SortStableFunc(r.Changes, func(x, y change) int { return cmp.Compare(x.Revision, y.Revision) })
	if extra := len(r.Changes) - changesShown; extra > 0 {
		r.Changes = r.Changes[extra:]
		r.Skipped = true
	}
}
