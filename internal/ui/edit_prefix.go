package ui

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

// Limits on deleting a prefix. They bound the work of checking every value, and of an undo.
const (
	prefixKeys  = 10_000
	prefixBytes = 32 << 20
	keysListed  = 20 // names shown before the deletion
)

// opOverhead is an upper bound on the encoded size of a comparison and a put, without keys and value.
const opOverhead = 64

var errUnconfirmed = &userError{
	status:  http.StatusBadRequest,
	Problem: "Nothing was deleted, because the confirmation differs from the prefix.",
}

type prefixRequest struct {
	Prefix       browse.Key
	Confirmation browse.Key // the prefix, as typed by the user
	Revision     int64      `json:",string"` // to delete: the revision that was reviewed; to undo: the revision of the deletion
	Partial      bool       // an undo skips the keys that have been written since, instead of failing
}

// prefixReview describes the keys that a deletion would remove.
type prefixReview struct {
	Revision int64        `json:"revision,string"`
	Count    int          `json:"count"`
	Bytes    int          `json:"bytes"`
	Keys     []browse.Key `json:"keys"` // the first keysListed
}

func reviewPrefix(ctx context.Context, v api.UIUser, q prefixRequest) (prefixReview, error) {
	resp := prefixReview{Keys: []browse.Key{}}
	var err error
	resp.Revision, err = scanChangeable(ctx, v, q.Prefix, 0, func(kv *mvccpb.KeyValue) {
		resp.Count++
		resp.Bytes += len(kv.Key) + len(kv.Value)
		if len(resp.Keys) < keysListed {
			resp.Keys = append(resp.Keys, browse.Key(kv.Key))
		}
	})
	return resp, err
}

// scanChangeable visits the keys with a prefix at a revision, and returns that revision. It fails
// unless the user may change all of them and they are within the limits.
func scanChangeable(
	ctx context.Context, v api.UIUser, prefix browse.Key, revision int64, visit func(*mvccpb.KeyValue),
) (int64, error) {
	if prefix == "" {
		return 0, errMalformed
	}
	all := browse.Prefix(string(prefix))
	if err := v.CheckWrite(ctx, spanOf(all)); err != nil {
		return 0, errNoWrite
	}
	var keys, bytes int
	var rejected error
	revision, err := source{v}.Scan(ctx, browse.Query{Interval: all, Revision: revision}, func(kv *mvccpb.KeyValue) bool {
		keys++
		bytes += len(kv.Key) + len(kv.Value)
		rejected = checkNotKubernetes(string(kv.Key), kv.Value)
		if rejected == nil && (keys > prefixKeys || bytes > prefixBytes) {
			rejected = (&userError{
				status: http.StatusRequestEntityTooLarge, Command: "kvctl del --prefix KEY",
				Problem: fmt.Sprintf("The web UI deletes or restores at most %d keys and %d MiB at a time.",
					prefixKeys, prefixBytes>>20),
			}).about(prefix)
		}
		visit(kv)
		return rejected == nil
	})
	return revision, cmp.Or(err, rejected)
}

// deletePrefix deletes the keys with a prefix, unless one has been written since the review. The
// comparison also ensures that no Kubernetes object has appeared since the keys were checked.
func (s *Server) deletePrefix(ctx context.Context, v api.UIUser, q prefixRequest) (written, error) {
	if q.Confirmation != q.Prefix {
		return written{}, errUnconfirmed
	}
	checked, err := scanChangeable(ctx, v, q.Prefix, 0, func(*mvccpb.KeyValue) {})
	if err != nil {
		return written{}, err
	}
	all := browse.Prefix(string(q.Prefix))
	unchanged := compareMod(all, pb.Compare_LESS, min(q.Revision, checked)+1)
	response, err := s.commit(ctx, v, &pb.TxnRequest{
		Compare: []*pb.Compare{unchanged},
		Success: []*pb.RequestOp{deleteOp(all)},
	})
	if err != nil {
		return written{}, err
	}
	deleted := response.Responses[0].GetResponseDeleteRange().GetDeleted()
	if deleted == 0 { // nothing was deleted, so the revision belongs to another write and must not be undone
		return written{}, errConflict
	}
	return written{Revision: response.GetHeader().GetRevision(), Deleted: true, Count: deleted}, nil
}

type restored struct {
	Restored int `json:"restored"`
	Skipped  int `json:"skipped"` // keys that have been written since, or whose lease has ended
}

// restorePrefix recreates the keys that a prefix had before a revision. It overwrites nothing, so it
// can be repeated with Partial if it fails between two of its transactions.
func (s *Server) restorePrefix(ctx context.Context, v api.UIUser, q prefixRequest) (resp restored, err error) {
	if q.Revision <= 1 {
		return resp, errMalformed
	}
	var old []*mvccpb.KeyValue
	_, err = scanChangeable(ctx, v, q.Prefix, q.Revision-1, func(kv *mvccpb.KeyValue) { old = append(old, kv) })
	if errors.Is(err, mvcc.ErrCompacted) {
		return resp, &userError{status: http.StatusGone, Problem: "This deletion can no longer be undone, because the history has been " +
			"compacted. If the cluster has a continuous backup, an administrator can preview this prefix in the Backup view."}
	}
	if err != nil || len(old) == 0 {
		return resp, err
	}
	changed, checked, err := s.writtenSince(ctx, v, old, q.Revision)
	if err != nil {
		return resp, err
	}
	if len(changed) > 0 && !q.Partial {
		return resp, &userError{status: http.StatusConflict, Problem: fmt.Sprintf(
			"Nothing was changed, because there have been writes to %d of the %d keys since the deletion, including %s.",
			len(changed), len(old), browse.Escape(slices.Min(slices.Collect(maps.Keys(changed)))))}
	}
	missing := slices.DeleteFunc(slices.Clone(old), func(kv *mvccpb.KeyValue) bool {
		_, leased := s.d.View().Leases.Lease(lease.ID(kv.Lease))
		return changed[string(kv.Key)] || kv.Lease != 0 && !leased
	})
	maxOps, maxBytes := v.TxnLimits()
	for rest := missing; len(rest) > 0; {
		batch := firstBatch(rest, maxOps, maxBytes/2)
		result, err := s.recreate(ctx, v, batch, checked)
		if err != nil {
			failure := *toUserError(err)
			failure.Problem = fmt.Sprintf("Restored %d of %d keys; undo again to continue. The next transaction failed. %s",
				resp.Restored, len(missing), failure.Problem)
			return resp, &failure
		}
		resp.Restored += len(batch) - result.reverted
		rest = rest[len(batch):]
	}
	resp.Skipped = len(old) - resp.Restored
	return resp, nil
}

// firstBatch returns as many of the keys as one transaction can create within the limits, and always at least one.
func firstBatch(keys []*mvccpb.KeyValue, maxOps, maxBytes int) []*mvccpb.KeyValue {
	bytes := 0
	for i, kv := range keys {
		bytes += 2*len(kv.Key) + len(kv.Value) + opOverhead
		if i > 0 && (i == maxOps || bytes > maxBytes) {
			return keys[:i]
		}
	}
	return keys
}
