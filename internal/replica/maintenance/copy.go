package maintenance

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

var (
	// ErrCopyDiffers means that a member's data differs from a voter's, and that no quorum confirms
	// it. Only an operator can tell which data is correct.
	ErrCopyDiffers = errors.New("the data differs")
	// errNotCompared means that too few hashes were comparable. A later attempt may succeed.
	errNotCompared = errors.New("the data has not been compared")
)

const (
	// verifyInterval is the interval between a member's attempts to verify its data or to become a voter.
	verifyInterval = time.Second
	// minRehashPause is the least time until data that has not been confirmed is hashed again.
	minRehashPause = 10 * time.Second
)

// comparison is the result of comparing a member's data with the other members' data.
type comparison struct {
	err         error         // why the member must not be promoted
	isConfirmed bool          // tally.confirms holds, so the member no longer counts as a copy
	took        time.Duration // time spent on hashing
	repeatAt    time.Time
}

// comparisons holds the last comparison of each member whose data has not been confirmed.
type comparisons struct {
	mu   sync.Mutex // held during a comparison, so that only one at a time reads all data
	last map[member.ID]comparison
}

// VerifyCopy returns no error if the given member may be promoted: its data matches the data of a member other
// than its source, and no voter contradicts it unless a quorum confirms it. Any member may call it, for
// itself or for another one. It is safe for concurrent use.
//
// A new member gets its data from one voter, whose disk may have damaged it. Nothing records which voter
// that was, so two members must match, unless there is only one voter. Those may be copies themselves. The
// member then gets its vote in Raft, but no say in a corruption check until tally.confirms its data, which
// isConfirmed reports.
//
// The call makes the members read all their data, so it can take minutes, and needs no deadline. A
// caller may repeat it at any rate: it gets the same result until a pause has passed. The error's
// text is stable and suits a notice. If it wraps ErrCopyDiffers, it ends with a remedy.
func (m *Manager) VerifyCopy(ctx context.Context, id member.ID) (isConfirmed bool, err error) {
	all := &m.comparisons
	all.mu.Lock()
	defer all.mu.Unlock()
	last := all.last[id]
	if time.Now().Before(last.repeatAt) {
		return false, last.err
	}
	delete(all.last, id)
	snapshot := m.env.marker.snapshot()
	applied := m.env.Member.View().Applied
	// A large database gets more time at each attempt.
	c := m.env.compareCopy(ctx, id, max(m.env.options.HashTimeout, 2*last.took))
	switch {
	case c.isConfirmed && id == m.env.ID && applied >= snapshot:
		return true, m.env.marker.clear(snapshot)
	case c.isConfirmed, ctx.Err() != nil:
		return c.isConfirmed, c.err
	case errors.Is(c.err, errNotCompared):
		c.repeatAt = time.Now().Add(c.took)
	default:
		c.repeatAt = time.Now().Add(max(pauseFactor*c.took, minRehashPause))
	}
	if all.last == nil {
		all.last = map[member.ID]comparison{}
	}
	all.last[id] = c
	return false, c.err
}

// compareCopy makes one attempt of VerifyCopy.
func (e *env) compareCopy(ctx context.Context, id member.ID, limit time.Duration) comparison {
	v := e.Member.View()
	copied, known := v.Members.Member(id)
	if !known {
		return comparison{err: member.ErrNotFound}
	}
	peers := others(v.Members.Members(), id)
	voters := member.Voters(peers)
	if len(voters) == 0 {
		return comparison{isConfirmed: true}
	}
	needed := min(len(voters), 2)
	notCompared := func(reason string) error {
		return fmt.Errorf("%w between %s and a member other than its source, because %s", errNotCompared, namesOf(copied), reason)
	}
	// Afterward, the members have the view's revision. No member hashes in vain while others are down.
	ready, absent := e.caughtUp(ctx, append(slices.Clone(peers), copied))
	if !contains(ready, id) || len(ready)-1 < needed {
		return comparison{err: notCompared("these members are down or behind: " + namesOf(absent...))}
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	began := time.Now()
	rev := member.Hash{At: v.Keys.Revision(), Compacted: v.Keys.Compacted()}.Request()
	results := parallel.Map(ready, func(m member.Member) (a hashResult) {
		a.member = m
		if m.ID == e.ID {
			a.hash, a.err = OwnHash(ctx, e.Member.View, e.Member.Flush, rev)
		} else {
			a.hash, a.err = e.Others.HashKV(ctx, m, rev)
		}
		return a
	})
	c := comparison{took: time.Since(began)}
	theirs := results[len(results)-1]
	if theirs.err != nil {
		c.err = notCompared("that member has not returned its hash")
		return c
	}
	t := newTally(e.ID, e.marker.isSet(), theirs.hash, excludeCompacting(ctx, e.Others, v, theirs.hash, results))
	hash := int64(theirs.hash.Hash)
	same, _ := t.split(peers, hash)
	_, differ := t.split(voters, hash)
	c.isConfirmed = t.confirms(voters, hash)
	switch {
	case c.isConfirmed:
	case len(differ) > 0:
		c.err = fmt.Errorf("%w between %s and %s, so one of them, or the member that it was copied from, is corrupt; "+
			"run 'kvctl doctor', and replace the members whose data is wrong", ErrCopyDiffers, namesOf(copied), namesOf(differ...))
	case len(same) < needed:
		c.err = notCompared("their hashes were late or covered different revisions")
	}
	return c
}

// caughtUp returns the members that have applied everything that was committed before the call, and
// the other members, both in the given order.
func (e *env) caughtUp(ctx context.Context, members []member.Member) (ready, absent []member.Member) {
	ctx, cancel := context.WithTimeout(ctx, e.options.RequestTimeout)
	defer cancel()
	errs := parallel.Map(members, func(m member.Member) error {
		if m.ID == e.ID {
			return e.Member.Barrier(ctx)
		}
		return e.Others.Barrier(ctx, m)
	})
	for i, err := range errs {
		if err == nil {
			ready = append(ready, members[i])
		} else {
			absent = append(absent, members[i])
		}
	}
	return ready, absent
}

// copyMarker records that this member has received another member's database, and has not verified it
// yet. It is a file that holds the snapshot's index, so that a restart does not make a copy count. All
// methods are safe for concurrent use.
type copyMarker struct {
	path  string
	mu    sync.Mutex
	index uint64 // 0 if there is no marker
}

func readCopyMarker(path string) *copyMarker {
	text, err := bounded.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return &copyMarker{path: path}
	}
	index, _ := strconv.ParseUint(string(text), 10, 64) // An unreadable marker is still a marker.
	return &copyMarker{path: path, index: max(index, 1)}
}

func (c *copyMarker) snapshot() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.index
}

func (c *copyMarker) isSet() bool { return c.snapshot() > 0 }

func (c *copyMarker) set(index uint64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.index = max(c.index, index)
	return atomicfile.Write(c.path, strconv.AppendUint(nil, c.index, 10), atomicfile.Options{})
}

// clear removes the marker, unless a later snapshot has arrived since the given one.
func (c *copyMarker) clear(index uint64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.index == 0 || c.index != index {
		return nil
	}
	c.index = 0
	if err := os.Remove(c.path); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// MarkCopy must succeed before this member accepts the snapshot with the given index. The member's
// hash then cannot outvote another member's until VerifyCopy has confirmed it. It is safe for
// concurrent use.
func (m *Manager) MarkCopy(index uint64) error { return m.env.marker.set(index) }

// IsUnverifiedCopy reports whether MarkCopy has been called since this member last had its data confirmed.
// It is safe for concurrent use.
func (m *Manager) IsUnverifiedCopy() bool { return m.env.marker.isSet() }

// runVerification completes this member's joining, and then verifies each snapshot that it installs.
func (m *Manager) runVerification(ctx context.Context) {
	e := &m.env
	if e.Promote != nil || e.Joined != nil {
		m.waitForPromotion(ctx)
	}
	logged := ""
	for range clock.Polls(ctx, verifyInterval) {
		if snapshot := m.env.marker.snapshot(); snapshot == 0 || e.Member.View().Applied < snapshot {
			continue
		}
		_, err := m.VerifyCopy(ctx, e.ID)
		if err != nil && err.Error() != logged && ctx.Err() == nil {
			logged = err.Error()
			e.Logger.Warn("failed to verify the snapshot that this member has received; retrying", "error", err)
		}
	}
}

// waitForPromotion waits until this member has joined the cluster, promotes it if that is
// configured, and then calls Joined.
func (m *Manager) waitForPromotion(ctx context.Context) {
	e := &m.env
	defer e.Notices.Clear(health.Promotion)
	reason := ""
	for clock.Sleep(ctx, verifyInterval) == nil {
		self, known := e.Member.View().Members.Member(e.ID)
		switch {
		case !known || e.Member.Status().Leader == 0: // The member has not received the cluster's state yet.
			continue
		case !self.Learner || e.Promote == nil:
			e.Logger.Info("this member has joined the cluster", "learner", self.Learner)
			if e.Joined != nil {
				e.Joined()
			}
			return
		}
		err := m.promoteSelf(ctx, self)
		if err != nil && err.Error() != reason && ctx.Err() == nil {
			reason = err.Error()
			e.Logger.Info("this learner has not been promoted yet; retrying", "error", err)
		}
	}
}

// promoteSelf promotes this learner if it has caught up, has room for the data, and is a verified
// copy.
func (m *Manager) promoteSelf(ctx context.Context, self member.Member) error {
	e := &m.env
	if ready, _ := e.caughtUp(ctx, []member.Member{self}); len(ready) == 0 {
		return errors.New("it has not caught up with the leader")
	}
	if m.Undersized() {
		return errors.New(health.New(health.Undersized).WithRemedy())
	}
	if _, err := m.VerifyCopy(ctx, e.ID); err != nil {
		state := health.Waiting
		if errors.Is(err, ErrCopyDiffers) {
			state = health.Blocked
		}
		if ctx.Err() == nil {
			e.Notices.Post(health.Promotion, state, "this member stays a learner: "+err.Error())
		}
		return err
	}
	e.Notices.Clear(health.Promotion)
	ctx, cancel := context.WithTimeout(ctx, e.options.RequestTimeout)
	defer cancel()
	return e.Promote(ctx)
}
