package offline

import (
	"errors"
	"fmt"
	"os"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// checkWAL first reads the WAL as a starting member would. It then checks every record of every
// segment, including those that a member does not need.
func (c *checker) checkWAL() error {
	health, err := wal.Check(c.WAL, wal.Options{})
	damage, damaged := errors.AsType[*wal.CorruptError](err)
	switch {
	case errors.Is(err, vfs.ErrLocked):
		return fmt.Errorf("%w: another process is writing to the WAL in %s; stop it first", datadir.ErrHeld, c.WAL)
	case damaged:
		c.addDamage(SeverityError, damage)
		return nil
	case errors.Is(err, wal.ErrNotFound), errors.Is(err, os.ErrNotExist):
		c.add(SeverityError, c.WAL, "put the WAL back; otherwise "+remedyReplace, "the WAL is missing")
		return nil
	case err != nil:
		c.add(SeverityError, c.WAL, remedyReplace, "%v", err)
		return nil
	}
	c.health = &health
	c.Member = member.ID(health.Identity.Member).String()
	c.Cluster = member.ClusterID(health.Identity.Cluster).String()
	c.First = health.Start.Index + 1
	c.Last = health.Last
	c.Commit = health.State.Commit
	if health.Torn != "" {
		c.add(SeverityNote, c.WAL, "start the member: it truncates the incomplete record, which was never acknowledged",
			"a crash left a torn write at the end of the WAL: %s", health.Torn)
	}
	c.checkRecords(&health)
	return nil
}

func (c *checker) addDamage(severity Severity, d *wal.CorruptError) {
	where := d.File
	if d.Offset >= 0 {
		where = fmt.Sprintf("%s at offset %d", d.File, d.Offset)
	}
	c.add(severity, where, d.Remedy, "%s", d.Reason)
}

// checkRecords checks every record in the WAL.
func (c *checker) checkRecords(h *wal.Health) {
	p := &walChecker{c: c, needed: h.Start.Index}
	err := wal.Dump(c.WAL, func(r wal.Record) error {
		p.checkRecord(r)
		return nil
	})
	damage, damaged := errors.AsType[*wal.CorruptError](err)
	switch {
	case err == nil, h.Torn != "" && p.last >= h.Last:
	case damaged: // the records that a member needs were already found intact
		damage.Remedy = "start the member: it no longer needs this part of the WAL, and eventually removes it"
		c.addDamage(SeverityWarning, damage)
	default:
		c.add(SeverityWarning, c.WAL, "", "%v", err)
	}
}

// walChecker checks the content of WAL records.
type walChecker struct {
	c      *checker
	needed uint64 // a member needs only the entries after this index
	last   uint64 // index of the previous entry
	term   uint64
	errors int
}

// maxErrors limits the number of findings of one kind that are listed.
const maxErrors = 10

func (w *walChecker) addError(r *wal.Record, format string, args ...any) {
	w.errors++
	if w.errors > maxErrors {
		return
	}
	where := fmt.Sprintf("%s at offset %d", r.File, r.Offset)
	if r.Entry != nil && r.Entry.GetIndex() <= w.needed {
		w.c.add(SeverityWarning, where, "", format, args...)
		return
	}
	w.c.add(SeverityError, where, remedyReplace, format, args...)
}

func (w *walChecker) checkRecord(r wal.Record) {
	switch r.Kind {
	case wal.KindState:
		if r.State.Term < w.term {
			w.addError(&r, "the term decreases from %d to %d", w.term, r.State.Term)
		}
		w.term = max(w.term, r.State.Term)
	case wal.KindSnapshot:
		w.last = max(w.last, r.Snapshot.Index)
	case wal.KindEntry:
		w.checkEntry(&r)
	}
}

func (w *walChecker) checkEntry(r *wal.Record) {
	e := r.Entry
	if w.last > 0 && e.GetIndex() > w.last+1 {
		w.addError(r, "entry %d follows entry %d", e.GetIndex(), w.last)
	}
	w.last = e.GetIndex()
	if err := checkDecodable(e); err != nil {
		w.addError(r, "entry %d: %v", e.GetIndex(), err)
	}
}

// checkDecodable returns an error if a member could not decode the entry.
func checkDecodable(e *raftpb.Entry) error {
	switch e.GetType() {
	case raftpb.EntryNormal:
		if len(e.GetData()) == 0 {
			return nil
		}
		_, _, err := state.Decode(e.GetData())
		return err
	case raftpb.EntryConfChange:
		cc := &raftpb.ConfChange{}
		if err := proto.Unmarshal(e.GetData(), cc); err != nil {
			return err
		}
		_, err := member.ParseChange(cc)
		return err
	}
	return fmt.Errorf("it has type %v, which members never write", e.GetType())
}
