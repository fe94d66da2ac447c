package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/internal/member"
	"kvd/internal/mvcc"
)

// Members that have different revisions at the same log index may have no revision in common, and
// therefore no hashes to compare. The checks in this file detect such members by their revisions.

// lacks reports whether a member has not reached rev even after it has applied all committed
// entries. It also works for etcd members, which do not send the X-Kvd-History header.
func lacks(ctx context.Context, others Others, m member.Member, rev int64) bool {
	if others.Barrier(ctx, m) != nil {
		return false
	}
	_, err := others.HashKV(ctx, m, rev)
	return errors.Is(err, mvcc.ErrFuture)
}

// diverged returns the members whose revisions are inconsistent with those of this member, the
// leader. The parameter "results" holds the other members' hashes at own.At. After collecting them,
// the caller must pass a barrier and read this member's state again, which it supplies as "now".
func diverged(ctx context.Context, p *Dependencies, results []hashResult, own, now member.Hash) (ids []member.ID) {
	for i, why := range each(results, func(a hashResult) string {
		if a.err != nil && !errors.Is(a.err, mvcc.ErrCompacted) && !errors.Is(a.err, mvcc.ErrFuture) {
			return "" // the member is unreachable
		}
		if r, err := p.Others.Report(ctx, a.member); err == nil && r.Cluster == p.Cluster {
			if history := p.History(); history.Contradicts(r.History) {
				return fmt.Sprintf("the member has %s, but the leader has %s", r.History, history)
			}
		}
		switch {
		case errors.Is(a.err, mvcc.ErrCompacted) && now.Compacted < own.At:
			return fmt.Sprintf("the member has compacted revision %d, but the cluster has not", own.At)
		case errors.Is(a.err, mvcc.ErrFuture) && lacks(ctx, p.Others, a.member, own.At):
			return fmt.Sprintf("the member has applied all entries, but has not reached revision %d", own.At)
		}
		return ""
	}) {
		if why != "" {
			p.Logger.Error("a member's revisions have diverged from the leader's: "+why, "leader-id", p.ID.String(), "remote-peer-id", results[i].member.ID.String())
			ids = append(ids, results[i].member.ID)
		}
	}
	return ids
}

// blame returns the IDs that should get an alarm. The parameter "apart" lists the members that have
// diverged from self. If a majority agrees with self, blame returns the diverged members. If the
// diverged members are the majority, it returns self. Otherwise it returns 0, which stands for the
// whole cluster.
func blame(self member.ID, apart []member.ID, results []hashResult, size int) []member.ID {
	with := 1
	for _, a := range results {
		if a.err == nil && !slices.Contains(apart, a.member.ID) {
			with++
		}
	}
	switch {
	case len(apart) == 0 || with > size/2:
		return apart
	case len(apart) > size/2:
		return []member.ID{self}
	}
	return []member.ID{0}
}

// checkNotAhead returns an error if this member has applied entries that its running cluster never
// committed. Such a member would win the next election and spread its diverged data.
func (s *Start) checkNotAhead(ctx context.Context, self Standing, reports map[member.ID]member.Report, results []hashResult) error {
	voters, up := 0, 0
	for _, m := range self.Members {
		if !m.Learner {
			voters++
			_, listed := reports[m.ID].Member(s.ID)
			if listed && reports[m.ID].Cluster == s.Cluster {
				up++
			}
		}
	}
	if voters < 2 || up <= voters/2 { // Without a quorum, the commit index is unknown.
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.AskTimeout)
	defer cancel()
	at := self.History.Applied
	for i, ahead := range each(results, func(a hashResult) bool { return s.isAheadOf(ctx, a, reports[a.member.ID], at) }) {
		if ahead {
			peer := results[i].member
			return self.fatalError(ErrHistory, []string{fmt.Sprintf("%s%s has applied everything that its cluster has committed, but has not reached %s",
				describe(peer), bracketed(reports[peer.ID].History), at)})
		}
	}
	return nil
}

func (s *Start) isAheadOf(ctx context.Context, a hashResult, r member.Report, at member.Position) bool {
	_, listed := r.Member(s.ID)
	switch {
	case !listed || r.Cluster != s.Cluster:
		return false
	case !r.History.Applied.Known():
		return errors.Is(a.err, mvcc.ErrFuture) && lacks(ctx, s.Others, a.member, at.Revision)
	case r.History.Applied.Index >= at.Index || s.Others.Barrier(ctx, a.member) != nil:
		return false
	}
	r, err := s.Others.Report(ctx, a.member)
	return err == nil && r.History.Applied.Known() && r.History.Applied.Index < at.Index
}
