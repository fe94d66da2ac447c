package restore

import (
	"context"
	"errors"
	"slices"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/backup/target"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// HistoryQuery selects the lines of a key's history.
type HistoryQuery struct {
	Key      []byte
	Until    backup.PointInTime
	Limit    int // only this many of the newest lines; 0 for all
	NoValues bool
}

// KeyHistory visits the changes of a key and the gaps in the log, from the backup's oldest snapshot
// to a point in time. It reads everything before the first visit, because only a later generation
// shows which changes were discarded.
func (r *Reader) KeyHistory(ctx context.Context, q HistoryQuery, visit func(keyhistory.Line) error) error {
	plans, err := plansUntil(ctx, r.history, q.Until)
	if err != nil {
		return err
	}
	file, err := r.createUnlinked()
	if err != nil {
		return err
	}
	defer file.Close()
	t := &tracer{key: mvcc.Span{Key: q.Key}, to: destination{r.dir, r.createUnlinked}, list: newVersionList(file, q.NoValues)}
	if err := errors.Join(t.follow(ctx, plans, r.Progress), t.closeReplay()); err != nil {
		return err
	}
	return t.list.visit(q.Limit, visit)
}

// plansUntil returns a plan for each snapshot up to a point in time, oldest first. Each plan but the
// last ends at the next snapshot of its generation, or where its log ends.
func plansUntil(ctx context.Context, h *backup.History, until backup.PointInTime) ([]*Plan, error) {
	last, err := NewPlan(ctx, h, until)
	if err != nil {
		return nil, err
	}
	plans := []*Plan{last}
	number := h.Generation(last.Snapshot.Generation).Number
	for i := range h.Generations {
		g := &h.Generations[i]
		end := last.Snapshot.Last
		if g.Name != last.Snapshot.Generation {
			// Of two generations with the same number, the second has lost a race between two leaders.
			if g.Number >= number || len(g.Snapshots) == 0 {
				continue
			}
			if err := h.DropStrays(ctx, g); err != nil && !isUnreadable(err) {
				return nil, err
			}
			newest, _ := g.Newest()
			number, end = g.Number, newest.Last
		}
		for _, snapshot := range slices.Backward(g.Snapshots) {
			if g.Name == last.Snapshot.Generation && snapshot.Last >= last.Snapshot.Last {
				continue
			}
			p := &Plan{Snapshot: snapshot, Index: end, history: h, needsLog: true}
			p.Segments, err = g.Chain(snapshot, p.Index, 0)
			if gap, ok := errors.AsType[*backup.GapError](err); ok {
				p.Index = gap.Before.Last
				p.Segments, err = g.Chain(snapshot, p.Index, 0)
			}
			if err != nil {
				return nil, err
			}
			plans, end = append(plans, p), snapshot.Last
		}
	}
	slices.Reverse(plans)
	return plans, nil
}

// isUnreadable reports whether an error concerns only a part of a backup, such as a generation with
// another key, or objects that have expired since the listing.
func isUnreadable(err error) bool {
	return hasType[*backup.KeyError](err) || hasType[*backup.DamagedError](err) || hasType[*backup.GapError](err) ||
		errors.Is(err, target.ErrArchived) || errors.Is(err, target.ErrNotFound)
}

// tracer follows one key through a backup.
//
// It applies every entry, because only the state machine tells whether an entry has changed the key.
// A replay's file grows with its entries, so the tracer starts again from a later snapshot once
// the segments since the previous start are larger than that snapshot.
type tracer struct {
	key  mvcc.Span
	to   destination
	list *versionList

	replay   *replay // nil before the first snapshot, and after an error
	replayed int64   // size of the segments that replay has applied

	// reached is the end of what the list covers. Its time is no later than any following entry.
	reached    backup.Object
	handedOver bool   // the next generation begins exactly at reached
	unreadable string // why the log after reached could not be read, if that is why it ends there
}

// follow carries out the plans. If a plan other than the last is unreadable, it leaves a gap.
func (t *tracer) follow(ctx context.Context, plans []*Plan, progress Progress) error {
	const step = "reading the backup"
	var done, total int64
	for _, p := range plans {
		total += p.Snapshot.Size + sizeOf(p.Segments)
	}
	defer progress.report(step, total, total)
	for i, p := range plans {
		snapshotBytes, logBytes := p.Snapshot.Size, sizeOf(p.Segments)
		err := t.open(ctx, p, func(_ string, n, _ int64) { progress.report(step, done+min(n, snapshotBytes), total) })
		done += snapshotBytes
		if err == nil {
			t.handedOver = i+1 < len(plans) && t.replay.recorded && p.endAtSuccessor(plans[i+1].Snapshot)
			err = t.advance(ctx, p, func(_ string, n, of int64) { progress.report(step, done+logBytes*n/max(of, 1), total) })
		}
		done += logBytes
		if err == nil {
			continue
		}
		if i+1 == len(plans) || !isUnreadable(err) {
			return err
		}
		t.unreadable, t.handedOver = err.Error(), false
		if err := t.closeReplay(); err != nil {
			return err
		}
	}
	return nil
}

// endAtSuccessor ends a plan at the first snapshot of the next generation, if the plan's log overlaps
// with it, and reports whether it does. A Recorder continues a generation until the next has caught up.
func (p *Plan) endAtSuccessor(next backup.Object) bool {
	end := backup.LastOf(p.Snapshot, p.Segments)
	hasRevision := max(p.Snapshot.Revision, FirstRevision) <= next.Revision && next.Revision <= end.Revision
	if next.Generation == end.Generation || end.Time.Before(next.Time) || !hasRevision {
		return false
	}
	p.Revision = next.Revision
	return true
}

func (t *tracer) closeReplay() error {
	held := t.replay
	t.replay, t.replayed = nil, 0
	if held == nil {
		return nil
	}
	return held.close()
}

// covers reports whether the list has every change up to a snapshot.
func (t *tracer) covers(snapshot backup.Object) bool {
	return t.reached.Generation == snapshot.Generation && t.reached.Last >= snapshot.Last
}

// open brings the replay to the plan's snapshot. If no log has led there, it lists the changes that
// the snapshot still has, after a gap unless those are certainly all.
func (t *tracer) open(ctx context.Context, p *Plan, progress Progress) (err error) {
	if t.replay != nil && t.covers(p.Snapshot) && t.replayed <= p.Snapshot.Size {
		return nil
	}
	if err := t.closeReplay(); err != nil {
		return err
	}
	t.replay, err = p.load(ctx, t.to, progress)
	if err != nil {
		return err
	}
	t.replay.sweeps = true
	if t.covers(p.Snapshot) {
		return nil
	}
	if !t.handedOver {
		err = t.bridgeGap(p.Snapshot)
	}
	t.reached = p.Snapshot
	t.unreadable = ""
	return err
}

// bridgeGap lists what the replay's snapshot shows about the period since t.reached.
func (t *tracer) bridgeGap(snapshot backup.Object) error {
	keys := t.replay.machine.View().Keys
	kept, err := keptChanges(keys, t.key)
	if err != nil {
		return err
	}
	gap := keyhistory.Line{
		Change: keyhistory.Gap, Since: earlierOf(t.reached.Time, snapshot.Time), Time: snapshot.Time, Bound: true,
		Absent: t.list.exists && len(kept) == 0, Reason: t.unreadable,
	}
	var since time.Time
	isComplete := t.reached.Generation == "" && t.unreadable == "" && keys.Compacted() <= FirstRevision
	if t.reached.Generation == snapshot.Generation {
		since, isComplete = gap.Since, keys.Compacted() <= t.reached.Revision
		kept = slices.DeleteFunc(kept, func(l keyhistory.Line) bool { return l.Revision <= t.reached.Revision })
	} else if kept, err = t.list.beginGeneration(kept); err != nil {
		return err
	}
	if !isComplete {
		t.list.addGap(gap)
	}
	for _, line := range kept {
		line.Since, line.Time, line.Bound = since, snapshot.Time, true
		line.UserUnknown = keyhistory.NotInLog
		t.list.add(line)
	}
	return nil
}

// keptChanges returns the changes of a key that compactions have left, oldest first.
func keptChanges(keys *mvcc.View, key mvcc.Span) (all []keyhistory.Line, err error) {
	defer store.Catch(&err)
	from := max(keys.Compacted(), FirstRevision)
	oldest, err := keys.Range(mvcc.Query{Span: key, Revision: from})
	if err != nil {
		return nil, err
	}
	for _, kv := range oldest.KVs {
		line, err := lineOf(kv, false)
		if err != nil {
			return nil, err
		}
		all = append(all, line)
	}
	for next := (mvcc.Revision{Main: from}); next.Main <= keys.Revision(); {
		result, err := keys.Events(mvcc.EventQuery{Span: key, From: next, Revisions: 1024, Bytes: commitBytes})
		if err != nil {
			return nil, err
		}
		for _, group := range result.Groups {
			for _, e := range group.Events {
				line, err := lineOf(e.KV(), e.Delete())
				if err != nil {
					return nil, err
				}
				if len(all) == 0 || identityOf(line) != identityOf(all[0]) {
					all = append(all, line)
				}
			}
		}
		next = result.Next
	}
	return all, nil
}

// lineOf describes a change by its serialized KeyValue.
func lineOf(encoded []byte, deleted bool) (keyhistory.Line, error) {
	kv, err := mvcc.Parse(encoded)
	if deleted {
		return keyhistory.Line{Change: keyhistory.Deleted, Revision: kv.Mod, Cause: keyhistory.CauseUnknown}, err
	}
	line := keyhistory.Line{
		Change: keyhistory.Changed, Revision: kv.Mod, Created: kv.Create, Version: kv.Version, Lease: kv.Lease, Value: kv.Value,
	}
	if kv.Version == 1 {
		line.Change = keyhistory.Created
	}
	return line, err
}

// advance applies the plan's segments, and lists the changes of the key.
func (t *tracer) advance(ctx context.Context, p *Plan, progress Progress) error {
	var failure error
	err := p.applySegments(ctx, t.replay, p.Snapshot, progress, func(in state.Entry, at period, events []*mvcc.Event) {
		for _, event := range events {
			// If a damaged snapshot was replaced with an earlier one, the first entries are already listed.
			if in.Index <= t.reached.Last || !event.Touches(t.key) {
				continue
			}
			for e := range event.Within(t.key) {
				line, err := lineOf(e.KV(), e.Delete())
				failure = errors.Join(failure, err)
				line.Since, line.Time, line.Bound = at.since, at.until, !at.since.IsZero()
				t.attribute(&line, in.Request)
				t.list.add(line)
			}
		}
	})
	t.replayed += sizeOf(p.Segments)
	if index, _ := t.replay.machine.Applied(); index > t.reached.Last {
		t.reached.Last, t.reached.Revision, t.reached.Time = index, t.replay.machine.Revision(), t.replay.stamped
	}
	if err == nil {
		_, err = p.checkReached(t.replay)
	}
	return errors.Join(err, failure, t.list.err)
}

// attribute sets the user and the cause of a change from the request that has just made it.
func (t *tracer) attribute(line *keyhistory.Line, r *state.Request) {
	if t.replay.recorded { // A Recorder invents both the request and its user.
		line.UserUnknown = keyhistory.Recorded
		return
	}
	if t.replay.machine.View().Users.Enabled() {
		line.User = r.GetHeader().GetUsername()
	}
	if line.User == "" {
		line.UserUnknown = keyhistory.AuthDisabled
	}
	switch {
	case line.Change != keyhistory.Deleted:
	case r.LeaseRevoke == nil:
		line.Cause = keyhistory.CauseRequest
	case line.User == "" || line.User == auth.Root: // The leaders of both kvd and etcd revoke an expired lease as root.
		line.Cause, line.Lease = keyhistory.CauseLeaseEnded, r.LeaseRevoke.ID
		line.User, line.UserUnknown = "", keyhistory.LeaseEnded
	default:
		line.Cause, line.Lease = keyhistory.CauseLeaseRevoked, r.LeaseRevoke.ID
	}
}
