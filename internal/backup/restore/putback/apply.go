package putback

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/api/apierror"
	"kvd/internal/backup/restore"
	"kvd/internal/base/clock"
	"kvd/internal/client/keys"
)

// txnKeys and txnBytes are the initial limits on the size of a transaction. They are within the
// defaults of max-txn-ops and max-request-bytes, with room for restore.Mark.
const txnKeys, txnBytes = 127, 512 << 10

// Result is the outcome of applying a plan. Each attempted key is in exactly one group.
type Result struct {
	Restored   Group `json:"restored"`
	Conflicts  Group `json:"conflicts"`   // written by another client since the comparison
	LeaseEnded Group `json:"lease_ended"` // the lease expired or was revoked since the comparison
	TooLarge   Group `json:"too_large"`   // exceeds the cluster's request size limit
}

// Tried returns the number of keys in all groups.
func (r *Result) Tried() int {
	return r.Restored.Count + r.Conflicts.Count + r.LeaseEnded.Count + r.TooLarge.Count
}

// Apply writes the plan's keys. Each transaction succeeds only if its keys are unmodified since the
// comparison. progress may be nil.
//
// After an error, the result describes the work done so far. The transaction that was in flight may
// also have taken effect.
func (p *Plan) Apply(ctx context.Context, progress func(what string, done, total int64)) (Result, error) {
	a := &applier{Plan: p, batcher: keys.NewBatcher(txnKeys, txnBytes, write.requestBytes)}
	var pending []write
	flush := func(n int) error {
		if err := a.regrantLeases(ctx, pending[:n]); err != nil {
			return err
		}
		if err := a.putAll(ctx, pending[:n]); err != nil {
			return err
		}
		pending = slices.Delete(pending, 0, n)
		if progress != nil {
			progress("putting keys back", int64(a.result.Tried()), int64(p.Writes))
		}
		return nil
	}
	for w, err := range p.readWrites {
		if err != nil {
			return a.result, fmt.Errorf("read the backup: %w", err)
		}
		pending = append(pending, w)
		if n := a.batcher.Fit(pending); n < len(pending) {
			if err := flush(n); err != nil {
				return a.result, err
			}
		}
	}
	err := flush(len(pending))
	return a.result, err
}

// readWrites yields the planned keys from the source.
func (p *Plan) readWrites(yield func(write, error) bool) {
	rest := p.writes
	position := 0
	for kv, err := range keys.Current(p.source.Range, p.prefix) {
		switch {
		case len(rest) == 0:
			return
		case err != nil:
			yield(write{}, err)
			return
		case position == rest[0].position:
			if !yield(write{kv.GetKey(), rest[0].revision, kv}, nil) {
				return
			}
			rest = rest[1:]
		}
		position++
	}
}

// applier is the state of one call to Apply.
type applier struct {
	*Plan
	batcher *keys.Batcher[write]
	result  Result
}

// regrantLeases grants the ended leases of the writes. Leases are granted as late as possible,
// because their TTL starts to run immediately.
func (a *applier) regrantLeases(ctx context.Context, writes []write) error {
	for _, w := range writes {
		id := w.kv.GetLease()
		if ttl := a.leases[id].regrant; ttl > 0 {
			_, err := callWithRetry(ctx, a.cluster.Leases.LeaseGrant, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
			if err != nil && !is(err, rpctypes.ErrLeaseExist) {
				return fmt.Errorf("grant lease %016x again: %w", id, rpctypes.Error(err))
			}
			a.leases[id] = lease{usable: true}
		}
	}
	return nil
}

// putAll writes keys, in as many transactions as the cluster requires.
func (a *applier) putAll(ctx context.Context, puts []write) error {
	var first []byte // of the latest transaction
	err := a.batcher.Send(puts, func(part []write) error {
		first = part[0].key
		return a.commit(ctx, part)
	})
	if err != nil {
		return fmt.Errorf("put %q back: %w", first, err)
	}
	return nil
}

// commit writes keys in one transaction, and records the outcome. If some of several keys make the
// transaction fail, it has the batcher isolate them.
func (a *applier) commit(ctx context.Context, puts []write) error {
	response, err := a.send(ctx, puts)
	err = rpctypes.Error(err)
	leaseEnded := errors.Is(err, rpctypes.ErrLeaseNotFound)
	first := puts[0]
	switch {
	case err == nil && response.GetSucceeded():
		for _, p := range puts {
			a.result.Restored.add(p.key)
		}
	case len(puts) == 1 && keys.IsTooLarge(err):
		a.result.TooLarge.add(first.key)
	case err != nil && !leaseEnded:
		return err
	case len(puts) > 1:
		return keys.ErrSplit
	case leaseEnded:
		a.result.LeaseEnded.add(first.key)
	case hasValue(response, first.kv): // written by an earlier attempt whose response was lost
		a.result.Restored.add(first.key)
	default:
		a.result.Conflicts.add(first.key)
	}
	return nil
}

// send sends the transaction that writes the keys. Other clients with the same role may use up the
// write rate limit, so that even a single-key transaction is rejected. In that case, send retries
// for up to retryFor.
func (a *applier) send(ctx context.Context, puts []write) (response *pb.TxnResponse, err error) {
	err = clock.Backoff{Delay: retryPause, Limit: retryFor}.Retry(ctx, func(time.Duration) (bool, error) {
		response, err = callWithRetry(ctx, a.cluster.KV.Txn, txnOf(puts))
		return len(puts) == 1 && apierror.IsRateLimit(err), err
	})
	return response, err
}

// txnOf returns a transaction that writes the keys if they are unmodified since the comparison. For
// a single key, the failure branch reads the key's current value.
func txnOf(puts []write) *pb.TxnRequest {
	txn := &pb.TxnRequest{Compare: []*pb.Compare{restore.Mark(puts[0].key)}}
	for _, p := range puts {
		txn.Compare = append(txn.Compare, &pb.Compare{
			Key: p.key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_ModRevision{ModRevision: p.revision},
		})
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: p.key, Value: p.kv.GetValue(), Lease: p.kv.GetLease()},
		}})
	}
	if len(puts) == 1 {
		txn.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: puts[0].key}}}}
	}
	return txn
}

// hasValue reports whether a failed single-key transaction found the key with the wanted value and
// lease.
func hasValue(response *pb.TxnResponse, want *mvccpb.KeyValue) bool {
	for _, r := range response.GetResponses() {
		for _, kv := range r.GetResponseRange().GetKvs() {
			return bytes.Equal(kv.GetValue(), want.GetValue()) && kv.GetLease() == want.GetLease()
		}
	}
	return false
}
