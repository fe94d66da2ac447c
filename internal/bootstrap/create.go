package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/atomicfile"
	"kvd/internal/store"
	"kvd/internal/wal"
	"kvd/internal/wire"
)

// create makes a new member: the database first, the log last, each by rename,
// so that a first start that died is a first start again.
func (m *Member) create(ctx context.Context, o *Options, as *identity) (err error) {
	m.New = true
	if as == nil { // there was a log before the lock was taken
		if as, err = (candidate{o}).identify(ctx); err != nil {
			return err
		}
	}
	if err := o.Paths().checkLogNotLost(); err != nil {
		return err
	}
	if err := m.makeStore(o); err != nil {
		return err
	}
	at, err := m.stamp()
	if err != nil {
		return err
	}
	if at.Index > 0 {
		return fmt.Errorf("%w: %s holds entries up to %d, but there is no log in %s; put the log back, or "+replaceOrRestore,
			ErrInconsistent, o.Paths().Database, at.Index, o.Paths().Log)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	m.ID, m.Cluster, m.Remotes = as.self, as.cluster, as.remotes
	_ = os.Remove(filepath.Join(o.Paths().Log, logOriginFile)) // of a log that is gone; if it stays, Create names it
	m.Log, err = wal.Create(o.Paths().Log, wal.Identity{Member: uint64(m.ID), Cluster: uint64(m.Cluster)}, o.Log)
	if err != nil {
		return fmt.Errorf("make the log: %w", err)
	}
	if err := m.begin(as, 0); err != nil {
		return err
	}
	if as.origin.Known() {
		if err := o.Paths().writeOrigin(m.Log.Identity(), as.origin); err != nil {
			return fmt.Errorf("record what the cluster began with: %w", err)
		}
	}
	return m.recordOrigin(o)
}

// makeStore makes the database, unless an earlier start has. It gets its name
// when it is whole.
func (m *Member) makeStore(o *Options) error {
	if _, err := os.Stat(o.Paths().Database); errors.Is(err, os.ErrNotExist) {
		temp := filepath.Join(o.Paths().Snap, tempPrefix+".db")
		made, err := store.Open(temp, o.Store)
		if err != nil {
			return fmt.Errorf("make the database: %w", err)
		}
		if err := errors.Join(made.Close(), atomicfile.Rename(temp, o.Paths().Database)); err != nil {
			return fmt.Errorf("make the database: %w", err)
		}
	}
	return m.openStore(o)
}

// begin writes the entries that every log of the cluster begins with: each of
// its first members is added, in the order of their IDs, at term 1. A member that
// joins a cluster gets them from there. vote is the member that it has voted for at that
// term; 0: none.
func (m *Member) begin(as *identity, vote uint64) error {
	if len(as.changes) == 0 {
		return nil
	}
	entries := make([]*raftpb.Entry, 0, len(as.changes))
	for i, change := range as.changes {
		data, err := encodeChange(change)
		if err != nil {
			return err
		}
		entries = append(entries, &raftpb.Entry{
			Type: raftpb.EntryConfChange.Enum(), Term: new(uint64(1)), Index: new(uint64(i + 1)), Data: data,
		})
	}
	state := &raftpb.HardState{Term: new(uint64(1)), Vote: &vote, Commit: new(uint64(len(entries)))}
	if err := m.Log.Append(state, entries, true); err != nil {
		return fmt.Errorf("begin the log: %w", err)
	}
	return nil
}

// encodeChange serializes a ConfChange as etcd writes the first entries of a
// log: type and node, explicitly, and the context.
func encodeChange(c *raftpb.ConfChange) ([]byte, error) {
	if c.GetId() != 0 {
		return nil, errors.New("a change that founds a cluster has no request ID")
	}
	b := wire.AppendVarint(nil, 2, uint64(c.GetType()))
	b = wire.AppendVarint(b, 3, c.GetNodeId())
	return wire.AppendBytes(b, 4, c.GetContext()), nil
}
