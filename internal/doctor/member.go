package doctor

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health"
)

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
	lags       bool // a linearizable read has taken longer than rolling.ReadTimeout
	position   position
	stall      health.Problem // observed by the survey; zero if none
	facts      *facts         // nil if unavailable
	memberList []*pb.Member   // the member list as this member has applied it; nil if unavailable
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

func (m *Member) hexID() string { return strconv.FormatUint(m.GetID(), 16) }

func (m *Member) peerURLs() string { return strings.Join(m.GetPeerURLs(), ",") }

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

// Product returns the member's product and version, such as "kvd 2.0.0" or "etcd 3.7.5". If the
// member's facts are unavailable, it returns only the API version.
func (m *Member) Product() string {
	switch {
	case m.isKvd():
		return "kvd " + m.facts.Version
	case m.facts != nil && m.facts.Member != 0:
		return "etcd " + m.Status.GetVersion()
	}
	return m.Status.GetVersion()
}

func (m *Member) isKvd() bool { return m.facts != nil && m.facts.Version != "" }

// IsSigner reports whether the member can sign the cluster's certificates.
func (m *Member) IsSigner() bool { return m.facts != nil && m.facts.IsSigner }

// Used returns the number of bytes that count against the member's quota. On kvd, free pages do not
// count.
func (m *Member) Used() int64 {
	if m.isKvd() {
		return m.Status.GetDbSizeInUse()
	}
	return m.Status.GetDbSize()
}

// Quota returns the member's quota in bytes. It is negative if there is none, and 0 if it is unknown.
func (m *Member) Quota() int64 {
	if m.Status.GetDbSizeQuota() == 0 && m.facts != nil && m.facts.Member == m.GetID() { // The status of etcd 3.5 lacks it.
		return m.facts.Quota
	}
	return m.Status.GetDbSizeQuota()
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

// Problems returns the problems of a member that is up: those that it reports, and the one that the survey
// observed. The survey's problems are found even on etcd members, which report none.
func (m *Member) Problems() health.Problems {
	reported := ReportIn(m.Status).Problems
	if m.stall.Code == "" || reported.Has(m.stall.Code) {
		return reported
	}
	return append(health.Problems{m.stall}, reported...)
}

// problem returns the member's problem with a code, or the zero value.
func (m *Member) problem(code health.Code) health.Problem {
	p, _ := m.Problems().Find(func(c health.Code) bool { return c == code })
	return p
}

// writeBlocker returns the problem that keeps a member from writing.
func (m *Member) writeBlocker() (health.Problem, bool) {
	return m.Problems().Find(health.Code.BlocksWrites)
}

// CanWrite reports whether the member responds and takes part in writes, even if slowly.
func (m *Member) CanWrite() bool {
	_, blocked := m.writeBlocker()
	return m.Up() && !blocked
}

func (m *Member) isWriter() bool { return !m.GetIsLearner() && m.CanWrite() }

// isReady reports whether the member counts toward the quorum that remains after another one stops.
func (m *Member) isReady() bool { return m.isWriter() && !m.lags }

// missedJoinOf reports whether a hung disk or a stalled applier has kept m from applying the entry
// that added other to the cluster.
func (m *Member) missedJoinOf(other *Member) bool {
	return m.Problems().Has(health.WALHung, health.DatabaseHung, health.ApplyStalled) && m.memberList != nil &&
		!slices.ContainsFunc(m.memberList, func(k *pb.Member) bool { return k.GetID() == other.GetID() })
}

// IsSpare reports whether the member is a learner that waits for autopilot to promote it.
func (m *Member) IsSpare() bool { return ReportIn(m.Status).Spare }

// Notices returns what the member's self-healing mechanisms report.
func (m *Member) Notices() []health.Notice { return ReportIn(m.Status).Notices }

func (m *Member) reportsSplitBrain() bool {
	return slices.ContainsFunc(m.Notices(), func(n health.Notice) bool { return n.Mechanism == health.SplitBrain })
}
