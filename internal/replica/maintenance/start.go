package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/state/member"
)

var (
	// ErrCorrupt means that a quorum of the voters agrees on data that differs from this
	// member's.
	ErrCorrupt = errors.New("this member's data differs from that of most members")
	// ErrUndecided means that the members' data differs, and that too few of them agree to
	// determine which data is correct.
	ErrUndecided = errors.New("found data inconsistency with peers")
)

// Timeouts of the initial corruption check.
const (
	startReportTimeout = time.Second // members that do not respond within this time are skipped
	startHashTimeout   = 30 * time.Second
)

// CheckStart is the initial corruption check. It compares a member whose Raft has not started with
// the running members. It fails if this member's data is corrupt (ErrCorrupt), may be corrupt
// (ErrUndecided), or has diverged (see localState.checkReports).
//
// It skips members that do not respond, are behind, or have compacted further. If all members start
// at once, there may be none to compare with. If forced is true, force-new-cluster is about to remove
// the other members, so their histories do not matter. The check describes its steps to progress.
func (w *HistoryWatch) CheckStart(ctx context.Context, forced bool, progress func(status string)) error {
	self := w.localState()
	peers := others(self.Members, w.ID)
	if len(peers) == 0 {
		return nil
	}
	progress("looking for other members to compare data with")
	reports := w.requestReports(ctx, peers, startReportTimeout)
	if ctx.Err() != nil || len(reports) == 0 {
		w.Logger.Info("skipping the initial corruption check: no other member is reachable")
		return ctx.Err()
	}
	if !forced {
		if err := w.compare(reports); err != nil {
			return err
		}
	}
	// The transport rejects members with a diverged history, so their hashes are irrelevant.
	peers = slices.DeleteFunc(member.Voters(peers), func(m member.Member) bool {
		r, responded := reports[m.ID]
		return !responded || self.History.Contradicts(r.History)
	})
	progress(fmt.Sprintf("comparing data with %d of the other members", len(peers)))
	w.Logger.Info("starting initial corruption check", "timeout", startHashTimeout)
	ctx, cancel := context.WithTimeout(ctx, startHashTimeout)
	defer cancel()
	own, results, err := w.startHashes(ctx, peers)
	if err != nil {
		return fmt.Errorf("%s failed to fetch hash: %w", w.ID, err)
	}
	if err := w.checkHashes(self.Members, own, results); err != nil || forced {
		return err
	}
	return w.checkNotAhead(ctx, self, reports, own, results)
}

// startHashes returns the hashes of this member and of the peers at this member's revision. All of
// this member's data is on disk, so it needs no flush.
func (w *HistoryWatch) startHashes(ctx context.Context, peers []member.Member) (member.Hash, []hashResult, error) {
	v := w.Member.View()
	theirs := make(chan []hashResult, 1)
	go func() { theirs <- requestHashes(ctx, w.Others, peers, v.Keys.Revision()) }()
	own, err := viewHash(v, v.Keys.Revision())
	results := <-theirs
	if err != nil || v.Keys.LiveKeys() > 0 {
		return own, results, err
	}
	// In an empty keyspace, as in etcd, the hash of a revision changes when that revision is
	// compacted. The hash that this member would have after that compaction is therefore a match.
	compacted, err := v.Keys.NextCompactionHash()
	for i := range results {
		if results[i].hash.Hash == compacted {
			results[i].hash.Hash = own.Hash
		}
	}
	return own, excludeCompacting(ctx, w.Others, v, own, results), err
}

// checkHashes returns an error if the results show that this member must not start.
func (w *HistoryWatch) checkHashes(members []member.Member, own member.Hash, results []hashResult) error {
	logResults(w.Logger, own, results)
	var names []string
	for _, a := range results {
		if a.differs(own) {
			names = append(names, a.member.Name+" ("+a.member.ID.String()+")")
		}
	}
	differ := strings.Join(names, ", ")
	switch found := compareHashes(members, w.ID, w.IsCopy(), own, results); {
	case found.undecided() && found.inQuorum: // Without this member, the cluster may lack the quorum for a repair.
		w.Logger.Error("other members have different data; "+
			"the members that agree with this one include unverified copies, so either side may be corrupt; "+
			"run 'kvctl doctor'", "members", differ)
	case found.undecided():
		return fmt.Errorf("%s %w: the data at revision %d differs on %s, and too few members agree to determine which data is correct; "+
			"start the other members, or compare the output of 'kvctl endpoint hashkv' on each host; "+
			"if the other members exit with this error too, stop kvd on %[4]s until they have started", w.ID, ErrUndecided, own.At, differ)
	case slices.Contains(found.corrupt, w.ID):
		return fmt.Errorf("member %s: %w: at revision %d it does not match %s; replace this member with 'kvd member rejoin'",
			w.ID, ErrCorrupt, own.At, differ)
	case len(found.corrupt) > 0:
		w.Logger.Error("other members have corrupt data; a quorum agrees with this member", "members", differ)
	case found.compared == 0:
		w.Logger.Info("initial corruption check: no other member had a comparable hash")
	default:
		w.Logger.Info("initial corruption checking passed; no corruption", "number-of-peers-checked", found.compared)
	}
	return nil
}

// checkNotAhead returns an error if this member has applied entries that its running cluster never
// committed. Such a member would win the next election and spread its diverged data.
func (w *HistoryWatch) checkNotAhead(
	ctx context.Context, self localState, reports map[member.ID]member.Report, own member.Hash, results []hashResult,
) error {
	listsSelf := func(m member.Member) bool {
		return reports[m.ID].Cluster == w.Cluster && contains(reports[m.ID].Members, w.ID)
	}
	if !member.FormQuorum(self.Members, listsSelf) { // Without a quorum, the commit index is unknown.
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, startReportTimeout)
	defer cancel()
	at := self.History.Applied
	behind := parallel.Map(results, func(a hashResult) bool {
		switch theirs := reports[a.member.ID].History.Applied; {
		case !listsSelf(a.member):
			return false
		case !theirs.Known():
			return lacksRevision(ctx, w.Others, a, own)
		case theirs.Index >= at.Index || w.Others.Barrier(ctx, a.member) != nil:
			return false
		}
		r, err := w.Others.Report(ctx, a.member)
		return err == nil && r.History.Applied.Known() && r.History.Applied.Index < at.Index
	})
	i := slices.Index(behind, true)
	if i < 0 {
		return nil
	}
	peer := results[i].member
	return self.fatalError(ErrHistory, fmt.Sprintf("%s%s has applied everything that its cluster has committed, but has not reached %s",
		describe(peer), bracketed(reports[peer.ID].History), at))
}
