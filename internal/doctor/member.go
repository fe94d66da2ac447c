package doctor

import (
	"cmp"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health/notice"
	"kvd/internal/health/symptom"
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

// Product returns the member's product and version, such as "kvd 2.0.0" or "etcd 3.7.5". If the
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

// notApplying is a symptom that only the survey observes. The survey also detects
// symptom.NotReceiving itself, so both symptoms are found even on etcd members, which report none.
const notApplying symptom.Kind = "not-applying"

// Symptoms returns the symptoms of a member that is up: those that it reports, and the one that the
// survey observed.
func (m *Member) Symptoms() (all symptom.List) {
	if m.stall.Kind != "" {
		all = append(all, m.stall)
	}
	for _, text := range m.Status.GetErrors() {
		if s, ok := symptom.ParseStatusError(text); ok && s.Kind != m.stall.Kind {
			all = append(all, s)
		}
	}
	return all
}

// symptom returns the member's symptom of the given kind.
func (m *Member) symptom(kind symptom.Kind) (symptom.Symptom, bool) {
	return m.Symptoms().Find(func(k symptom.Kind) bool { return k == kind })
}

// writeBlocker returns the symptom that keeps a member from writing.
func (m *Member) writeBlocker() (symptom.Symptom, bool) {
	return m.Symptoms().Find(func(k symptom.Kind) bool { return k.BlocksWrites() || k == notApplying })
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
	return m.Symptoms().Has(symptom.WALHung, symptom.DatabaseHung, symptom.ApplyStalled) && m.memberList != nil &&
		!slices.ContainsFunc(m.memberList, func(k *pb.Member) bool { return k.GetID() == other.GetID() })
}

// IsSpare reports whether the member is a learner that waits for autopilot to promote it.
func (m *Member) IsSpare() bool { return slices.Contains(m.Status.GetErrors(), notice.SpareStatus) }

// Notices returns what the member's self-healing mechanisms report.
func (m *Member) Notices() (all []notice.Notice) {
	for _, text := range m.Status.GetErrors() {
		if n, ok := notice.ParseStatusError(text); ok {
			all = append(all, n)
		}
	}
	return all
}

func (m *Member) reportsSplitBrain() bool {
	return slices.ContainsFunc(m.Notices(), func(n notice.Notice) bool { return n.Mechanism == notice.SplitBrain })
}

// undersized reports whether the member is a learner whose quotas are too small for the data.
func (m *Member) undersized() bool { return slices.Contains(m.Status.GetErrors(), notice.Undersized) }
