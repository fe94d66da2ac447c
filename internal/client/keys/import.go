package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/api/apierror"
	"kvd/internal/base/prose"
	"kvd/internal/client/browse"
)

const (
	batchKeys     = 128       // etcd's default for max-txn-ops
	batchBytes    = 256 << 10 // a larger entry is a batch of its own
	importWorkers = 8         // concurrent transactions, which share the cluster's disk syncs
	// probeOverhead is subtracted from the filler, so that a probe is never larger than the real write.
	probeOverhead = 32
)

// ImportOptions holds the options of an import.
type ImportOptions struct {
	Overwrite bool // replace values that differ
	DryRun    bool // only report what would be done
}

// ImportResult counts the keys of an import.
type ImportResult struct {
	Created     int64 `json:"created"`
	Overwritten int64 `json:"overwritten"`
	Unchanged   int64 `json:"unchanged"` // already had the value, and keep their lease
	Expired     int64 `json:"expired"`   // skipped, because their lease had expired
	// Unknown counts keys that may have been written, because their request failed without a clear outcome.
	Unknown int64 `json:"unknown,omitempty"`
	// Keys lists what a dry run would write, in key order and without the values.
	Keys []Difference `json:"keys,omitempty"`
}

func (r *ImportResult) add(other ImportResult) {
	r.Created += other.Created
	r.Overwritten += other.Overwritten
	r.Unchanged += other.Unchanged
	r.Expired += other.Expired
	r.Unknown += other.Unknown
}

// importer runs one import. Its workers share all fields.
type importer struct {
	cluster Cluster
	options ImportOptions
	vacant  bool // the cluster had no key between the first and the last key of the file
	batcher *Batcher[entry]

	mu       sync.Mutex
	result   ImportResult
	largest  entry // of the entries to write
	conflict entry // the first entry whose key has a different value

	leaseMu sync.Mutex
	leases  map[int64]clientv3.LeaseID // the new leases, by their ID in the file
}

// Import writes the keys of a file. It first compares all of them with the cluster, and writes
// nothing if a value differs without Overwrite or if an entry is too large. Every write is
// conditional on the key's revision, so a concurrent change is not overwritten by accident.
//
// An import is not atomic, but it can be repeated. After an error, the result says what was written.
// Canceling ctx lets the transactions in flight finish, so that the result is exact.
func (c Cluster) Import(ctx context.Context, f *File, o ImportOptions) (ImportResult, error) {
	im := &importer{cluster: c, options: o, leases: map[int64]clientv3.LeaseID{}}
	im.batcher = NewBatcher(batchKeys, batchBytes, entry.size)
	im.vacant = f.Keys > batchKeys && c.isVacant(ctx, f.span)
	if err := im.run(ctx, f, "checking", im.check); err != nil {
		return ImportResult{}, err
	}
	plan := im.result
	slices.SortFunc(plan.Keys, func(a, b Difference) int { return cmp.Compare(a.Key, b.Key) })
	if plan.Overwritten > 0 && f.KeysOnly {
		return ImportResult{}, fmt.Errorf("the file has no values, as from etcdctl with --keys-only, "+
			"so it would erase the value of %q; export the keys again with their values", im.conflict.key)
	}
	if plan.Overwritten > 0 && !o.Overwrite {
		err := fmt.Errorf("%w (%s in total)", conflictError(im.conflict), prose.Plural(int(plan.Overwritten), "such key"))
		return ImportResult{Keys: plan.Keys}, err
	}
	if plan.Created+plan.Overwritten == 0 {
		return plan, nil
	}
	if err := im.probe(ctx, im.largest); err != nil {
		return ImportResult{}, err
	}
	if o.DryRun {
		return plan, nil
	}
	im.result = ImportResult{}
	err := im.run(ctx, f, "writing", func(ctx context.Context, batch []entry) error {
		return im.write(ctx, batch, plan.Overwritten+plan.Unchanged == 0)
	})
	return im.result, err
}

// isVacant reports whether an interval is known to have no keys. It returns false on any error: the
// user may lack permission to read the whole interval, and any other error will occur again when
// the keys are looked up individually.
func (c Cluster) isVacant(ctx context.Context, keys browse.Interval) bool {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	response, err := c.Client.Get(ctx, keys.From, clientv3.WithRange(keys.To), clientv3.WithCountOnly())
	return err == nil && response.Count == 0
}

func conflictError(e entry) error {
	return fmt.Errorf("%s: the key %q exists with a different value, which only --overwrite replaces", e.at, e.key)
}

// run calls the callback for all entries, in concurrent batches, until a batch fails.
func (im *importer) run(ctx context.Context, f *File, step string, do func(context.Context, []entry) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	batches := make(chan []entry)
	var workers sync.WaitGroup
	for range importWorkers {
		workers.Go(func() {
			for batch := range batches {
				if err := im.divide(ctx, batch, do); err != nil {
					stop(err)
				}
			}
		})
	}
	var batch []entry
	var size int
	var done int64
	for e, err := range f.entries() {
		if err != nil {
			stop(err)
		}
		if ctx.Err() != nil {
			break
		}
		if len(batch) == batchKeys || len(batch) > 0 && size+e.size() > batchBytes {
			batches <- batch
			im.cluster.report(step, done, f.Keys)
			batch = make([]entry, 0, len(batch))
			size = 0
		}
		batch = append(batch, e)
		size += e.size()
		done++
	}
	batches <- batch
	close(batches)
	workers.Wait()
	return context.Cause(ctx)
}

// divide splits a batch into parts that the server accepts, and calls the callback for each part.
func (im *importer) divide(ctx context.Context, batch []entry, do func(context.Context, []entry) error) error {
	return im.batcher.Send(batch, func(part []entry) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		err := do(ctx, part)
		expired := errors.Is(err, rpctypes.ErrLeaseNotFound)
		denied := errors.Is(err, rpctypes.ErrPermissionDenied)
		switch {
		case len(part) > 1 && (expired || denied):
			return ErrSplit
		case expired:
			im.count(ImportResult{Expired: 1})
			return nil
		case len(part) == 1 && (needsFewerKeys(err) || denied):
			return entryError(part[0], err)
		}
		return err
	})
}

func entryError(e entry, err error) error {
	if IsTooLarge(err) {
		return fmt.Errorf("%s: the key %q has %d bytes with its value: %w", e.at, e.key, e.size(), rpctypes.ErrRequestTooLarge)
	}
	return fmt.Errorf("%s: the key %q: %w", e.at, e.key, err)
}

func (im *importer) count(r ImportResult) {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.result.add(r)
}

// lookUp returns the current version of each key of a batch, which is nil if it does not exist.
func (im *importer) lookUp(ctx context.Context, batch []entry) ([]*mvccpb.KeyValue, error) {
	gets := make([]clientv3.Op, len(batch))
	for i, e := range batch {
		gets[i] = clientv3.OpGet(e.key)
	}
	response, err := call(ctx, im.cluster, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return im.cluster.Client.Txn(ctx).Then(gets...).Commit()
	})
	if IsTooLarge(err) && len(batch) > 1 {
		return nil, ErrSplit // The size of the current values says nothing about other batches.
	}
	if err != nil {
		return nil, err
	}
	current := make([]*mvccpb.KeyValue, len(batch))
	for i, r := range response.Responses {
		if kvs := r.GetResponseRange().GetKvs(); len(kvs) > 0 {
			current[i] = kvs[0]
		}
	}
	return current, nil
}

// classify counts an entry, and reports whether it must be written.
func (r *ImportResult) classify(e entry, current *mvccpb.KeyValue) bool {
	switch {
	case e.ttl == 0:
		r.Expired++
		return false
	case current == nil:
		r.Created++
	case string(current.Value) == e.value:
		r.Unchanged++
		return false
	default:
		r.Overwritten++
	}
	return true
}

// check counts what importing a batch would do.
func (im *importer) check(ctx context.Context, batch []entry) (err error) {
	current := make([]*mvccpb.KeyValue, len(batch))
	if !im.vacant {
		current, err = im.lookUp(ctx, batch)
	}
	if err != nil {
		return err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	for i, e := range batch {
		if !im.result.classify(e, current[i]) {
			continue
		}
		if im.options.DryRun {
			d := Difference{Key: browse.Key(strings.Clone(e.key)), Change: Added} // e.key shares memory with the value.
			if current[i] != nil {
				d.Change = Changed
			}
			im.result.Keys = append(im.result.Keys, d)
		}
		if e.size() > im.largest.size() {
			im.largest = e
		}
		if current[i] != nil && (im.conflict.key == "" || e.key < im.conflict.key) {
			im.conflict = e
		}
	}
	return nil
}

// probe tests whether the server accepts an entry of this size, because the API does not reveal the
// size limit. It sends a transaction of that size whose operations are in the Else branch, which never runs.
// The filler is in a comparison, because even a put that does not run can raise the NOSPACE alarm.
func (im *importer) probe(ctx context.Context, e entry) error {
	_, err := call(ctx, im.cluster, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		filler := strings.Repeat(" ", max(0, len(e.value)-probeOverhead))
		large := clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Value(e.key), "=", filler)}, nil, nil)
		return im.cluster.Client.Txn(ctx).Else(large, clientv3.OpPut(e.key, "")).Commit()
	})
	if IsTooLarge(err) || errors.Is(err, rpctypes.ErrPermissionDenied) {
		return entryError(e, err)
	}
	return err
}

// write imports a batch in one transaction. If absent is true, the first attempt skips the lookup
// and assumes that none of the keys exists.
func (im *importer) write(ctx context.Context, batch []entry, absent bool) (err error) {
	for current := make([]*mvccpb.KeyValue, len(batch)); ; absent = false {
		if !absent {
			current, err = im.lookUp(ctx, batch)
			if err != nil {
				return err
			}
		}
		var result ImportResult
		var unmodified []clientv3.Cmp
		puts := make([]clientv3.Op, 0, len(batch))
		wholeRange := absent && im.vacant && len(batch) > 1 // One comparison then covers all keys.
		if wholeRange {
			end := browse.After(batch[len(batch)-1].key)
			unmodified = append(unmodified, clientv3.Compare(clientv3.ModRevision(batch[0].key), "=", 0).WithRange(end))
		}
		for i, e := range batch {
			if !result.classify(e, current[i]) {
				continue
			}
			if current[i] != nil && !im.options.Overwrite {
				return conflictError(e)
			}
			lease, err := im.leaseFor(ctx, e)
			if err != nil {
				return err
			}
			if !wholeRange {
				unmodified = append(unmodified, clientv3.Compare(clientv3.ModRevision(e.key), "=", current[i].GetModRevision()))
			}
			puts = append(puts, clientv3.OpPut(e.key, e.value, clientv3.WithLease(lease)))
		}
		written, err := im.commit(ctx, unmodified, puts, !absent)
		if errors.Is(err, errNeedsLookUp) {
			continue
		}
		if err != nil {
			return err
		}
		if written {
			im.count(result)
			return nil
		}
	}
}

var errNeedsLookUp = errors.New("the key must be read before it is written without a condition")

// commit runs the puts if the conditions hold, and reports whether they did. If fresh is true, the
// caller has just verified the conditions. In that case, a single entry that is too large for a
// transaction is written with a plain, unconditional put.
func (im *importer) commit(ctx context.Context, conditions []clientv3.Cmp, puts []clientv3.Op, fresh bool) (bool, error) {
	if len(puts) == 0 {
		return true, nil
	}
	uncertain := false
	written, err := call(ctx, im.cluster, func(context.Context) (bool, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), im.cluster.Timeout)
		defer cancel()
		response, err := im.cluster.Client.Txn(ctx).If(conditions...).Then(puts...).Commit()
		switch {
		case err == nil:
			return response.Succeeded, nil
		case apierror.IsRateLimit(err) && len(puts) > 1:
			return false, errSlowDown
		case IsTooLarge(err) && len(puts) == 1 && !fresh:
			return false, errNeedsLookUp
		case IsTooLarge(err) && len(puts) == 1:
			_, err = im.cluster.Client.Do(ctx, puts[0])
		}
		lostResponse := errors.Is(err, context.DeadlineExceeded) || isTransient(err) && !apierror.IsRateLimit(err)
		// etcd applies a transaction that crosses the quota, and then reports that it has no space.
		uncertain = uncertain || lostResponse || errors.Is(err, rpctypes.ErrNoSpace)
		return err == nil, err
	})
	if err != nil && uncertain {
		im.count(ImportResult{Unknown: int64(len(puts))})
	}
	return written, err
}

// leaseFor returns the lease for an entry, and grants it on first use.
func (im *importer) leaseFor(ctx context.Context, e entry) (clientv3.LeaseID, error) {
	if e.ttl == noLease {
		return clientv3.NoLease, nil
	}
	id := cmp.Or(e.lease, -e.at.Line-e.at.Entry) // An entry with only a TTL gets a lease of its own.
	im.leaseMu.Lock()
	defer im.leaseMu.Unlock()
	if lease, ok := im.leases[id]; ok {
		return lease, nil
	}
	granted, err := call(ctx, im.cluster, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return im.cluster.Client.Grant(ctx, e.ttl)
	})
	if err != nil {
		return 0, fmt.Errorf("grant a lease with a TTL of %d s: %w", e.ttl, err)
	}
	im.leases[id] = granted.ID
	return granted.ID, nil
}
