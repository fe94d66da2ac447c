// Package mirror copies keys from one cluster to another and then replicates their changes. It
// implements "kvctl make-mirror".
package mirror

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdmirror "go.etcd.io/etcd/client/v3/mirror"
)

const maxTxnBytes = 1 << 20 // payload limit per transaction of the initial copy; servers accept 1.5 MiB by default

// ErrWatchEnded is returned when the source ends the watch without an error.
var ErrWatchEnded = errors.New("the watch on the source has ended")

// DestinationError is a failed request to the destination.
type DestinationError struct {
	Op  string // "read from" or "write to"
	Err error
}

// Error implements error.
func (e DestinationError) Error() string { return e.Op + " the destination: " + e.Err.Error() }

// Unwrap returns the destination's error.
func (e DestinationError) Unwrap() error { return e.Err }

// Progress displays the progress of one phase.
type Progress interface {
	// Add counts n more keys or changes as written.
	Add(n int64)
	// Clear removes the display when the phase has ended.
	Clear()
}

type noProgress struct{}

func (noProgress) Add(int64) {}
func (noProgress) Clear()    {}

// Mirror replicates the keys under a prefix. Set the exported fields, then call Run once.
type Mirror struct {
	Source, Destination *clientv3.Client

	Prefix            string
	DestinationPrefix string    // replaces Prefix at the destination
	Revision          int64     // first revision to replicate; 0 or 1 copies the existing keys first
	MaxTxnOps         int       // per transaction at the destination
	ExtraKeys         ExtraKeys // applies only to the initial copy

	StartCopy   func(keys int64) Progress // called when the number of keys to copy is known
	StartFollow func() Progress           // called when replication of changes begins

	changes  atomic.Int64
	followed int64
}

// Changes returns the number of puts and deletes written so far. It may be called during Run.
func (m *Mirror) Changes() int64 { return m.changes.Load() }

// LastRevision returns the last source revision whose changes were all replicated, or 0 if there is
// none. Call it after Run has returned.
func (m *Mirror) LastRevision() int64 { return m.followed }

// Run copies the existing keys, unless Revision is above 1, and then replicates changes until ctx is
// canceled or an error occurs.
func (m *Mirror) Run(ctx context.Context) error {
	base := max(m.Revision-1, 0) // 0 lets the copy choose the current revision
	needsCopy := base == 0
	if needsCopy && m.ExtraKeys != KeepExtraKeys {
		var err error
		if base, err = m.resolveExtraKeys(ctx); err != nil {
			return err
		}
	}
	sync := etcdmirror.NewSyncer(m.Source, m.Prefix, base)
	if needsCopy {
		if err := m.copy(ctx, sync); err != nil {
			return err
		}
	}
	return m.follow(ctx, sync)
}

// destinationKey returns the name of a key at the destination.
func (m *Mirror) destinationKey(key []byte) string {
	return m.DestinationPrefix + strings.TrimPrefix(string(key), m.Prefix)
}

// copy performs the initial copy of the existing keys, in batches of one transaction each.
func (m *Mirror) copy(ctx context.Context, sync etcdmirror.Syncer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // stops reading if a write fails
	pages, failed := sync.SyncBase(ctx)
	var progress Progress = noProgress{} // the first page provides the total
	defer func() { progress.Clear() }()
	for page := range pages {
		if progress == (noProgress{}) {
			progress = m.StartCopy(page.Count)
		}
		var ops []clientv3.Op
		bytes := 0
		for _, kv := range page.Kvs {
			size := len(kv.GetKey()) + len(kv.GetValue()) + len(m.DestinationPrefix)
			if len(ops) > 0 && (len(ops) >= m.MaxTxnOps || bytes+size > maxTxnBytes) {
				if err := m.commit(ctx, ops, progress); err != nil {
					return err
				}
				ops, bytes = nil, 0
			}
			ops = append(ops, clientv3.OpPut(m.destinationKey(kv.GetKey()), string(kv.GetValue())))
			bytes += size
		}
		if err := m.commit(ctx, ops, progress); err != nil {
			return err
		}
	}
	return <-failed
}

// follow replicates changes as they occur. The changes of one revision are applied in one
// transaction, unless they exceed MaxTxnOps.
func (m *Mirror) follow(ctx context.Context, sync etcdmirror.Syncer) error {
	progress := m.StartFollow()
	defer progress.Clear()
	for resp := range sync.SyncUpdates(ctx) {
		if resp.CompactRevision != 0 {
			return rpctypes.ErrCompacted
		}
		if err := resp.Err(); err != nil {
			return err
		}
		var ops []clientv3.Op
		var rev int64
		for _, e := range resp.Events {
			if len(ops) > 0 && (e.GetKv().GetModRevision() > rev || len(ops) >= m.MaxTxnOps) {
				if err := m.commit(ctx, ops, progress); err != nil {
					return err
				}
				ops = nil
			}
			rev = e.GetKv().GetModRevision()
			key := m.destinationKey(e.GetKv().GetKey())
			if e.GetType() == mvccpb.Event_DELETE {
				ops = append(ops, clientv3.OpDelete(key))
			} else {
				ops = append(ops, clientv3.OpPut(key, string(e.GetKv().GetValue())))
			}
		}
		if err := m.commit(ctx, ops, progress); err != nil {
			return err
		}
		m.followed = max(m.followed, rev)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return ErrWatchEnded
}

func (m *Mirror) commit(ctx context.Context, ops []clientv3.Op, progress Progress) error {
	if len(ops) == 0 {
		return nil
	}
	if _, err := m.Destination.Txn(ctx).Then(ops...).Commit(); err != nil {
		return DestinationError{"write to", err}
	}
	m.changes.Add(int64(len(ops)))
	progress.Add(int64(len(ops)))
	return nil
}
