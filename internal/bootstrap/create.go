package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/atomicfile"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// create initializes a new member. It creates the database first and the WAL last, each with an
// atomic rename, so that an interrupted first start can simply be repeated.
func (m *Member) create(ctx context.Context, o *Options, ident *identity) (err error) {
	m.New = true
	if ident == nil { // the WAL disappeared before we took the lock
		if ident, err = (candidate{o}).identify(ctx); err != nil {
			return err
		}
	}
	if err := o.Paths().checkWALNotLost(); err != nil {
		return err
	}
	if err := m.createStore(o); err != nil {
		return err
	}
	at, err := m.consistentIndex()
	if err != nil {
		return err
	}
	if at.Index > 0 {
		return fmt.Errorf("%w: %s contains entries up to %d, but there is no WAL in %s; put the WAL back, or "+replaceOrRestore,
			ErrInconsistent, o.Paths().Database, at.Index, o.Paths().Log)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	for _, name := range []string{recoveryFile, QuorumPeriodsFile} {
		if err := os.Remove(filepath.Join(o.Paths().Own, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("delete the record of an earlier member: %w", err)
		}
	}
	m.ID = ident.self
	m.Cluster = ident.cluster
	m.Remotes = ident.remotes
	_ = os.Remove(filepath.Join(o.Paths().Log, logOriginFile)) // left by a deleted WAL; Create reports it if it remains
	m.Log, err = wal.Create(o.Paths().Log, wal.Identity{Member: uint64(m.ID), Cluster: uint64(m.Cluster)}, o.Log)
	if err != nil {
		return fmt.Errorf("create the WAL: %w", err)
	}
	if err := m.writeBootstrapEntries(ident, 0); err != nil {
		return err
	}
	if ident.origin.Known() {
		if err := o.Paths().writeOrigin(m.Log.Identity(), ident.origin); err != nil {
			return fmt.Errorf("record the cluster's origin: %w", err)
		}
	}
	return m.recordOrigin(o)
}

// createStore creates the database, unless an earlier start did, and opens it. The file gets its
// final name only when it is complete.
func (m *Member) createStore(o *Options) error {
	if _, err := os.Stat(o.Paths().Database); errors.Is(err, os.ErrNotExist) {
		temp := filepath.Join(o.Paths().Snap, tempPrefix+".db")
		made, err := store.Open(temp, o.Store)
		if err != nil {
			return fmt.Errorf("create the database: %w", err)
		}
		if err := errors.Join(made.Close(), atomicfile.Rename(temp, o.Paths().Database)); err != nil {
			return fmt.Errorf("create the database: %w", err)
		}
	}
	return m.openStore(o)
}

// writeBootstrapEntries writes the bootstrap entries, which are identical on all initial members: one entry at term
// 1 that adds each member, in ID order. A joining member writes none, because it receives them from
// the leader. vote is the member voted for in that term, or 0.
func (m *Member) writeBootstrapEntries(ident *identity, vote uint64) error {
	if len(ident.changes) == 0 {
		return nil
	}
	if err := m.appendCommitted(ident.changes, 0, member.BootstrapTerm, vote); err != nil {
		return fmt.Errorf("write the bootstrap entries: %w", err)
	}
	return nil
}

// appendCommitted appends membership changes after the entry at index and marks them as committed.
func (m *Member) appendCommitted(changes []*raftpb.ConfChange, index, term, vote uint64) error {
	var entries []*raftpb.Entry
	for _, c := range changes {
		data, err := proto.Marshal(c)
		if err != nil {
			return err
		}
		index++
		entries = append(entries, &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Term: &term, Index: new(index), Data: data})
	}
	return m.Log.Append(&raftpb.HardState{Term: &term, Vote: &vote, Commit: &index}, entries, true)
}
