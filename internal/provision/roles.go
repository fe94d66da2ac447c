package provision

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/doctor"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

// The options that --auto-rejoin, --autopilot, --spare and --tie-breaker write.
const (
	autoRejoinOption = "auto-rejoin"
	autopilotOption  = "autopilot"
	deadAfterOption  = "dead-after"
	spareOption      = "spare"
	priorityOption   = "leader-priority"
)

// RoleOptions holds the flags for autopilot and for a host's role.
type RoleOptions struct {
	Autopilot  bool // for create
	Spare      bool // for join
	TieBreaker bool // for join
}

// roleSettings returns the settings for --auto-rejoin, --autopilot, --spare and --tie-breaker.
func (o *Options) roleSettings() (settings []config.Setting) {
	if o.AutoRejoin {
		settings = append(settings, config.Setting{Name: autoRejoinOption, Value: "true"})
	}
	if o.Autopilot {
		settings = append(settings, config.Setting{Name: autopilotOption, Value: "true"})
	}
	if o.Spare {
		settings = append(settings, config.Setting{Name: spareOption, Value: "true"})
	}
	if o.TieBreaker {
		settings = append(settings, config.Setting{Name: priorityOption, Value: "0"})
	}
	return settings
}

// checkRoleUnchanged rejects a flag that would change the role of an existing member, because the
// command does not restart the member to apply it.
func (s setup) checkRoleUnchanged() []error {
	missing, problems := s.config.Diff(s.options.roleSettings(), config.Reject)
	for _, setting := range missing {
		remedy := fmt.Sprintf("add %q to %s and restart the member", setting, s.config.path)
		if setting.Name == spareOption {
			remedy = fmt.Sprintf(`to make it a spare, run "kvctl member remove" and %q first`, s.options.resetCommand())
		}
		problems = append(problems, fmt.Errorf("this host is already a member; %s", remedy))
	}
	return problems
}

// voteClaim holds the facts that decide whether a host's new member becomes a voter.
type voteClaim struct {
	replaces      bool // the cluster still lists the old member
	replacesVoter bool // that member is a voter, or was to become one
	isAwaited     bool // a vacancy, an earlier run or the operator asks for a voter
	wasDeclined   bool // an earlier run has added the member as a learner that is not promoted
	isSpare       bool // the option spare, which a promoted spare still has
	self          member.ID
	stored        []member.Member // the member list in the local data
	current       []member.Member // the cluster's member list; nil if it is unknown
}

// holds reports whether the new member is to vote. It gets the role of the old member. If that member
// is gone, the cluster's record, an earlier run or the local data tells its role.
func (c voteClaim) holds() bool {
	switch {
	case c.replaces:
		return c.replacesVoter
	case c.isAwaited:
		return true
	case c.wasDeclined:
		return false
	}
	stored, _ := member.Report{Members: c.stored}.Member(c.self)
	wasOrdinaryVoter := !stored.Learner && !c.isSpare
	return wasOrdinaryVoter || (c.current != nil && lostVoteInRecovery(c.stored, c.self, c.current))
}

// lostVoteInRecovery reports whether the member self is a voter in its stored member list, and a recovery
// or restore has since left fewer voters. Those keep at most one of the stored members.
func lostVoteInRecovery(stored []member.Member, self member.ID, current []member.Member) bool {
	_, wasVoter := survey.MembersOf(stored).Voters().Find(self)
	storedIDs := survey.MembersOf(stored).IDs()
	kept := survey.MembersOf(current).Where(func(m survey.Member) bool { return slices.Contains(storedIDs, m.ID) })
	wasRecovered := len(kept) <= 1
	hasFewerVoters := len(member.Voters(current)) < len(member.Voters(stored))
	return wasVoter && wasRecovered && hasFewerVoters
}

// learnerStatus is what a learner reports about its promotion.
type learnerStatus struct{ spare, undersized bool }

// learnerStatus returns the zero value unless the local member is running and has a leader.
func (m localMember) learnerStatus(ctx context.Context) (s learnerStatus) {
	if !m.isRunning() {
		return s
	}
	err := m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		status, err := doctor.RequestStatus(ctx, c.ActiveConnection())
		if status.GetLeader() != 0 {
			report := doctor.ReportIn(status)
			s = learnerStatus{report.Spare, report.Problems.Has(health.Undersized)}
		}
		return err
	})
	if err != nil {
		return learnerStatus{}
	}
	return s
}

// reportSpare prints the result of a join as a spare. shared holds the cluster's settings.
func (j *join) reportSpare(shared map[string]string) {
	if j.wasSetUp {
		j.Printf(alreadySetUp)
	}
	j.Printf("This host is a spare. It holds all data, and votes once autopilot promotes it in place of a dead voter.")
	if shared[autopilotOption] == "" {
		j.Printf("Next: autopilot is not enabled in the cluster. Set autopilot = true on all members, then run \"kvctl cluster restart\".")
	}
}

// reportTieBreaker states the limits of a tie-breaker, if this host is one.
func (j *join) reportTieBreaker() {
	if j.config.Healing.LeaderPriority == 0 {
		j.Printf("This host is a tie-breaker. It holds all data, so protect it like the other members. While a main\n" +
			"host is down, this host's disk and network latency limit the speed of writes.")
	}
}
