package restore

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
)

// Change describes the key changes to search for.
type Change struct {
	Key     string
	Prefix  bool // match all keys that start with Key
	Deleted bool // match only deletions
}

// ParseChange parses "deleted KEY" or "changed KEY". A KEY that ends in a slash or an asterisk is a
// prefix.
func ParseChange(text string) (c Change, err error) {
	what, key, _ := strings.Cut(strings.TrimSpace(text), " ")
	c.Key = strings.TrimSpace(key)
	for _, star := range []string{"*", "…"} {
		if begin, found := strings.CutSuffix(c.Key, star); found {
			c.Key = begin
			c.Prefix = true
		}
	}
	c.Prefix = c.Prefix || strings.HasSuffix(c.Key, "/")
	c.Deleted = what == "deleted"
	if what != "deleted" && what != "changed" || c.Key == "" {
		return c, fmt.Errorf("%q is not a valid change; "+
			"use 'deleted KEY' or 'changed KEY', where a KEY that ends in / or * is a prefix", text)
	}
	return c, nil
}

func (c Change) String() string {
	what := "change of "
	key := fmt.Sprintf("%q", c.Key)
	if c.Deleted {
		what = "deletion of "
	}
	if c.Prefix {
		key = "a key with prefix " + key
	}
	return what + key
}

func (c Change) matches(e *mvcc.Event) bool {
	return (e.Key() == c.Key || c.Prefix && strings.HasPrefix(e.Key(), c.Key)) && (e.Delete() || !c.Deleted)
}

// Match is a change of keys, or a group of related changes.
type Match struct {
	Before      backup.PointInTime // the point in time just before the first change
	Revision    int64              // revision of the first change
	First, Last time.Time          // as precise as the backup's timestamps
	Key         string             // the first key that changed
	Changes     int
	Mass        bool // a mass deletion or a burst of overwrites, which stands out from its surroundings

	lastRevision int64
}

// Candidates holds the matches of a search, newest first.
type Candidates struct {
	All    []Match
	Chosen int // index in All of the most likely match
}

// lookBack is how far back a search looks for a mass change if it finds only ordinary changes.
const lookBack = time.Hour

// Before searches backward from a point in time for a change, and chooses the newest match. Under a
// prefix, it prefers the newest mass deletion or burst of overwrites.
func (r *Reader) Before(ctx context.Context, c Change, until backup.PointInTime) (found Candidates, err error) {
	p, err := NewPlan(ctx, r.history, until)
	if err != nil {
		return found, err
	}
	var steps []step
	var latest Match
	end := backup.LastOf(p.Snapshot, p.Segments).Time
	for {
		earlier := &changes{wanted: c, generation: p.Snapshot.Generation}
		observe := func(in state.Entry, at period, events []*mvcc.Event) {
			if !isMarked(in.Request.GetTxn()) {
				earlier.observe(in.Index, at.until, events)
			}
		}
		if err := r.rebuild(ctx, p, observe); err != nil {
			return found, err
		}
		steps = append(earlier.steps, steps...)
		begun := p.Snapshot.Time
		latest = cmp.Or(latest, earlier.latest)
		if latest.Changes > 0 {
			switch {
			case !c.Deleted:
				found = changeCandidates(latest, steps, end.Sub(begun))
			case c.Prefix:
				found = candidatesOf(steps, end.Sub(begun))
			default:
				found = deletionsOfKey(steps)
			}
			if !c.Prefix || found.settled(begun, end) {
				return found, nil
			}
		}
		p, err = planBefore(r.history, p)
		switch {
		case err == nil && p != nil:
		case latest.Changes > 0:
			return found, nil
		case err != nil:
			return found, fmt.Errorf("since %s there has been no %s; %w", begun.Format(time.RFC3339Nano), c, err)
		default:
			return found, fmt.Errorf("%w: since %s there has been no %s; a KEY is a prefix only if it ends in / or *, "+
				"and --at searches back from an earlier point in time", ErrNoPointInTime, begun.Format(time.RFC3339Nano), c)
		}
	}
}

// settled reports whether a search under a prefix can stop, because looking further back is
// unlikely to change the chosen match. begun and end bound the period searched so far.
func (c Candidates) settled(begun, end time.Time) bool {
	chosen := c.All[c.Chosen]
	if chosen.Mass {
		return chosen.First.Sub(begun) > burstPause
	}
	return chosen.First.Sub(begun) > groupGap && end.Sub(begun) >= lookBack
}

// planBefore returns the plan that leads from the previous snapshot to p's snapshot, or nil if the
// generation has no earlier snapshot.
func planBefore(h *backup.History, p *Plan) (_ *Plan, err error) {
	g := h.Generation(p.Snapshot.Generation)
	var before *backup.Object
	for i, s := range g.Snapshots {
		if s.Last < p.Snapshot.Last {
			before = &g.Snapshots[i]
		}
	}
	if before == nil {
		return nil, nil
	}
	earlier := &Plan{Snapshot: *before, Index: p.Snapshot.Last, history: h}
	earlier.Segments, err = g.Chain(*before, earlier.Index, 0)
	return earlier, err
}

// markVersion is an arbitrary number below every version of a key.
const markVersion = -0x6b7664

// Mark returns a comparison that is always true. Package putback adds it to its transactions so
// that they can be recognized in the log. A search skips such transactions. Otherwise, a command
// that undoes the latest change would undo its own work when it is repeated.
func Mark(key []byte) *pb.Compare {
	return &pb.Compare{
		Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER,
		TargetUnion: &pb.Compare_Version{Version: markVersion},
	}
}

func isMarked(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetCompare(), func(c *pb.Compare) bool { return c.GetVersion() == markVersion })
}
