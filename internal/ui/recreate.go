package ui

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/status"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state/mvcc"
)

var errHistoryCompacted = &userError{
	status: http.StatusGone,
	Problem: "Nothing was changed, because the history has been compacted, " +
		"so it is unknown whether another client has written in the meantime.",
}

// recreateKey recreates a deleted key, unless it has been written since a revision at which it did not exist.
func (s *Server) recreateKey(ctx context.Context, v api.UIUser, old *mvccpb.KeyValue, absent int64) (written, error) {
	if err := checkNotKubernetes(string(old.Key), old.Value); err != nil {
		return written{}, err
	}
	if absent <= 0 {
		return written{}, errMalformed
	}
	result, err := s.recreate(ctx, v, []*mvccpb.KeyValue{old}, absent)
	if err == nil && result.reverted > 0 {
		err = &userError{status: http.StatusConflict, Problem: fmt.Sprintf(
			"Another client wrote and deleted this key concurrently, so its restoration at revision %d was reverted.",
			result.revision)}
	}
	return written{Revision: result.revision}, err
}

// recreated is the result of recreate.
type recreated struct {
	revision int64
	reverted int // the number of keys that were deleted again
}

// recreate creates deleted keys in one transaction. It returns errConflict if one of them has been
// written since the revision "absent". The keys must be sorted, and there must be at least one.
//
// A transaction cannot tell a key that was written and deleted again from one that was not touched,
// and it cannot require that the store's revision is unchanged. Only the history can tell, so recreate
// reads it twice:
//
//  1. Before the transaction. This finds every write that was acknowledged before the request.
//  2. After the transaction, for the revisions since the first reading. A key that was written in
//     between is deleted again, unless it has changed once more.
//
// In the second case, clients can see the old value for a moment. It stays if the member fails or
// loses its leader before the deletion, and the user is then told to check the keys.
func (s *Server) recreate(ctx context.Context, v api.UIUser, kvs []*mvccpb.KeyValue, absent int64) (recreated, error) {
	changed, checked, err := s.writtenSince(ctx, v, kvs, absent)
	if err != nil {
		return recreated{}, err
	}
	if len(changed) > 0 {
		return recreated{}, errConflict
	}
	txn := &pb.TxnRequest{}
	for _, kv := range kvs {
		txn.Compare = append(txn.Compare, compareMod(browse.Single(string(kv.Key)), pb.Compare_EQUAL, 0))
		txn.Success = append(txn.Success, putOp(&pb.PutRequest{Key: kv.Key, Value: kv.Value, Lease: kv.Lease}))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), editTimeout) // Closing the tab must not skip step 2.
	defer cancel()
	response, err := s.commit(ctx, v, txn)
	if err != nil {
		return recreated{}, err
	}
	result := recreated{revision: response.GetHeader().GetRevision()}
	result.reverted, err = s.revertOvertaken(ctx, v, kvs, checked, result.revision)
	if err != nil {
		s.d.Logger.Warn("keys that were restored in the web UI may be stale", "user", v.Name(), "revision", result.revision, "error", err)
		return result, &userError{status: http.StatusServiceUnavailable, Uncertain: true, Problem: fmt.Sprintf(
			"The change was applied at revision %d, but another client may have written and deleted a key just before. Check the keys.",
			result.revision)}
	}
	return result, nil
}

// revertOvertaken deletes those keys that were written between the revisions "checked" and "created",
// and returns their number. A key that has changed since its creation is kept.
func (s *Server) revertOvertaken(ctx context.Context, v api.UIUser, kvs []*mvccpb.KeyValue, checked, created int64) (int, error) {
	overtaken, read, err := writtenBetween(ctx, v, kvs, checked, created)
	if err != nil {
		return 0, err
	}
	if read < created-1 {
		return 0, fmt.Errorf("the member has applied only revision %d", read)
	}
	for key := range overtaken {
		_, err := s.commit(ctx, v, &pb.TxnRequest{
			Compare: []*pb.Compare{compareMod(browse.Single(key), pb.Compare_EQUAL, created)},
			Success: []*pb.RequestOp{deleteOp(browse.Single(key))},
		})
		if err != nil && !errors.Is(err, errConflict) {
			return 0, err
		}
	}
	return len(overtaken), nil
}

// writtenSince is like writtenBetween without an end. It first waits until this member has applied
// every acknowledged write.
func (s *Server) writtenSince(
	ctx context.Context, v api.UIUser, kvs []*mvccpb.KeyValue, after int64,
) (changed map[string]bool, read int64, _ error) {
	if !s.d.HasLeader() {
		return nil, 0, errNoLeader
	}
	linearizableRead := &pb.TxnRequest{Compare: []*pb.Compare{compareMod(browse.Single(string(kvs[0].Key)), pb.Compare_EQUAL, 0)}}
	if _, err := v.Txn(ctx, linearizableRead); err != nil {
		return nil, 0, &userError{
			status: http.StatusServiceUnavailable, Command: "kvctl doctor",
			Problem: "Nothing was changed, because this member could not read the latest data: " + status.Convert(err).Message() + ".",
		}
	}
	return writtenBetween(ctx, v, kvs, after, math.MaxInt64)
}

// writtenBetween returns those of the sorted keys that were put or deleted strictly between two
// revisions, and the revision up to which this member has the history.
func writtenBetween(
	ctx context.Context, v api.UIUser, kvs []*mvccpb.KeyValue, after, before int64,
) (changed map[string]bool, read int64, _ error) {
	wanted := map[string]bool{}
	for _, kv := range kvs {
		wanted[string(kv.Key)] = true
	}
	span := spanOf(browse.Interval{From: string(kvs[0].Key), To: browse.After(string(kvs[len(kvs)-1].Key))})
	changed = map[string]bool{}
	from := mvcc.Revision{Main: after + 1}
	for ctx.Err() == nil {
		keys, err := v.Keys(ctx, span)
		if err != nil {
			return nil, 0, err
		}
		if from.Main <= keys.Compacted() {
			return nil, 0, errHistoryCompacted
		}
		events, err := keys.Events(mvcc.EventQuery{
			Span: span, From: from, Revisions: changesRevisions, Bytes: changesBytes, RevisionBytes: changesBytes,
		})
		if errors.Is(err, mvcc.ErrViewTooOld) {
			continue
		}
		if err != nil {
			return nil, 0, err
		}
		for _, group := range events.Groups {
			for _, e := range group.Events {
				if group.Revision < before && wanted[e.Key()] {
					changed[e.Key()] = true
				}
			}
		}
		from = events.Next
		if from.Main > keys.Revision() {
			return changed, keys.Revision(), nil
		}
	}
	return nil, 0, ctx.Err()
}
