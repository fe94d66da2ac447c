// Package survey finds out who the members of a cluster are, which of them respond, what each holds,
// and whether they have quorum. Every command and every automatic mechanism that changes a cluster
// decides on a survey.
//
// A running member takes one with a [Surveyor]. Any other process uses [Hosts] or [WithQuorum] if the
// cluster may have no quorum, and package remote otherwise. ../DESIGN.md has the design.
package survey

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
)

// DefaultPriority is the default of leader-priority. It is also the priority of a member that runs etcd.
const DefaultPriority = 1

// Cluster is the result of a survey. It is a value without I/O, on which pure functions decide.
type Cluster struct {
	ID      member.ClusterID
	Self    member.ID // the observer; 0 if it is not a member
	Leader  member.ID // 0 if there is none
	Term    uint64
	Members Members
	Removed []member.ID
	// Confirmed is true if the survey includes everything that was committed before it began, which
	// also shows that the cluster had quorum.
	Confirmed bool

	Alarms      int           // the number of active alarms of all kinds
	FirstAlarm  pb.AlarmType  // the kind of the first of them
	Corrupt     []member.ID   // the members with a CORRUPT alarm; 0 is the whole cluster
	RestartLock bool          // a member holds the restart lock
	Record      Record        // of the replacement in progress; see Cluster.Vacancy
	RecordAge   time.Duration // for how long the observer has known that record
}

// AddAlarm adds an active alarm to the survey.
func (c *Cluster) AddAlarm(id member.ID, kind pb.AlarmType) {
	if c.Alarms == 0 {
		c.FirstAlarm = kind
	}
	c.Alarms++
	if kind == pb.AlarmType_CORRUPT {
		c.Corrupt = append(c.Corrupt, id)
	}
}

// Presence says whether a member runs.
type Presence uint8

// The presences. Unknown is the zero value, so that a missing response never counts as either of
// the others.
const (
	Unknown Presence = iota // there are signs that it runs, but it has not responded
	Down                    // there is no sign that it runs
	Up                      // it has responded, or is connected to the observer and was not asked
)

// Member is what a survey has found out about one member.
type Member struct {
	member.Member
	Presence Presence
	Err      error // why it is not Up, if it was asked

	// The following fields are set by a Surveyor.
	ConnectedSince time.Time // when it connected to the observer; zero if it is not connected
	// Role is what it last reported, even if it is down now. It is nil if RoleKnown is false, and for etcd.
	Role         *rolling.Role
	RoleKnown    bool
	RestartState rolling.Member // its response to Surveyor.Ask; zero for etcd
	Ready        bool           // it has completed a linearizable read, can write, and is not about to stop

	// The following fields are set by Probe.
	Report     member.Report      // its own cluster ID and member list
	PeerStatus *peer.MemberStatus // the end of its log; nil for etcd
	HasQuorum  bool               // it has completed a linearizable read
}

// SetState records the result of a request for the member's state. The member becomes Unknown if the request
// has failed, or if another member has responded at its address.
func (m *Member) SetState(response rolling.Member, err error) {
	tellsID := response.Process != ""
	if err == nil && tellsID && member.ID(response.ID) != m.ID {
		err = fmt.Errorf("member %s responds at its address", member.ID(response.ID))
	}
	m.Err = err
	if err != nil {
		m.Presence = Unknown
		return
	}
	m.Presence = Up
	m.RestartState = response
	m.Ready = response.Unavailable == ""
	m.Role = response.Role
	m.RoleKnown = true
}

// Label returns the member's name, or its ID if it has not published a name.
func (m Member) Label() string { return cmp.Or(m.Name, m.ID.String()) }

// String returns the member's label and peer URLs.
func (m Member) String() string { return m.Label() + " at " + strings.Join(m.PeerURLs, ",") }

// IsUp reports whether the member is known to run.
func (m Member) IsUp() bool { return m.Presence == Up }

// IsDown reports whether the member is known not to run.
func (m Member) IsDown() bool { return m.Presence == Down }

// IsUnknown reports whether the member may or may not run.
func (m Member) IsUnknown() bool { return m.Presence == Unknown }

// IsReady returns m.Ready.
func (m Member) IsReady() bool { return m.Ready }

// IsLegacy reports whether the member is known to run etcd, which reports no role.
func (m Member) IsLegacy() bool { return m.RoleKnown && m.Role == nil }

// IsSpare reports whether the member is a learner that waits for autopilot to promote it.
func (m Member) IsSpare() bool { return m.Learner && m.Role != nil && m.Role.Spare }

// RunsAutopilot reports whether the member is known to have autopilot enabled.
func (m Member) RunsAutopilot() bool { return m.Role != nil && m.Role.Autopilot }

// IsTieBreaker reports whether the member is known to have the leader priority 0.
func (m Member) IsTieBreaker() bool { return m.Priority() == 0 }

// Priority returns the member's leader priority, or DefaultPriority if that is unknown.
func (m Member) Priority() uint {
	if m.Role == nil {
		return DefaultPriority
	}
	return m.Role.Priority
}

// ReportsConnections reports whether the member has told the observer to whom it is connected. etcd does not.
func (m Member) ReportsConnections() bool { return m.RestartState.Process != "" }

// Linked reports whether two members are connected to each other, according to those of them that
// report their connections. If neither does, they are assumed to be connected.
func Linked(a, b Member) bool {
	denies := func(a, b Member) bool {
		return a.ReportsConnections() && !slices.Contains(a.RestartState.Connected, uint64(b.ID))
	}
	return a.ID == b.ID || !denies(a, b) && !denies(b, a)
}

// Members is a list of surveyed members.
type Members []Member

// Successor returns the best next leader for these members, or the zero value if there is no candidate.
// Among equally connected candidates, it prefers the highest priority and then the oldest connection.
func (all Members) Successor(candidates Members) Member {
	best, _ := quorum.Successor(candidates, all, Linked, func(a, b Member) int {
		return cmp.Or(cmp.Compare(a.Priority(), b.Priority()), b.ConnectedSince.Compare(a.ConnectedSince))
	})
	return best
}

// MembersOf returns the given members, with their presence unknown.
func MembersOf(records []member.Member) Members {
	all := make(Members, len(records))
	for i, m := range records {
		all[i].Member = m
	}
	return all
}

// Find returns the member with the given ID, and whether it is in the list.
func (all Members) Find(id member.ID) (Member, bool) {
	if at := slices.IndexFunc(all, func(m Member) bool { return m.ID == id }); at >= 0 {
		return all[at], true
	}
	return Member{Member: member.Member{ID: id}}, false
}

// Where returns the members for which keep returns true, in a new list.
func (all Members) Where(keep func(Member) bool) Members {
	return slices.DeleteFunc(slices.Clone(all), func(m Member) bool { return !keep(m) })
}

// Any reports whether is returns true for a member.
func (all Members) Any(is func(Member) bool) bool { return slices.ContainsFunc(all, is) }

// Without returns the members other than the one with the given ID.
func (all Members) Without(id member.ID) Members {
	return all.Where(func(m Member) bool { return m.ID != id })
}

// Voters returns the members that are not learners.
func (all Members) Voters() Members { return all.Where(func(m Member) bool { return !m.Learner }) }

// FormQuorum reports whether the voters for which counts returns true are a quorum of the list.
func (all Members) FormQuorum(counts func(Member) bool) bool {
	voters := all.Voters()
	return len(voters.Where(counts)) >= quorum.Size(len(voters))
}

// ExemptSpares returns the number of learners that do not count toward max-learners. Spares are exempt
// only if all members have autopilot enabled, because a member without it does not start while
// the limit is exceeded. If there are spares but they are not exempt, the note says why.
func (all Members) ExemptSpares() (n int, note string) {
	n = len(all.Where(Member.IsSpare))
	acceptsSpares := func(m Member) bool { return m.Role != nil && (m.Role.Autopilot || m.Role.Spare) }
	lacking := all.Where(func(m Member) bool { return m.HasRun() && !acceptsSpares(m) })
	if n == 0 || len(lacking) == 0 {
		return n, ""
	}
	return 0, "spares count toward the limit, because " + lacking[0].Label() + " does not report that autopilot is enabled"
}

// IDs returns the members' IDs.
func (all Members) IDs() (ids []member.ID) {
	for _, m := range all {
		ids = append(ids, m.ID)
	}
	return ids
}

// Membership returns the members as the Raft log describes them.
func (all Members) Membership() (records []member.Member) {
	for _, m := range all {
		records = append(records, m.Member)
	}
	return records
}

// Labels lists the members' labels.
func (all Members) Labels() string { return all.join(Member.Label, ", ") }

// String lists the members' labels and peer URLs.
func (all Members) String() string { return all.join(Member.String, " and ") }

func (all Members) join(format func(Member) string, separator string) string {
	texts := make([]string, len(all))
	for i, m := range all {
		texts[i] = format(m)
	}
	return strings.Join(texts, separator)
}
