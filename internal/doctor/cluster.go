package doctor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/cluster/quorum"
	"kvd/internal/doctor/symptom"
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

// Member is the surveyed state of one member, which may be unreachable.
type Member struct {
	*pb.Member
	Endpoint          string             // the endpoint that responded, or the one that failed
	Status            *pb.StatusResponse // nil if Err is set
	Err               error
	ClientCertificate Validity // of the certificate served to clients
	PeerCertificate   Validity // of the certificate served to peers

	// obscured means that the member does not respond to this client, but may be up: either another member
	// is connected to it, or the whole cluster is obscured.
	obscured   bool
	position   position
	stall      symptom.Symptom // observed by the survey; zero if none
	metrics    *metrics        // nil if unavailable
	memberList []*pb.Member    // the member list as this member has applied it; nil if unavailable
}

// position records that a member was at a revision at some Raft index in [from, to]. Status does
// not read the revision and the index atomically, so the survey reads the index before and after
// the revision.
type position struct {
	revision int64
	from, to uint64
}

// Label returns the member's name, or a placeholder if the member has never started.
func (m *Member) Label() string { return cmp.Or(m.GetName(), "(unstarted)") }

// Up reports whether the member responded.
func (m *Member) Up() bool { return m.Status != nil }

// Role returns the member's current role as one word.
func (m *Member) Role() string {
	switch {
	case m.obscured:
		return "unknown"
	case !m.Up():
		return "down"
	case reportsLeading(m.Status):
		return "leader"
	case m.IsSpare():
		return "spare"
	case m.GetIsLearner():
		return "learner"
	case m.Status.GetLeader() == 0:
		return "leaderless"
	}
	return "follower"
}

func reportsLeading(s *pb.StatusResponse) bool {
	return s.GetLeader() != 0 && s.GetLeader() == s.GetHeader().GetMemberId()
}

// Product returns the member's product and version, such as "kvd 1.4.0" or "etcd 3.7.5". If the
// member's metrics are unavailable, it returns only the API version.
func (m *Member) Product() string {
	switch {
	case m.isKvd():
		return "kvd " + m.metrics.kvdVersion
	case m.metrics != nil && m.metrics.serverID != 0:
		return "etcd " + m.Status.GetVersion()
	}
	return m.Status.GetVersion()
}

func (m *Member) isKvd() bool { return m.metrics != nil && m.metrics.kvdVersion != "" }

// IsSigner reports whether the member can sign the cluster's certificates.
func (m *Member) IsSigner() bool { return m.metrics != nil && m.metrics.isSigner }

// Used returns the number of bytes that count against the member's quota. On kvd, free pages do not
// count.
func (m *Member) Used() int64 {
	if m.isKvd() {
		return m.Status.GetDbSizeInUse()
	}
	return m.Status.GetDbSize()
}

// CertificateExpiry returns the earliest expiry time of the member's certificates, or zero if it
// serves none.
func (m *Member) CertificateExpiry() time.Time {
	end := m.ClientCertificate.NotAfter
	peer := m.PeerCertificate.NotAfter
	if !peer.IsZero() && (end.IsZero() || peer.Before(end)) {
		return peer
	}
	return end
}

func (c *Cluster) up() []*Member { return c.filter((*Member).Up) }

// Signers returns the members that are up and can sign the cluster's certificates.
func (c *Cluster) Signers() []*Member { return c.filter((*Member).IsSigner) }

func (c *Cluster) filter(keep func(*Member) bool) []*Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(m *Member) bool { return !keep(m) })
}

// HasBuiltinCA reports whether the cluster uses the built-in CA.
func (c *Cluster) HasBuiltinCA() bool {
	return slices.ContainsFunc(c.Members, func(m *Member) bool { return m.metrics != nil && m.metrics.hasBuiltinCA })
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

// Backups returns the continuous backups that the leader uploads.
func (c *Cluster) Backups() []Backup {
	if leader := c.Leader(); leader != nil && leader.metrics != nil {
		return leader.metrics.backups
	}
	return nil
}

// lastFault returns the most recent fault that any member detected at a target while it was the
// leader.
func (c *Cluster) lastFault(target string) (kind string, found time.Time) {
	for _, m := range c.filter(func(m *Member) bool { return m.metrics != nil }) {
		for _, b := range m.metrics.backups {
			if b.Target == target && b.lastFound.After(found) {
				kind, found = b.lastFault, b.lastFound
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
		return m.metrics != nil && m.metrics.serverID == m.GetID() && !m.metrics.peers[other.GetID()]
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

// missedJoinOf reports whether a hung disk or a stalled applier has kept m from applying the entry
// that added other to the cluster.
func (m *Member) missedJoinOf(other *Member) bool {
	return m.Symptoms().Has(symptom.WALHung, symptom.DatabaseHung, symptom.ApplyStalled) && m.memberList != nil &&
		!slices.ContainsFunc(m.memberList, func(k *pb.Member) bool { return k.GetID() == other.GetID() })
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

// Products describes the versions that the members run: "kvd 1.4.0" if all run the same one, and
// otherwise a list such as "etcd 3.7.5: c; kvd 1.4.0: a b".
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

// Health returns a one-line verdict on the cluster. It begins with "healthy", or with the kind of
// failure in capitals. Scripts match the first word, so that word must not change.
func (c *Cluster) Health() string {
	all, up := c.voters()
	ahead, behind, diverged := c.diverged()
	disconnected := c.Disconnected()
	margin := c.quorumMargin()
	blocked := c.blockedVoters()
	impairment := c.impairment()
	leader := c.Leader()
	switch {
	case len(c.Outsiders) > 0:
		return fmt.Sprintf("SEVERAL CLUSTERS: %s %s", c.Outsiders[0].Endpoint, c.Outsiders[0].Why)
	case slices.ContainsFunc(c.Members, (*Member).reportsSplitBrain):
		return "SEVERAL CLUSTERS: a recovered host and its former cluster both accept writes (split brain)"
	case c.obscured:
		return "UNKNOWN: " + c.describeObscured() + "; " + c.accessRemedy()
	case c.quorumUnknown():
		return "UNKNOWN: " + c.describeUnknownQuorum() + "; run this command on another member's host"
	case up < quorum.Size(all):
		return fmt.Sprintf("NO QUORUM: %s, but quorum requires %d%s", c.votersUp(), quorum.Size(all), partitionCaveat(c.Members))
	case c.losingQuorum():
		return "DEGRADED: writes still succeed, but the cluster is about to lose quorum; " + impairment
	case margin < 0:
		return fmt.Sprintf("NO QUORUM: %s, but quorum requires %d; %s", c.capacity(), quorum.Size(all), impairment)
	case leader == nil:
		return "NO LEADER: " + c.votersUp() + partitionCaveat(c.Members)
	case leader.Symptoms().Has(symptom.CommitStalled):
		return "WRITES FAIL: " + impairment
	case c.logUnresponsive() && len(blocked) == 0:
		return "WRITES FAIL: a request through the Raft log got no response"
	case len(c.Alarms) > 0:
		return "WRITES REFUSED by an alarm: " + c.votersUp()
	case diverged:
		return fmt.Sprintf("DATA DIFFERS between %s and %s", ahead.Label(), behind.Label())
	case up == all && len(disconnected) > 0:
		text := fmt.Sprintf("DEGRADED: %s and %s cannot reach each other", disconnected[0][0].Label(), disconnected[0][1].Label())
		if len(blocked) > 0 {
			text += fmt.Sprintf("; %s; %s", c.capacity(), c.tolerance())
		}
		return text
	case impairment != "":
		return fmt.Sprintf("DEGRADED: %s; %s; %s", c.capacity(), c.tolerance(), impairment)
	case up < all:
		return fmt.Sprintf("DEGRADED: %s; %s", c.capacity(), c.tolerance())
	}
	return fmt.Sprintf("healthy: %s; %s", c.votersUp(), c.tolerance())
}

// Healthy reports whether the verdict of Health is "healthy".
func (c *Cluster) Healthy() bool { return strings.HasPrefix(c.Health(), "healthy") }

// tolerance describes how many more voters can fail before the cluster loses quorum.
func (c *Cluster) tolerance() string {
	all, _ := c.voters()
	switch margin, obscured := c.FailuresTolerated(), c.obscuredVoters(); {
	case len(obscured) > 0:
		return fmt.Sprintf(
			"the other members are connected to %s, which cannot be queried from here, so the fault tolerance is unknown",
			Names(obscured))
	case margin > 0:
		return "the cluster tolerates " + english.Plural(margin, "failure", "")
	case c.writersDisconnected():
		return "one more failure can lose quorum"
	case c.writers() == all:
		return "any failure loses quorum"
	}
	return "one more failure loses quorum"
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

// Names returns the members' names as a comma-separated list.
func Names(members []*Member) string {
	var names []string
	for _, m := range members {
		names = append(names, m.Label())
	}
	return strings.Join(names, ", ")
}
