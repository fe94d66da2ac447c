package maintenance

import (
	"context"
	"errors"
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

// ownHash returns this member's hash at the newest revision, and the view that was hashed.
func (c *checker) ownHash(ctx context.Context) (h member.Hash, of *state.View, err error) {
	h, err = OwnHash(ctx, func() *state.View { of = c.Member.View(); return of }, c.Member.Flush, 0)
	return h, of, err
}

// hashResult is the result of requesting one member's hash.
type hashResult struct {
	member member.Member
	hash   member.Hash
	err    error
}

func (a hashResult) comparable(own member.Hash) bool { return a.err == nil && a.hash.Comparable(own) }

func (a hashResult) differs(own member.Hash) bool {
	return a.comparable(own) && a.hash.Hash != own.Hash
}

// hashes requests the members' hashes at rev.
func (c *checker) hashes(ctx context.Context, of []member.Member, rev int64) []hashResult {
	ctx, cancel := context.WithTimeout(ctx, c.o.HashTimeout)
	defer cancel()
	return askHashes(ctx, c.Others, of, rev)
}

// errNotCompacted means that a member has not reached the compaction, so its hash is not
// comparable.
var errNotCompacted = errors.New("the member has not compacted to this revision yet")

// compacted is like hashes, but excludes the members that have not compacted to rev. If the
// keyspace is empty, such a member returns a different hash without being corrupt.
func (c *checker) compacted(ctx context.Context, of []member.Member, rev int64) []hashResult {
	newest := c.hashes(ctx, of, 0) // unlike the hash at rev, this reveals each member's last compaction
	results := c.hashes(ctx, of, rev)
	for i, n := range newest {
		switch {
		case n.err != nil:
			results[i].err = n.err
		case n.hash.Compacted < rev:
			results[i].err = errNotCompacted
		}
	}
	return results
}

func askHashes(ctx context.Context, others Others, of []member.Member, rev int64) []hashResult {
	return each(of, func(m member.Member) hashResult {
		h, err := others.HashKV(ctx, m, rev)
		return hashResult{m, h, err}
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
		if a.err != nil || a.hash.Compacted != own.Compacted || a.hash.Hash == own.Hash {
			return a
		}
		if r, err := others.Report(ctx, a.member); err != nil || !r.History.Applied.Known() {
			a.err = errMayBeCompacting
		}
		return a
	})
}

// verdict is the outcome of comparing the members' hashes.
type verdict struct {
	compared int // number of peers whose hashes were comparable with this member's
	agreed   bool
	decided  bool        // a majority of all members has the same hash
	bad      []member.ID // members whose hash differs from the majority's, in ascending order
}

// judge compares hashes of one revision. Only hashes with the same compacted revision are
// comparable. A hash is considered correct if a majority of all members has it. The argument size
// is the number of members, including those that did not respond.
func judge(self member.ID, own member.Hash, results []hashResult, size int) verdict {
	groups := map[uint32][]member.ID{own.Hash: {self}}
	compared := 0
	for _, a := range results {
		if a.err != nil || a.hash.Compacted != own.Compacted {
			continue
		}
		compared++
		groups[a.hash.Hash] = append(groups[a.hash.Hash], a.member.ID)
	}
	v := verdict{compared: compared, agreed: len(groups) == 1}
	for hash, ids := range groups {
		if len(ids) > size/2 {
			v.decided = true
			delete(groups, hash) // the remaining groups are corrupt
			break
		}
	}
	if !v.agreed && v.decided {
		for _, ids := range groups {
			v.bad = append(v.bad, ids...)
		}
		slices.Sort(v.bad)
	}
	return v
}

// accused returns the IDs to raise an alarm for: the members that differ from the majority, or 0,
// for the whole cluster, if the members disagree and there is no majority.
func (v verdict) accused() []member.ID {
	if !v.agreed && !v.decided {
		return []member.ID{0}
	}
	return v.bad
}

// findings is the set of members that a check has found to be corrupt.
type findings map[member.ID]bool

func (f findings) add(ids ...member.ID) {
	for _, id := range ids {
		f[id] = true
	}
}

func (f findings) sorted() []member.ID { return slices.Sorted(maps.Keys(f)) }
