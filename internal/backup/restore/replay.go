package restore

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

const (
	// commitBytes is the size of the rows written in one commit.
	commitBytes = 4 << 20
	// collectBytes is how many bytes of pending rows may accumulate in the state machine before
	// they are collected. Collecting often keeps each batch small, so that appending to it copies
	// less.
	collectBytes = 64 << 10
	// sweepItems is how much is swept per collectBytes. It exceeds the number of events in those bytes.
	sweepItems = 2048
	// rebuildCache is the size of the cache for values that transactions compare.
	rebuildCache = 16 << 20
	// mappedBytes is the size of the rows that are read before their pages are unmapped.
	mappedBytes = 8 << 20
	// eventBytes estimates the size of an event's row beyond the bytes of its entry.
	eventBytes = 100
)

// replay applies entries to a database as a member does, but without Raft. A background goroutine
// commits the rows of earlier entries while later ones are applied.
//
// A replay never removes rows. Unless it sweeps, bulk deletions stay unsettled, which takes 16 bytes
// per key instead of an index entry with a history, and changes no result.
type replay struct {
	file        *store.File
	machine     *state.Machine
	batches     []*store.Batch                   // rows for the next commit
	bytes       int                              // size of batches
	uncollected int                              // estimated size of the rows still in the state machine
	writing     *commit                          // may be nil
	observe     func(state.Entry, []*mvcc.Event) // may be nil
	past        *stateHistory                    // nil if earlier states are not kept

	sweeps   bool      // free the memory of what the log has compacted; earlier views become invalid
	recorded bool      // see StateOptions.Recorded
	stamped  time.Time // of the last timestamp that the replay has passed, or else of its snapshot
}

// commit is a database commit in progress.
type commit struct {
	revision int64 // the last revision that it writes
	done     chan error
}

func newReplay(file *store.File, m backup.StateOptions) (_ *replay, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	r := &replay{file: file, recorded: m.Recorded}
	r.machine, err = state.Load(reader, file.Read, state.Options{
		Keys: mvcc.Options{CacheBytes: rebuildCache}, MinLeaseTTL: m.MinLeaseTTL, MaxLearners: m.MaxLearners,
	})
	return r, err
}

// openReplay opens the database at path. The caller must call close.
func openReplay(path string, o store.Options, m backup.StateOptions) (*replay, error) {
	file, err := store.Open(path, o)
	if err != nil {
		return nil, err
	}
	r, err := newReplay(file, m)
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return r, nil
}

func (r *replay) close() error { return errors.Join(r.endCommit(), r.file.Close()) }

// apply applies the entries that the database lacks. It stops after the entry with the given index.
// If revision is not 0, it also stops once the database reaches that revision.
func (r *replay) apply(all []*raftpb.Entry, index uint64, revision int64) (err error) {
	defer store.Catch(&err)
	var slot state.Slot
	for _, e := range all {
		applied, term := r.machine.Applied()
		if applied >= index || revision != 0 && r.machine.Revision() >= revision {
			return nil
		}
		if e.GetIndex() <= applied {
			continue
		}
		if e.GetTerm() < term {
			return fmt.Errorf("entry %d has term %d, but the previous entry has term %d: they belong to different logs",
				e.GetIndex(), e.GetTerm(), term)
		}
		in, err := slot.DecodeEntry(e)
		if err != nil {
			return err
		}
		if r.past != nil {
			r.past.record(r.machine, in)
		}
		out := r.machine.Apply(in)
		// max-learners may have been raised since the snapshot, so the cluster may have accepted a
		// learner that the replay rejects. That is harmless: no key, lease or user depends on the
		// membership, and a restore replaces it.
		if out.Fatal != nil && !errors.Is(out.Fatal, state.ErrUnknownMember) {
			return out.Fatal
		}
		want := int64(in.Request.GetHeader().GetID()) // in a recorded entry, the revision that it creates
		wrongRevision := want != 0 && want != r.machine.Revision()
		if r.recorded && in.Request != nil && (out.Err != nil || wrongRevision) {
			err := fmt.Errorf("entry %d, recorded from watch events, produces revision %d instead of %d",
				in.Index, r.machine.Revision(), want)
			return errors.Join(err, out.Err)
		}
		if r.observe != nil && len(out.Events) > 0 {
			r.observe(in, out.Events)
		}
		r.uncollected += len(e.GetData()) + eventBytes*len(out.Events)
		if r.uncollected >= collectBytes {
			r.collectRows()
		}
		if r.bytes >= commitBytes {
			if err := r.beginCommit(); err != nil {
				return err
			}
		}
	}
	return nil
}

// collectRows moves the state machine's pending rows to r.batches.
func (r *replay) collectRows() {
	if rows := r.machine.TakeBatch(); rows != nil {
		r.batches = append(r.batches, rows)
		r.bytes += rows.Bytes()
	}
	r.uncollected = 0
	if r.sweeps {
		r.machine.SkipHash()
		r.machine.Sweep(sweepItems, sweepItems)
		r.machine.TakeBatch() // Removing the rows would take longer than writing them did.
	}
}

// beginCommit waits for the previous commit, and then starts to commit the pending rows.
func (r *replay) beginCommit() error {
	if err := r.endCommit(); err != nil {
		return err
	}
	r.collectRows()
	rows := r.batches
	index, term := r.machine.Applied()
	c := &commit{r.machine.Revision(), make(chan error, 1)}
	r.batches = nil
	r.bytes = 0
	r.writing = c
	go func() {
		c.done <- func() (err error) {
			defer store.Catch(&err)
			return commitInParts(r.file, store.ConsistentIndex{Index: index, Term: term}, rows)
		}()
	}()
	return nil
}

// commitInParts writes batches in commits of limited size, because bbolt needs about 200 bytes per
// row until a commit ends, and one entry can delete millions of keys. Unlike a member's database,
// the file may hold half an entry in between: it is discarded unless the replay succeeds.
func commitInParts(file *store.File, at store.ConsistentIndex, batches []*store.Batch) error {
	part := &store.Batch{}
	for _, batch := range batches {
		for c := range batch.Changes {
			if c.Deleted {
				part.Delete(c.Bucket, bytes.Clone(c.Key))
			} else {
				part.Put(c.Bucket, bytes.Clone(c.Key), c.Value)
			}
			if part.Bytes() < commitBytes {
				continue
			}
			if err := file.Commit(at, part); err != nil {
				return err
			}
			part = &store.Batch{}
		}
	}
	return file.Commit(at, part)
}

// endCommit waits for the commit in progress, if any.
func (r *replay) endCommit() error {
	c := r.writing
	if c == nil {
		return nil
	}
	r.writing = nil
	if err := <-c.done; err != nil {
		return err
	}
	r.machine.MarkStored(c.revision)
	return nil
}
