package bootstrap

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// DefaultBump is about a week of writes at 1500 per second, which is probably more than a cluster has written since
// its last snapshot.
const DefaultBump = 1_000_000_000

// The clock of NextRevision advances 100,000 times a second from the start of 2026. Its readings stay below 1e14 until
// 2057, which matters because Lua's JSON encoder keeps only 14 digits.
const (
	revisionEpoch = 1_767_225_600 // in Unix time
	revisionTick  = 10 * time.Microsecond
)

// NextRevision returns the revision at which a successor begins, which depends on the time. No cluster sustains that
// many writes, so it is ahead of the revisions of all earlier clusters, even of those that this host has never seen.
// highest is the highest revision that is known to have been used. A clock that is not ahead of it is wrong.
func NextRevision(highest int64, now time.Time) int64 {
	if ticks := int64(now.Sub(time.Unix(revisionEpoch, 0)) / revisionTick); ticks > highest {
		return ticks
	}
	return highest + DefaultBump
}

// replayBytes is the size of the entries whose rows applyWAL writes in one commit.
const replayBytes = 8 << 20

// raiseRevision makes the only member of a cluster continue at NextRevision, with all earlier revisions compacted.
// The whole WAL must be committed. After a crash at any point, the next start passes its checks and repeats the call.
//
// No log entry describes the jump, so no member may replay an earlier entry on the database, or compare a position
// with the earlier origin. The WAL therefore starts anew here, and so does the origin.
func (m *Member) raiseRevision(ctx context.Context, o *Options) error {
	at, revision, members, err := m.applyWAL(ctx, o)
	if err != nil {
		return err
	}
	if err := m.restartWAL(o, at, members); err != nil {
		return err
	}
	if r, _ := m.paths.ReadRecovery(); r.Kept.Revision == 0 && r.Kept.Cluster == m.Cluster { // A repeated call finds it set.
		r.Kept.Revision = revision
		if err := m.paths.WriteRecovery(r); err != nil {
			return err
		}
	}
	if err := m.paths.writeOrigin(m.Log.Identity(), member.Position{}); err != nil {
		return err
	}
	m.Origin = member.Position{Index: at.Index, Revision: NextRevision(revision, time.Now())}
	rows := &store.Batch{}
	mvcc.RaiseRevision(m.Origin.Revision, rows)
	if err := m.Store.Commit(at, rows); err != nil {
		return err
	}
	o.Logger.Info("raised the revision; clients that watch keys will read them again", "from", revision, "to", m.Origin.Revision)
	return m.paths.writeOrigin(m.Log.Identity(), m.Origin)
}

// applyWAL brings the database up to the end of the WAL, and returns its state there.
func (m *Member) applyWAL(ctx context.Context, o *Options) (at store.ConsistentIndex, revision int64, members member.View, err error) {
	defer store.Catch(&err)
	if err := m.loadMachine(ctx, o, nil); err != nil {
		return at, 0, members, err
	}
	machine := m.Machine
	m.Machine = nil // Open loads the result.
	pending := 0
	commit := func() error {
		pending = 0
		at.Index, at.Term = machine.Applied()
		var batches []*store.Batch
		if rows := machine.TakeBatch(); rows != nil {
			batches = append(batches, rows)
		}
		if err := m.Store.Commit(at, batches...); err != nil {
			return err
		}
		machine.MarkStored(machine.Revision())
		return ctx.Err()
	}
	last, err := m.Log.LastIndex()
	if err != nil {
		return at, 0, members, err
	}
	o.Progress("applying the WAL")
	applied, _ := machine.Applied()
	err = eachEntryAfter(m.Log, applied, last, func(e *raftpb.Entry) error {
		in, err := new(state.Slot).DecodeEntry(e)
		if err == nil {
			err = machine.Apply(in).Fatal
		}
		pending += len(e.GetData())
		if err != nil || pending < replayBytes {
			return err
		}
		return commit()
	})
	if err == nil {
		err = commit()
	}
	return at, machine.Revision(), machine.Members().View(), err
}

// restartWAL makes the WAL start after the database's last entry.
func (m *Member) restartWAL(o *Options, at store.ConsistentIndex, members member.View) error {
	if m.Log.Start().Index == at.Index {
		return nil
	}
	log := m.Log
	m.Log = nil
	if err := errors.Join(markSnapshot(log, m.SnapDir, at, members), log.Close()); err != nil {
		return err
	}
	return m.openLog(o)
}

// markSnapshot records that the database has all entries up to at. The members must all be voters.
func markSnapshot(log *wal.Log, snapDir string, at store.ConsistentIndex, members member.View) error {
	conf := &raftpb.ConfState{Voters: members.ConfState().GetVoters()} // etcd's restore also writes only the voters
	err := wal.WriteSnap(snapDir, &raftpb.Snapshot{
		Data:     members.Tree(),
		Metadata: &raftpb.SnapshotMetadata{Index: &at.Index, Term: &at.Term, ConfState: conf},
	})
	if err != nil {
		return err
	}
	return log.MarkSnapshot(wal.Snapshot{Index: at.Index, Term: at.Term, ConfState: conf})
}
