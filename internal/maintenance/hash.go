package maintenance

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"

	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/state"
)

// OwnHash returns this member's hash at a revision, or at the newest revision if rev is 0. It
// returns the errors of mvcc.View.HashKV and of flush.
func OwnHash(ctx context.Context, view func() *state.View, flush func(context.Context) error, rev int64) (member.Hash, error) {
	for {
		v := view()
		if err := flush(ctx); err != nil {
			return member.Hash{}, err
		}
		h, err := hashOf(v, rev)
		// After ErrViewTooOld, a compaction has invalidated the view, so retry with a newer one.
		if !errors.Is(err, mvcc.ErrViewTooOld) || ctx.Err() != nil {
			return h, err
		}
	}
}

func hashOf(v *state.View, rev int64) (member.Hash, error) {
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

func (a hashResult) comparable(own member.Hash) bool { return a.err == nil && a.hash.Comparable(own) }

func (a hashResult) differs(own member.Hash) bool {
	return a.comparable(own) && a.hash.Hash != own.Hash
}

// askHashes requests the members' hashes at rev.
func askHashes(ctx context.Context, others Others, of []member.Member, rev int64) []hashResult {
	return each(of, func(m member.Member) hashResult {
		h, err := others.HashKV(ctx, m, rev)
		return hashResult{member: m, hash: h, err: err}
	})
}

// errMayBeCompacting means that a member's hash differs for a reason that need not be corruption.
var errMayBeCompacting = errors.New("no key exists, so the member's hash may include records that its compaction has not removed yet")

// excludeCompacting sets an error on each result whose mismatch may only mean that the member is
// still compacting. The argument "own" is this member's hash of v.
//
// While the keyspace is empty, etcd hashes every row that its compaction has not removed yet, and
// nothing shows when the compaction has finished. kvd returns the final hash immediately. A member
// that reports a history is known to run kvd.
func excludeCompacting(ctx context.Context, others Others, v *state.View, own member.Hash, results []hashResult) []hashResult {
	if v.Keys.LiveKeys() > 0 || own.Compacted <= 0 {
		return results
	}
	return each(results, func(a hashResult) hashResult {
		if !a.differs(own) {
			return a
		}
		if r, err := others.Report(ctx, a.member); err != nil || !r.History.Applied.Known() {
			a.err = errMayBeCompacting
		}
		return a
	})
}

// lacks reports whether a member has not reached own.At even after it has applied all committed
// entries. It also works for etcd members, which report no history.
func lacks(ctx context.Context, others Others, a hashResult, own member.Hash) bool {
	wasBehind := errors.Is(a.err, mvcc.ErrFuture) || a.err == nil && a.hash.At < own.At
	if !wasBehind || others.Barrier(ctx, a.member) != nil {
		return false
	}
	_, err := others.HashKV(ctx, a.member, own.At)
	return errors.Is(err, mvcc.ErrFuture)
}

// verdict is the outcome of comparing the members' data.
type verdict struct {
	compared int // number of peers whose data was compared with this member's
	// corrupt lists the members to raise an alarm for, in ascending order. It is empty if all agree,
	// and holds only 0, for the whole cluster, if nothing shows which data is correct.
	corrupt []member.ID
}

func (v verdict) undecided() bool { return slices.Contains(v.corrupt, 0) }

// judge decides which members have the wrong data. It is the only function that does.
//
// Data is correct if a quorum of the voters has it, and at least two. Learners and unverified copies
// can be found corrupt, but have no say, because a copy only repeats what its source says.
func judge(members []member.Member, self member.ID, own member.Hash, results []hashResult) (v verdict) {
	const diverged = -1 // differs from every hash
	data := map[member.ID]int64{self: int64(own.Hash)}
	isCopy := map[member.ID]bool{self: own.Unverified}
	for _, a := range results {
		isCopy[a.member.ID] = a.hash.Unverified
		switch {
		case a.diverged:
			data[a.member.ID] = diverged
		case a.comparable(own):
			data[a.member.ID] = int64(a.hash.Hash)
		}
	}
	v.compared = len(data) - 1
	versions := slices.Compact(slices.Sorted(maps.Values(data)))
	if len(versions) == 1 {
		return v
	}
	correct := slices.IndexFunc(versions, func(version int64) bool {
		return member.FormQuorum(members, func(m member.Member) bool {
			its, compared := data[m.ID]
			return compared && its == version && !isCopy[m.ID]
		})
	})
	if correct < 0 || len(member.Voters(members)) < 2 {
		v.corrupt = []member.ID{0}
		return v
	}
	maps.DeleteFunc(data, func(_ member.ID, its int64) bool { return its == versions[correct] })
	v.corrupt = slices.Sorted(maps.Keys(data))
	return v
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
			log.Info("skipped a hash that covers other revisions", "remote-peer-revision", a.hash.At, "remote-peer-compact-revision", a.hash.Compacted)
		}
	}
}
