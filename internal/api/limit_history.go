package api

import (
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
)

// historyLimits prevents a role that has a limit on keys, bytes or write rate from filling a quota
// with old revisions.
//
// The rule is not configurable. Once a quota is 80% used, a role may write only while its writes
// since the last compaction are smaller than the remaining free space. A role that fills the
// database therefore stops at that mark, while a role that has written little can continue.
//
// Every put counts, even one that creates a key, because the key may later be deleted by another
// user or by a lease. The database does not record who wrote a revision, so each member counts only
// what it has proposed. On another member, a role starts from zero and gets at most half of the
// remaining space.
//
// A member keeps its counts in a file, because each restart would otherwise grant that half again.
type historyLimits struct {
	file    string        // "" if the ledgers are not saved
	saveDue chan struct{} // holds at most one request to save

	mu      sync.Mutex
	byRole  map[string]*writeLedger
	unsaved footprint // recorded since the last save began
	isDirty bool      // a ledger has grown or was removed since the last successful save
}

// Indexes of the quotas in a footprint.
const (
	databaseQuota = iota
	indexQuota
	quotaCount
)

// A footprint holds a number of bytes for each quota.
type footprint [quotaCount]int64

func (f *footprint) add(other footprint, times int64) {
	for q := range f {
		f[q] += other[q] * times
	}
}

// Estimated overhead of a put in addition to its key and value. The estimates need not be exact,
// because free space is measured.
const (
	rowOverhead      = 64  // in the database
	indexRowOverhead = 24  // in the index
	indexKeyOverhead = 256 // additional index space for a new key, including its deletion
)

// footprintOf returns the maximum space that a command occupies until the next compaction.
func footprintOf(keys *mvcc.View, req *state.Request) footprint {
	return footprint{
		databaseQuota: sumOverPuts(req, func(r *pb.PutRequest) int64 {
			if r.IgnoreValue { // The existing value is stored again.
				return rowOverhead + keys.NewestBytes(mvcc.Span{Key: r.Key})
			}
			return rowOverhead + int64(len(r.Key)+len(r.Value))
		}),
		indexQuota: sumOverPuts(req, func(r *pb.PutRequest) int64 {
			if keys.Count(mvcc.Span{Key: r.Key}) == 0 {
				return indexRowOverhead + indexKeyOverhead + int64(len(r.Key))
			}
			return indexRowOverhead
		}),
	}
}

// quotaUsage returns this member's quotas and their current usage. A quota below 1 is disabled.
func (c *core) quotaUsage(keys *mvcc.View) (quotas, used footprint) {
	return footprint{c.o.QuotaBytes, c.o.Index.Quota}, footprint{c.store.InUse() + int64(c.member.Pending()), keys.IndexBytes()}
}

// historyAllowance returns how many bytes a role may write in total. The parameter "used" is the
// quota's current usage, and "written" is the role's part of that usage. The result is the larger
// of two amounts: what fills the quota to 80%, where the member starts to warn, and half of the
// space that others have not used.
func historyAllowance(quota, used, written int64) int64 {
	others := used - written
	return max(quota/5*4-others, (quota-others)/2, 0)
}

// limitsHistory reports whether a role with this limit is also subject to the history limit.
func limitsHistory(l usage.Limit) bool { return l.Kind.HasPrefix() || l.Kind == usage.Writes }

// reserve charges a command to the caller's roles, or rejects it. On success, the caller must call
// settle with the command's result, or with nil if the command failed.
func (h *historyLimits) reserve(c *core, limits []auth.Limit, req *state.Request) (settle func(result any), err error) {
	if !slices.ContainsFunc(limits, func(l auth.Limit) bool { return limitsHistory(l.Limit) }) {
		return func(any) {}, nil
	}
	keys := c.member.View().Keys
	cost := footprintOf(keys, req)
	quotas, used := c.quotaUsage(keys)

	h.mu.Lock()
	defer h.mu.Unlock()
	var ledgers []*writeLedger
	for _, l := range limits {
		if !limitsHistory(l.Limit) {
			continue
		}
		ledger := h.ledgerLocked(l.Role, keys)
		if slices.Contains(ledgers, ledger) {
			continue
		}
		for q, quota := range quotas {
			allowed := historyAllowance(quota, used[q], ledger.total[q])
			written := ledger.total[q] + ledger.pending[q]
			if quota > 0 && written+cost[q] > allowed {
				return nil, historyError(l.Role, q, quota, allowed, written, cost[q])
			}
		}
		ledgers = append(ledgers, ledger)
	}
	for _, ledger := range ledgers {
		ledger.pending.add(cost, 1)
	}
	return func(result any) {
		written := cost
		if reply, ok := result.(*state.TxnReply); ok {
			written = footprintOf(keys, branchOf(req.Txn, reply.Succeeded))
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, ledger := range ledgers {
			ledger.pending.add(cost, -1)
			ledger.record(c.member.View().Keys.Revision(), written)
		}
		h.noteUnsavedLocked(written, quotas)
	}, nil
}

// branchOf returns a transaction without the branch that did not run.
func branchOf(txn *pb.TxnRequest, succeeded bool) *state.Request {
	if succeeded {
		return &state.Request{Txn: &pb.TxnRequest{Success: txn.Success}}
	}
	return &state.Request{Txn: &pb.TxnRequest{Failure: txn.Failure}}
}

func historyError(role string, q int, quota, allowed, written, requested int64) error {
	option := [quotaCount]string{"quota-backend-bytes", "quota-index-bytes"}[q]
	return &limitError{role, usage.Limit{Kind: usage.History}, fmt.Sprintf(
		"etcdserver: the limit %s=%d of role %q is reached: the role's writes since the last compaction have used its share of %s (%d); "+
			"compact the history, set auto-compaction-retention, or raise the quota (in use: %d, requested: %d)",
		usage.History, allowed, role, option, quota, written, requested)}
}

// usageOf returns how much a role has written and how much it may write. Of the two quotas, it
// reports the one in which the role has used the larger fraction of its allowance. It returns false
// if no quota is enabled.
func (h *historyLimits) usageOf(c *core, role string) (written, allowed int64, ok bool) {
	keys := c.member.View().Keys
	quotas, used := c.quotaUsage(keys)
	h.mu.Lock()
	defer h.mu.Unlock()
	total := h.ledgerLocked(role, keys).total
	for q, quota := range quotas {
		allowance := historyAllowance(quota, used[q], total[q])
		fuller := float64(total[q])*float64(allowed) > float64(written)*float64(allowance)
		if quota > 0 && (!ok || fuller) {
			written = total[q]
			allowed = allowance
			ok = true
		}
	}
	return written, allowed, ok
}

// ledgerLocked returns a role's ledger after removing the compacted writes from it.
func (h *historyLimits) ledgerLocked(role string, keys *mvcc.View) *writeLedger {
	if h.byRole == nil {
		h.byRole = map[string]*writeLedger{}
	}
	if h.byRole[role] == nil {
		h.byRole[role] = &writeLedger{}
	}
	h.byRole[role].compact(keys.Compacted())
	return h.byRole[role]
}

// prune removes the ledgers of deleted roles.
func (h *historyLimits) prune(users *auth.View) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for role := range h.byRole {
		if _, exists := users.Permissions(role); !exists {
			h.isDirty = h.isDirty || len(h.byRole[role].batches) > 0
			delete(h.byRole, role)
		}
	}
}

// writeLedger records a role's writes that have not been compacted yet.
type writeLedger struct {
	pending footprint // commands that have not been applied yet
	total   footprint // sum of batches
	batches []writeBatch
}

// writeBatch is the sum of consecutive writes.
type writeBatch struct {
	revision int64 // of the last write
	size     footprint
}

// A batch is closed when it exceeds 1/ledgerPrecision of the total. The number of batches therefore
// grows logarithmically with the total, and after a compaction the ledger overestimates by about
// that fraction.
const ledgerPrecision = 64

func (l *writeLedger) record(revision int64, size footprint) {
	if size == (footprint{}) {
		return
	}
	if len(l.batches) == 0 || l.batches[len(l.batches)-1].size[databaseQuota] > l.total[databaseQuota]/ledgerPrecision {
		l.batches = append(l.batches, writeBatch{})
	}
	last := &l.batches[len(l.batches)-1]
	last.revision = revision
	last.size.add(size, 1)
	l.total.add(size, 1)
}

func (l *writeLedger) compact(revision int64) {
	for len(l.batches) > 0 && l.batches[0].revision <= revision {
		l.total.add(l.batches[0].size, -1)
		l.batches = l.batches[1:]
	}
}
