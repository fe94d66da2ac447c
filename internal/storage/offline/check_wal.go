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
		c.damage(SeverityError, damage)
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
	c.records(&health)
	return nil
}

func (c *checker) damage(w Severity, d *wal.CorruptError) {
	where := d.File
	if d.Offset >= 0 {
		where = fmt.Sprintf("%s at offset %d", d.File, d.Offset)
	}
	c.add(w, where, d.Remedy, "%s", d.Reason)
}

// records checks every record in the WAL.
func (c *checker) records(h *wal.Health) {
	p := &walChecker{c: c, needed: h.Start.Index}
	err := wal.Dump(c.WAL, func(r wal.Record) error {
		p.record(r)
		return nil
	})
	damage, damaged := errors.AsType[*wal.CorruptError](err)
	switch {
	case err == nil, h.Torn != "" && p.last >= h.Last:
	case damaged: // the records that a member needs were already found intact
		damage.Remedy = "start the member: it no longer needs this part of the WAL, and eventually removes it"
		c.damage(SeverityWarning, damage)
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

func (p *walChecker) addError(r *wal.Record, format string, args ...any) {
	p.errors++
	if p.errors > maxErrors {
		return
	}
	where := fmt.Sprintf("%s at offset %d", r.File, r.Offset)
	if r.Entry != nil && r.Entry.GetIndex() <= p.needed {
		p.c.add(SeverityWarning, where, "", format, args...)
		return
	}
	p.c.add(SeverityError, where, remedyReplace, format, args...)
}

func (p *walChecker) record(r wal.Record) {
	switch r.Kind {
	case wal.KindState:
		if r.State.Term < p.term {
			p.addError(&r, "the term decreases from %d to %d", p.term, r.State.Term)
		}
		p.term = max(p.term, r.State.Term)
	case wal.KindSnapshot:
		p.last = max(p.last, r.Snapshot.Index)
	case wal.KindEntry:
		p.entry(&r)
	}
}

func (p *walChecker) entry(r *wal.Record) {
	e := r.Entry
	if p.last > 0 && e.GetIndex() > p.last+1 {
		p.addError(r, "entry %d follows entry %d", e.GetIndex(), p.last)
	}
	p.last = e.GetIndex()
	if err := decodable(e); err != nil {
		p.addError(r, "entry %d: %v", e.GetIndex(), err)
	}
}

// decodable returns an error if a member could not decode the entry.
func decodable(e *raftpb.Entry) error {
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
