package putback

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/usage"
	"kvd/internal/backup/restore"
	"kvd/internal/base/clock"
)

// txnKeys and txnBytes limit the size of a transaction. They are within the defaults of max-txn-ops
// and max-request-bytes, with room for restore.Mark. If the cluster rejects a transaction as too large, the applier lowers its
// limits.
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
	a := &applier{Plan: p, maxKeys: txnKeys, maxBytes: txnBytes}
	for rest := p.writes; len(rest) > 0; {
		n := a.batch(rest)
		puts, err := a.prepare(ctx, rest[:n])
		if err == nil {
			err = a.commit(ctx, puts)
		}
		if err != nil {
			return a.result, err
		}
		rest = rest[n:]
		if progress != nil {
			progress("putting keys back", int64(a.result.Tried()), int64(p.Writes))
		}
	}
	return a.result, nil
}

// applier is the state of one call to Apply.
type applier struct {
	*Plan
	maxKeys, maxBytes int // per transaction; lowered when the cluster rejects one
	result            Result
}

// put is a write together with its value.
type put struct {
	write
	kv *mvccpb.KeyValue
}

// batch returns how many writes go into the next transaction, which is at least one.
func (a *applier) batch(writes []write) int {
	size := 0
	for i, w := range writes {
		size += w.size + len(w.key)
		// size counts each key twice, because the comparison repeats it
		if i == a.maxKeys || i > 0 && size > a.maxBytes {
			return i
		}
	}
	return len(writes)
}

// prepare reads the values of the writes and grants their leases. Leases are granted as late as
// possible, because their TTL starts to run immediately.
func (a *applier) prepare(ctx context.Context, writes []write) (puts []put, err error) {
	for _, w := range writes {
		response, err := a.source.Range(&pb.RangeRequest{Key: w.key})
		if err != nil {
			return nil, fmt.Errorf("read %q from the backup: %w", w.key, err)
		}
		kv := response.GetKvs()[0]
		if ttl := a.leases[kv.GetLease()].regrant; ttl > 0 {
			_, err := callWithRetry(ctx, a.cluster.Leases.LeaseGrant, &pb.LeaseGrantRequest{ID: kv.GetLease(), TTL: ttl})
			if err != nil && !is(err, rpctypes.ErrLeaseExist) {
				return nil, fmt.Errorf("grant lease %016x again: %w", kv.GetLease(), rpctypes.Error(err))
			}
			a.leases[kv.GetLease()] = lease{usable: true}
		}
		puts = append(puts, put{w, kv})
	}
	return puts, nil
}

// commit writes keys in one transaction. If some of the keys make it fail, commit retries each half
// recursively until it has isolated them.
func (a *applier) commit(ctx context.Context, puts []put) error {
	response, err := a.send(ctx, puts)
	leaseEnded, tooLarge := is(err, rpctypes.ErrLeaseNotFound), is(err, rpctypes.ErrRequestTooLarge) || isExhausted(err, "larger than max")
	// A limit that rejects this transaction may still admit one with fewer keys.
	tooMany := is(err, rpctypes.ErrTooManyOps) || !tooLarge && isExhausted(err, "") && !is(err, rpctypes.ErrNoSpace) && !isTransient(err)
	first := puts[0]
	switch {
	case err != nil && !tooLarge && !leaseEnded && (!tooMany || len(puts) == 1):
		return fmt.Errorf("put %q back: %w", first.key, rpctypes.Error(err))
	case response.GetSucceeded():
		for _, p := range puts {
			a.result.Restored.add(p.key)
		}
	case len(puts) > 1:
		if tooMany {
			a.maxKeys = min(a.maxKeys, len(puts)/2)
		}
		if tooLarge {
			a.maxBytes = min(a.maxBytes, sizeOf(puts)/2)
		}
		if err := a.commit(ctx, puts[:len(puts)/2]); err != nil {
			return err
		}
		return a.commit(ctx, puts[len(puts)/2:])
	case tooLarge:
		a.result.TooLarge.add(first.key)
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
func (a *applier) send(ctx context.Context, puts []put) (response *pb.TxnResponse, err error) {
	err = clock.Backoff{Delay: retryPause, Limit: retryFor}.Retry(ctx, func(time.Duration) (bool, error) {
		response, err = callWithRetry(ctx, a.cluster.KV.Txn, txnOf(puts))
		return len(puts) == 1 && isExhausted(err, string(usage.Writes)), err
	})
	return response, err
}

// isExhausted reports whether err is a ResourceExhausted status whose message contains text.
func isExhausted(err error, text string) bool {
	return status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), text)
}

func sizeOf(puts []put) (size int) {
	for _, p := range puts {
		size += p.size
	}
	return size
}

// txnOf returns a transaction that writes the keys if they are unmodified since the comparison. For
// a single key, the failure branch reads the key's current value.
func txnOf(puts []put) *pb.TxnRequest {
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
