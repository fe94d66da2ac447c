package maintenance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/state/member"
)

var (
	// ErrHistory means that this member's data has diverged from the data of its cluster.
	ErrHistory = errors.New("this member's data has diverged from the cluster's")
	// ErrNotRestored means that this member is empty, but is an initial member of a cluster that
	// was restored from a snapshot.
	ErrNotRestored = errors.New("the cluster was restored from a snapshot, but this member was not")
	// ErrSuperseded means that enough of the other members' hosts to form a quorum now run another
	// cluster, which has replaced this member's cluster.
	ErrSuperseded = errors.New("this member's cluster has been replaced by another cluster")
)

// divergenceRemedy is the remedy for diverged data. Only an operator can decide which data is correct.
const divergenceRemedy = "to keep the other members' data, run 'kvd member rejoin' on this host; " +
	"to keep this member's data, stop the other members and restore the same snapshot on all hosts"

// localState is this member's own state, for comparing its history with those of other members.
type localState struct {
	ID            member.ID
	Cluster       member.ClusterID
	Members       []member.Member
	History       member.History
	Starting      bool // the member has not participated in the cluster since it started
	Bootstrapping bool // the member's log has never received an entry from a leader
}

// checkReports compares this member with the other members' reports, which are keyed by their IDs in this
// member's cluster. An error means that this member must exit. The warnings describe mismatched
// members that do not force an exit, because this member can either run without them or wait for
// them.
func (s localState) checkReports(reports map[member.ID]member.Report) (warnings []string, err error) {
	self, _ := member.Report{Members: s.Members}.Member(s.ID)
	var diverged, successors []member.Member
	for _, peer := range s.Members {
		r, responded := reports[peer.ID]
		if !responded {
			continue
		}
		name := describe(peer)
		mine, listed := r.Member(s.ID)
		switch {
		case s.History.Blank() && !peer.HasRun() && r.AwaitsRestoreAt(self.PeerURLs):
			return nil, fmt.Errorf("%w: %s was %s; members do not fetch a restored snapshot from each other, "+
				"so move this member's data directory away and restore the same snapshot on this host",
				ErrNotRestored, name, r.History)
		case r.Cluster != s.Cluster:
			warnings = append(warnings, fmt.Sprintf("%s is in another cluster, %s%s", name, r.Cluster, bracketed(r.History)))
			if _, listsSelf := r.At(self.PeerURLs); listsSelf {
				successors = append(successors, peer)
			}
		case !listed: // The peer has removed this member, which the transport reports, or has not heard of it yet.
		case s.Bootstrapping && mine.HasRun():
			return nil, s.fatalError(ErrHistory, name+bracketed(r.History)+" has a record that this member ran before, "+
				"but this data directory has never been used in the cluster")
		case s.History.Contradicts(r.History):
			warnings = append(warnings, fmt.Sprintf("%s has diverged data%s", name, bracketed(r.History)))
			if !r.History.Blank() || mine.HasRun() { // Otherwise the peer is empty and will exit with ErrNotRestored.
				diverged = append(diverged, peer)
			}
		}
	}
	// The others may have replaced a voter since they stopped talking to this member.
	runWithoutSelf := slices.ContainsFunc(diverged, func(m member.Member) bool { return isQuorum(diverged, reports[m.ID].Members) })
	switch {
	case isQuorum(diverged, s.Members), runWithoutSelf:
		return nil, s.fatalError(ErrHistory, warnings...)
	// A bootstrapping member is exempt, because it may be the first member of a new cluster that
	// replaces the other members' cluster.
	case isQuorum(successors, s.Members) && s.Starting && !s.Bootstrapping:
		return nil, s.fatalError(ErrSuperseded, warnings...)
	}
	return warnings, nil
}

func (s localState) fatalError(kind error, reason ...string) error {
	return fmt.Errorf("%w: this is member %s of cluster %s%s, and %s; %s",
		kind, s.ID, s.Cluster, bracketed(s.History), strings.Join(reason, ", and "), divergenceRemedy)
}

func describe(m member.Member) string { return namesOf(m) + " at " + strings.Join(m.PeerURLs, ",") }

func bracketed(h member.History) string {
	if !h.Origin.Known() && !h.Applied.Known() {
		return ""
	}
	return " (" + h.String() + ")"
}

const (
	maxBootstrapPause = 100 * time.Millisecond // between checks whether the initial membership is applied
	historyInterval   = time.Second            // interval between the checks of a HistoryWatch
	historyTimeout    = 3 * time.Second        // timeout for a report
	warnInterval      = 30 * time.Second       // interval between repeated warnings
)

// HistoryWatch stops a member whose data has diverged from its cluster's. A member calls CheckStart
// before Raft runs, CheckInitialMembers before it serves clients, and then Run, which covers the
// members that were unreachable until then.
type HistoryWatch struct {
	ID      member.ID
	Cluster member.ClusterID
	Member  Member
	History func() member.History
	Others  Others
	Joined  func() bool // reports whether the member has participated in the cluster since it started
	IsCopy  func() bool // see Manager.IsUnverifiedCopy; only CheckStart calls it
	// Bootstrapping is true if the member's log had no entry from a leader at startup. Such a
	// member must not publish its attributes before it has applied a leader's entry.
	Bootstrapping bool
	Logger        *slog.Logger

	warnedCount int       // number of members in the last warning
	warned      time.Time // time of the last warning
}

// CheckInitialMembers returns an error if this member is empty while another initial member, which
// has not run yet, was restored from a snapshot. Call it after the peer port is open and before
// clients are served, because the first write would make the data diverge.
func (w *HistoryWatch) CheckInitialMembers(ctx context.Context) error {
	// An initial member has the bootstrap entries in its log, and waits as long as it takes to
	// apply them. A joining member may not receive them for a long time, so its wait is limited.
	end := time.Now().Add(historyTimeout)
	for pause := time.Millisecond; w.bootstrapPending(); pause = min(2*pause, maxBootstrapPause) {
		committed := w.Member.Status().Commit >= w.History().Origin.Index
		if !committed && time.Now().After(end) || clock.Sleep(ctx, pause) != nil {
			return nil
		}
	}
	return w.compareInitialMembers(ctx)
}

// bootstrapPending reports whether the entries that add the initial members are not yet applied.
func (w *HistoryWatch) bootstrapPending() bool {
	h := w.History()
	return w.Bootstrapping && h.Applied.Index < h.Origin.Index
}

func (w *HistoryWatch) compareInitialMembers(ctx context.Context) error {
	if w.bootstrapPending() {
		return nil
	}
	s := w.localState()
	if !s.History.Blank() {
		return nil
	}
	notRun := slices.DeleteFunc(others(s.Members, w.ID), func(m member.Member) bool { return m.HasRun() || !m.Started() })
	return w.compare(w.requestReports(ctx, notRun, historyTimeout))
}

// Run calls check once a second. It returns nil when ctx is done, or the error with which this
// member must exit.
func (w *HistoryWatch) Run(ctx context.Context) (err error) {
	for err == nil && clock.Sleep(ctx, historyInterval) == nil {
		err = w.check(ctx)
	}
	return err
}

// check compares this member with all others if there is no leader, or if the member has not
// participated in the cluster yet. Otherwise it compares this member only with the initial members
// that have not run yet.
func (w *HistoryWatch) check(ctx context.Context) error {
	if w.Member.Status().Leader == 0 || !w.Joined() {
		return w.compare(w.requestReports(ctx, others(w.localState().Members, w.ID), historyTimeout))
	}
	return w.compareInitialMembers(ctx)
}

func (w *HistoryWatch) localState() localState {
	history := w.History() // read first, so that the membership is at least as new
	view := w.Member.View()
	return localState{
		ID: w.ID, Cluster: w.Cluster, Members: view.Members.Members(), History: history,
		Starting: !w.Joined(), Bootstrapping: w.Bootstrapping && view.Term <= member.BootstrapTerm,
	}
}

// requestReports returns the reports of the members that respond within limit.
func (w *HistoryWatch) requestReports(ctx context.Context, of []member.Member, limit time.Duration) map[member.ID]member.Report {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	reports := map[member.ID]member.Report{}
	responses := parallel.Map(of, func(m member.Member) *member.Report {
		if r, err := w.Others.Report(ctx, m); err == nil {
			return &r
		}
		return nil
	})
	for i, r := range responses {
		if r != nil {
			reports[of[i].ID] = *r
		}
	}
	return reports
}

// compare returns the error with which the reports require this member to exit, and logs the
// mismatches that do not.
func (w *HistoryWatch) compare(reports map[member.ID]member.Report) error {
	s := w.localState() // read after the reports, which may reflect what this member did in the meantime
	warnings, err := s.checkReports(reports)
	if len(warnings) > 0 && (len(warnings) != w.warnedCount || time.Since(w.warned) >= warnInterval) {
		w.warnedCount = len(warnings)
		w.warned = time.Now()
		w.Logger.Warn(fmt.Sprintf("members have different clusters or diverged data: "+
			"this member is in cluster %s%s, and %s; if a restore of those members is not in progress: %s",
			s.Cluster, bracketed(s.History), strings.Join(warnings, ", and "), divergenceRemedy))
	}
	return err
}
