package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health"
)

// Cluster is the result of a survey: the state that each member reported, all at about the same
// time.
type Cluster struct {
	ID        uint64
	At        time.Time
	Members   []*Member  // sorted by name
	Outsiders []Outsider // configured endpoints that belong to another cluster
	Alarms    []*pb.AlarmMember
	AlarmsErr error
	Auth      *pb.AuthStatusResponse // nil if AuthErr is set
	AuthErr   error

	staleEndpoints []string // configured endpoints that have not responded, and that no member advertises

	table func(health.Args) health.Rows // nil for health.Table

	passive bool // no request was sent through the Raft log
	// obscured means that a request through the Raft log succeeded, so the cluster has quorum,
	// although this client cannot query a quorum of the voters or cannot query the leader.
	obscured bool
}

// Outsider is an endpoint that does not belong to the surveyed cluster.
type Outsider struct {
	Endpoint string `json:"endpoint"`
	Why      string `json:"why"` // follows the endpoint in a sentence: "belongs to another cluster, 1f"
}

func (c *Cluster) up() []*Member { return c.filter((*Member).Up) }

// Signers returns the members that are up and can sign the cluster's certificates.
func (c *Cluster) Signers() []*Member { return c.filter((*Member).IsSigner) }

func (c *Cluster) filter(keep func(*Member) bool) []*Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(m *Member) bool { return !keep(m) })
}

// row returns the row of the table of problems for p.
func (c *Cluster) row(p health.Problem) health.Row { return c.rows(p.Args).Row(p.Code) }

func (c *Cluster) rows(args health.Args) health.Rows {
	if c.table == nil {
		return health.Table(args)
	}
	return c.table(args)
}

func (c *Cluster) withProblem(code health.Code) []*Member {
	return c.filter(func(m *Member) bool { return m.Problems().Has(code) })
}

// HasBuiltinCA reports whether the cluster uses the built-in CA.
func (c *Cluster) HasBuiltinCA() bool {
	return slices.ContainsFunc(c.Members, func(m *Member) bool { return m.facts != nil && m.facts.HasBuiltinCA })
}

// Leader returns the leader of the latest term, or nil.
func (c *Cluster) Leader() (found *Member) {
	for _, m := range c.Members {
		if reportsLeading(m.Status) && (found == nil || m.Status.GetRaftTerm() > found.Status.GetRaftTerm()) {
			found = m
		}
	}
	return found
}

// voters returns the number of voters, and how many of them are up.
func (c *Cluster) voters() (all, up int) {
	for _, m := range c.Members {
		if !m.GetIsLearner() {
			all++
			if m.Up() {
				up++
			}
		}
	}
	return all, up
}

// Lag returns how many log entries m is behind the leader.
func (c *Cluster) Lag(m *Member) (entries uint64, known bool) {
	leader := c.Leader()
	if leader == nil || !m.Up() {
		return 0, false
	}
	head := max(leader.Status.GetRaftIndex(), m.Status.GetRaftIndex())
	return head - min(head, m.Status.GetRaftAppliedIndex()), true
}

// Revision returns the newest revision of any member.
func (c *Cluster) Revision() (newest int64) {
	for _, m := range c.Members {
		newest = max(newest, m.Status.GetHeader().GetRevision())
	}
	return newest
}

// BackupsKnown reports whether a leader has reported its continuous backups, or that it has none.
func (c *Cluster) BackupsKnown() bool {
	leader := c.Leader()
	return leader != nil && leader.facts != nil
}

// Backups returns the continuous backups that the leader uploads.
func (c *Cluster) Backups() []health.Backup {
	if !c.BackupsKnown() {
		return nil
	}
	return c.Leader().facts.Backups
}

// lastFault returns the most recent fault that any member detected at a target while it was the
// leader.
func (c *Cluster) lastFault(target string) (kind string, found time.Time) {
	for _, m := range c.filter(func(m *Member) bool { return m.facts != nil }) {
		for _, b := range m.facts.Backups {
			if b.Target == target && b.LastFaultAt.After(found) {
				kind, found = b.LastFault, b.LastFaultAt
			}
		}
	}
	return kind, found
}

// Disconnected returns the pairs of members where both are up and at least one reports no
// connection to the other. It omits a pair if one member is too stalled to have learned of the
// other, because the network is not at fault then.
func (c *Cluster) Disconnected() (pairs [][2]*Member) {
	misses := func(m, other *Member) bool {
		return m.facts != nil && m.facts.Member == m.GetID() && !m.facts.Peers[other.GetID()]
	}
	up := c.up()
	for i, a := range up {
		for _, b := range up[i+1:] {
			if (misses(a, b) || misses(b, a)) && !a.missedJoinOf(b) && !b.missedJoinOf(a) {
				pairs = append(pairs, [2]*Member{a, b})
			}
		}
	}
	return pairs
}

// diverged returns two members whose revisions cannot result from the same Raft log, given that
// each entry creates at most one revision. It ignores a member that has applied nothing, because a
// restored cluster starts at a higher revision than an empty member has.
func (c *Cluster) diverged() (ahead, behind *Member, found bool) {
	up := c.up()
	for _, a := range up {
		for _, b := range up {
			entries := a.position.to - min(a.position.to, b.position.from)
			if a.position.revision-b.position.revision > int64(entries) && b.position.revision > 0 && b.position.to > 0 {
				return a, b, true
			}
		}
	}
	return nil, nil, false
}

// Products describes the versions that the members run: "kvd 2.0.0" if all run the same one, and
// otherwise a list such as "etcd 3.7.5: c; kvd 2.0.0: a b".
func (c *Cluster) Products() string {
	namesByProduct := map[string][]string{}
	for _, m := range c.up() {
		namesByProduct[m.Product()] = append(namesByProduct[m.Product()], m.Label())
	}
	words := slices.Sorted(maps.Keys(namesByProduct))
	for i, product := range words {
		if len(words) > 1 {
			words[i] += ": " + strings.Join(namesByProduct[product], " ")
		}
	}
	return strings.Join(words, "; ")
}

// NameOf returns the name of a member, or the ID if there is no such member.
func (c *Cluster) NameOf(id uint64) string {
	for _, m := range c.Members {
		if m.GetID() == id {
			return m.Label()
		}
	}
	return fmt.Sprintf("%x", id)
}

// SubjectOf returns the name of the member that has an alarm. Member 0 stands for the whole cluster.
func (c *Cluster) SubjectOf(a *pb.AlarmMember) string {
	if a.GetMemberID() == 0 {
		return "the whole cluster"
	}
	return c.NameOf(a.GetMemberID())
}

// Names returns the members' names as a comma-separated list.
func Names(members []*Member) string {
	var names []string
	for _, m := range members {
		names = append(names, m.Label())
	}
	return strings.Join(names, ", ")
}
