package maintenance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/state"
)

var (
	// ErrCorrupt means that a majority of the members agree on data that differs from this
	// member's.
	ErrCorrupt = errors.New("this member's data differs from that of most members")
	// ErrUndecided means that the members' data differs, and that too few of them agree to
	// determine which data is correct.
	ErrUndecided = errors.New("found data inconsistency with peers")
)

// Start holds the input of CheckStart. A zero timeout takes the default given in its comment.
type Start struct {
	ID            member.ID
	Cluster       member.ClusterID
	View          *state.View // the state at startup; all of it is on disk
	History       member.History
	Bootstrapping bool // the member's log has never received an entry from a leader
	Forced        bool // force-new-cluster is set, so the other members in View are about to be removed
	Others        Others
	AskTimeout    time.Duration       // members that do not respond within this time are skipped; default 1 s
	HashTimeout   time.Duration       // timeout for the hashes of the reachable members; default 30 s
	Logger        *slog.Logger        // nil disables logging
	Progress      func(status string) // called with a description of the current step; may be nil
}

// CheckStart is the initial corruption check. It compares a starting member with the running
// members. It fails if this member's data is corrupt (ErrCorrupt), may be corrupt (ErrUndecided),
// or has diverged (see Standing.Judge).
//
// It skips members that do not respond, are behind, or have compacted further. If all members start
// at once, there may be none to compare with.
func CheckStart(ctx context.Context, s Start) error {
	s.complete()
	all := s.View.Members.Members()
	peers := others(all, s.ID)
	if len(peers) == 0 {
		return nil
	}
	peers = s.reachable(ctx, peers)
	if ctx.Err() != nil || len(peers) == 0 {
		s.Logger.Info("skipping the initial corruption check: no other member is reachable")
		return ctx.Err()
	}
	self := Standing{ID: s.ID, Cluster: s.Cluster, Members: all, History: s.History, Starting: true, Bootstrapping: s.Bootstrapping}
	var reports map[member.ID]member.Report
	if !s.Forced {
		reports = askReports(ctx, s.Others, peers, s.AskTimeout)
	}
	warnings, err := self.Judge(reports)
	if err != nil {
		return err
	}
	if len(warnings) > 0 {
		self.warn(s.Logger, warnings)
	}
	// The transport rejects members with a diverged history, so their hashes are irrelevant.
	peers = slices.DeleteFunc(peers, func(m member.Member) bool { return s.History.Contradicts(reports[m.ID].History) })
	s.Progress(fmt.Sprintf("comparing data with %d of the other members", len(peers)))
	s.Logger.Info("starting initial corruption check", "timeout", s.HashTimeout)
	ctx, cancel := context.WithTimeout(ctx, s.HashTimeout)
	defer cancel()
	rev := s.View.Keys.Revision()
	theirs := make(chan []hashResult, 1)
	go func() { theirs <- askHashes(ctx, s.Others, peers, rev) }()
	own, err := hashOf(s.View, rev)
	results := <-theirs
	if err == nil && s.View.Keys.LiveKeys() == 0 {
		err = s.translate(results, own.Hash)
	}
	if err != nil {
		return fmt.Errorf("%s failed to fetch hash: %w", s.ID, err)
	}
	results = excludeCompacting(ctx, s.Others, s.View, own, results)
	if err := s.evaluate(own, results, len(all)); err != nil {
		return err
	}
	return s.checkNotAhead(ctx, self, reports, results)
}

func (s *Start) complete() {
	s.AskTimeout, s.HashTimeout = cmp.Or(s.AskTimeout, time.Second), cmp.Or(s.HashTimeout, 30*time.Second)
	if s.Progress == nil {
		s.Progress = func(string) {}
	}
	s.Logger = cmp.Or(s.Logger, slog.New(slog.DiscardHandler)).With("local-member-id", s.ID.String())
}

// reachable returns the members that respond to a version request.
func (s *Start) reachable(ctx context.Context, peers []member.Member) (awake []member.Member) {
	s.Progress("looking for other members to compare data with")
	ctx, cancel := context.WithTimeout(ctx, s.AskTimeout)
	defer cancel()
	for i, results := range each(peers, func(m member.Member) bool { _, err := s.Others.Version(ctx, m); return err == nil }) {
		if results {
			awake = append(awake, peers[i])
		}
	}
	return awake
}

// translate prevents a false mismatch in an empty keyspace. There, as in etcd, the hash of a
// revision changes when that revision is compacted. If a result is the hash that this member would
// have after that compaction, translate replaces it with this member's current hash (own).
func (s *Start) translate(results []hashResult, own uint32) error {
	compacted, err := s.View.Keys.NextCompactionHash()
	for i := range results {
		if results[i].hash.Hash == compacted {
			results[i].hash.Hash = own
		}
	}
	return err
}

// evaluate returns an error if the results show that this member must not start.
func (s *Start) evaluate(own member.Hash, results []hashResult, size int) error {
	var differ []string
	for _, a := range results {
		if s.explain(own, a) {
			differ = append(differ, a.member.Name+" ("+a.member.ID.String()+")")
		}
	}
	ruling := judge(s.ID, own, results, size)
	switch {
	case ruling.agreed && ruling.compared == 0:
		s.Logger.Info("initial corruption check: no other member had a comparable hash")
		return nil
	case ruling.agreed:
		s.Logger.Info("initial corruption checking passed; no corruption", "number-of-peers-checked", ruling.compared)
		return nil
	case !ruling.decided:
		return fmt.Errorf("%s %w: the data at revision %d differs on %s, and too few members agree to determine which data is correct; "+
			"start the other members, or compare the output of 'kvctl endpoint hashkv' on each host; "+
			"if the other members exit with this error too, stop kvd on %[4]s until they have started", s.ID, ErrUndecided, own.At, strings.Join(differ, ", "))
	}
	for _, id := range ruling.bad {
		if id == s.ID {
			return fmt.Errorf("member %s: %w: at revision %d it does not match %s; replace this member with 'kvd member rejoin'",
				s.ID, ErrCorrupt, own.At, strings.Join(differ, ", "))
		}
	}
	s.Logger.Error("other members have corrupt data; a quorum agrees with this member", "members", strings.Join(differ, ", "))
	return nil
}

// explain logs a result unless it matches this member's hash. It reports whether the result is a
// mismatch.
func (s *Start) explain(own member.Hash, a hashResult) bool {
	log := s.Logger.With("local-member-revision", own.At, "local-member-compact-revision", own.Compacted,
		"local-member-hash", own.Hash, "remote-peer-id", a.member.ID.String())
	switch {
	case errors.Is(a.err, mvcc.ErrFuture):
		log.Warn("cannot fetch hash from slow remote peer", "error", a.err)
	case errors.Is(a.err, mvcc.ErrCompacted):
		log.Warn("cannot fetch hash from remote peer; local member is behind", "error", a.err)
	case a.err != nil:
		log.Warn("cannot fetch hash from remote peer", "error", a.err)
	case a.hash.Compacted != own.Compacted:
		log.Info("found different compact revision values from remote peer", "remote-peer-compact-revision", a.hash.Compacted)
	case a.hash.Hash != own.Hash:
		log.Warn("found different hash values from remote peer", "remote-peer-hash", a.hash.Hash, "remote-peer-compact-revision", a.hash.Compacted)
		return true
	}
	return false
}
