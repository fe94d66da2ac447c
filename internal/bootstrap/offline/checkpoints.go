package offline

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/atomicfile"
	"kvd/internal/bootstrap"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// ClearCheckpoints clears the lease checkpoints of a stopped member that etcd is about to run. By default,
// etcd never clears one, and renews its lease only for the recorded time.
//
// Checkpoints that the database has yet to apply are cleared only if the member is alone in its cluster,
// because that takes a new WAL entry. Each of the two writes is atomic, and can only extend a lease, so an
// interrupted call can be repeated. Without checkpoints, nothing is written.
func (o *Options) ClearCheckpoints(ctx context.Context, at bootstrap.Options) (err error) {
	paths := at.Paths()
	file, err := o.open(ctx, paths.Database)
	if err != nil {
		return err
	}
	found, err := findCheckpoints(file, paths.Log)
	if err := errors.Join(err, file.Close()); err != nil || found.rows == nil && found.unapplied == nil {
		return err
	}
	file, release, err := o.openForWriting(ctx, at, store.Options{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, release()) }()
	found, err = findCheckpoints(file, paths.Log) // The member was not locked in between.
	if err == nil && found.rows != nil {
		err = file.Commit(found.applied, found.rows)
	}
	if err == nil && found.unapplied != nil {
		err = appendCommand(paths, &state.Request{
			Header:          &pb.RequestHeader{ID: 1}, // etcd requires an ID. No client waits for this one.
			LeaseCheckpoint: &pb.LeaseCheckpointRequest{Checkpoints: found.unapplied},
		})
	}
	return err
}

// checkpoints holds the changes that clear a member's checkpoints.
type checkpoints struct {
	applied   store.ConsistentIndex
	rows      *store.Batch          // nil if the database has no checkpoint
	unapplied []*pb.LeaseCheckpoint // nil if the WAL needs no new entry, or must not get one
}

func findCheckpoints(file *store.File, log string) (found checkpoints, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return found, err
	}
	defer reader.Close()
	found.applied = reader.ConsistentIndex()
	leases, err := lease.Load(reader)
	if err != nil {
		return found, err
	}
	if ids := leases.View().Checkpointed(); len(ids) > 0 {
		found.rows = &store.Batch{}
		for _, id := range ids {
			leases.Checkpoint(id, 0, found.rows)
		}
	}
	members, err := member.Load(reader)
	if err == nil && len(members.Members()) == 1 {
		found.unapplied, err = unappliedCheckpoints(log, found.applied.Index)
	}
	return found, err
}

// unappliedCheckpoints returns an empty checkpoint for each one that the WAL sets after the given index. It
// returns nil if the membership changes there, because another member may then have a longer log.
func unappliedCheckpoints(log string, applied uint64) (cleared []*pb.LeaseCheckpoint, err error) {
	changesMembers := false
	err = wal.Dump(log, func(r wal.Record) error {
		if r.Kind != wal.KindEntry || r.Entry.GetIndex() <= applied {
			return nil
		}
		if r.Entry.GetType() != raftpb.EntryNormal {
			changesMembers = true
			return nil
		}
		request, _, err := state.Decode(r.Entry.GetData())
		for _, c := range request.GetLeaseCheckpoint().GetCheckpoints() {
			if c.Remaining_TTL > 0 {
				cleared = append(cleared, &pb.LeaseCheckpoint{ID: c.ID})
			}
		}
		return err
	})
	if _, isCorrupt := errors.AsType[*wal.CorruptError](err); isCorrupt {
		err = nil // Opening the WAL repairs a torn write, and reports any other damage.
	}
	if changesMembers {
		return nil, err
	}
	return cleared, err
}

// appendCommand appends an entry to the WAL of a cluster's only member, which commits it at its next start.
func appendCommand(paths bootstrap.Paths, request *state.Request) (err error) {
	data, err := state.Encode(request, nil)
	if err != nil {
		return err
	}
	log, err := wal.Open(paths.Log, wal.Options{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close(), chownSegments(paths)) }()
	last, err := log.LastIndex()
	if err != nil {
		return err
	}
	term, err := log.Term(last)
	if err != nil {
		return err
	}
	return log.Append(nil, []*raftpb.Entry{{Type: raftpb.EntryNormal.Enum(), Term: &term, Index: new(last + 1), Data: data}}, true)
}

// chownSegments gives the WAL's segments the owner of the database, because root may have begun a new one.
func chownSegments(paths bootstrap.Paths) error {
	info, err := os.Stat(paths.Database)
	if err != nil {
		return err
	}
	segments, err := vfs.Glob(filepath.Join(paths.Log, "*.wal"))
	for _, path := range segments {
		err = errors.Join(err, os.Lchown(path, atomicfile.OwnerOf(info).UID, -1))
	}
	return err
}
