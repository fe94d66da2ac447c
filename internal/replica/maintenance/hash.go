package maintenance

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"

	"kvd/internal/base/parallel"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

// OwnHash returns this member's hash at a revision, or at the newest revision if rev is 0. It
// returns the errors of mvcc.View.HashKV and of flush.
func OwnHash(ctx context.Context, view func() *state.View, flush func(context.Context) error, rev int64) (member.Hash, error) {
	for {
		v := view()
		if err := flush(ctx); err != nil {
			return member.Hash{}, err
		}
		h, err := viewHash(v, rev)
		// After ErrViewTooOld, a compaction has invalidated the view, so retry with a newer one.
		if !errors.Is(err, mvcc.ErrViewTooOld) || ctx.Err() != nil {
			return h, err
		}
	}
}

func viewHash(v *state.View, rev int64) (member.Hash, error) {
	hash, compacted, at, err := v.Keys.HashKV(rev)
	if err != nil {
		return member.Hash{}, err
	}
	return member.Hash{Hash: hash, Revision: v.Keys.Revision(), Compacted: compacted, At: at}, nil
}

// hashResult is the result of requesting one member's hash.
type hashResult struct {
	member member.Member
	hash   member.Hash
	err    error
	// diverged is true if the member's revisions show that its data differs. It may then have no
	// revision in common with this member, and therefore no comparable hash.
	diverged bool
}

func (r hashResult) comparable(own member.Hash) bool { return r.err == nil && r.hash.Comparable(own) }

func (r hashResult) differs(own member.Hash) bool {
	return r.comparable(own) && r.hash.Hash != own.Hash
}

// requestHashes requests the members' hashes at rev.
func requestHashes(ctx context.Context, others Others, of []member.Member, rev int64) []hashResult {
	return parallel.Map(of, func(m member.Member) hashResult {
		h, err := others.HashKV(ctx, m, rev)
		return hashResult{member: m, hash: h, err: err}
	})
}

// errMayBeCompacting means that a member's hash differs for a reason that need not be corruption.
var errMayBeCompacting = errors.New("no key exists, so the member's hash may include records that its compaction has not removed yet")

// excludeCompacting sets an error on each result whose mismatch may only mean that the member is
// still compacting. The argument "own" is this member's hash of v.
//
// Only etcd is affected; see IsUnreliableOnEtcd. A member that reports a history is known to run kvd.
func excludeCompacting(ctx context.Context, others Others, v *state.View, own member.Hash, results []hashResult) []hashResult {
	if !own.IsUnreliableOnEtcd(v.Keys.LiveKeys() == 0) {
		return results
	}
	return parallel.Map(results, func(a hashResult) hashResult {
		if !a.differs(own) {
			return a
		}
		if r, err := others.Report(ctx, a.member); err != nil || !r.History.Applied.Known() {
			a.err = errMayBeCompacting
		}
		return a
	})
}

// lacksRevision reports whether a member has not reached own.At even after it has applied all committed
// entries. It also works for etcd members, which report no history.
func lacksRevision(ctx context.Context, others Others, a hashResult, own member.Hash) bool {
	wasBehind := errors.Is(a.err, mvcc.ErrFuture) || a.err == nil && a.hash.At < own.At
	if !wasBehind || others.Barrier(ctx, a.member) != nil {
		return false
	}
	_, err := others.HashKV(ctx, a.member, own.At)
	return errors.Is(err, mvcc.ErrFuture)
}

// tally records which data each compared member has.
type tally map[member.ID]tallyEntry

type tallyEntry struct {
	hash   int64 // or noHash
	isCopy bool  // the member is an unverified copy
}

// noHash stands for the data of a member that has diverged. Two such members need not have the same data.
const noHash = -1

// newTally records the results that are comparable with the hash own. Whether this member, self, is a copy
// is an argument, because only the hashes from other members say so.
func newTally(self member.ID, selfIsCopy bool, own member.Hash, results []hashResult) tally {
	t := tally{}
	for _, a := range results {
		switch id := a.member.ID; {
		case a.diverged:
			t[id] = tallyEntry{hash: noHash}
		case a.comparable(own):
			t[id] = tallyEntry{hash: int64(a.hash.Hash), isCopy: a.hash.Unverified || id == self && selfIsCopy}
		}
	}
	return t
}

// split returns the given members that have the hash, and those that have other data.
func (t tally) split(members []member.Member, hash int64) (same, differ []member.Member) {
	for _, m := range members {
		switch theirs, compared := t[m.ID]; {
		case compared && theirs.hash == hash:
			same = append(same, m)
		case compared:
			differ = append(differ, m)
		}
	}
	return same, differ
}

// confirms reports whether the voters show that the data with this hash is correct. It is the only
// function that decides so.
//
// A quorum of them must have the data. A copy only repeats what its source says, so it counts only if
// all voters agree, and it therefore cannot outvote an intact one.
func (t tally) confirms(voters []member.Member, hash int64) bool {
	same, _ := t.split(voters, hash)
	if len(same) < len(voters) {
		same = slices.DeleteFunc(same, func(m member.Member) bool { return t[m.ID].isCopy })
	}
	return hash != noHash && isQuorum(same, voters)
}

// checkResult is the outcome of a corruption check.
type checkResult struct {
	compared int // number of peers whose data was compared with this member's
	// corrupt lists the members to raise an alarm for, in ascending order. It is empty if all agree,
	// and holds only 0, for the whole cluster, if nothing shows which data is correct.
	corrupt []member.ID
	// inQuorum is true if a quorum of the voters has this member's data when all copies are counted.
	inQuorum bool
}

func (r checkResult) undecided() bool { return slices.Contains(r.corrupt, 0) }

// compareHashes finds the members whose data differs from the data that the voters confirm. Learners have no
// say, and neither has the only voter.
func compareHashes(members []member.Member, self member.ID, selfIsCopy bool, own member.Hash, results []hashResult) checkResult {
	t := newTally(self, selfIsCopy, own, append(slices.Clip(results), hashResult{member: member.Member{ID: self}, hash: own}))
	voters := member.Voters(members)
	same, differ := t.split(members, int64(own.Hash))
	r := checkResult{compared: len(t) - 1, inQuorum: isQuorum(same, voters)}
	if len(differ) == 0 {
		return r
	}
	r.corrupt = []member.ID{0}
	for _, correct := range t {
		if len(voters) >= 2 && t.confirms(voters, correct.hash) {
			maps.DeleteFunc(t, func(_ member.ID, theirs tallyEntry) bool { return theirs.hash == correct.hash })
			r.corrupt = slices.Sorted(maps.Keys(t))
			break
		}
	}
	return r
}

// logResults logs each result that does not match this member's hash. An operator needs the hashes
// to repair the cluster.
func logResults(log *slog.Logger, own member.Hash, results []hashResult) {
	for _, a := range results {
		log := log.With("remote-peer-id", a.member.ID.String(), "revision", own.At, "compact-revision", own.Compacted)
		switch {
		case a.err != nil:
			log.Warn("cannot fetch hash from remote peer", "error", a.err)
		case a.differs(own):
			log.Error("found different hash values from remote peer", "local-member-hash", own.Hash, "remote-peer-hash", a.hash.Hash)
		case !a.comparable(own):
			log.Info("skipped a hash that covers other revisions",
				"remote-peer-revision", a.hash.At, "remote-peer-compact-revision", a.hash.Compacted)
		}
	}
}
