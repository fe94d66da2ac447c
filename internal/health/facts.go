package health

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"time"

	dto "github.com/prometheus/client_model/go"
)

// Facts is what a member measures about itself. A client judges them, because most need the other members' Facts.
type Facts struct {
	Member         uint64            `json:"member,string"` // 0 for a proxy
	Started        time.Time         `json:"started"`
	Version        string            `json:"version"`         // of kvd; empty for etcd
	ClusterVersion string            `json:"cluster_version"` // as major.minor; empty if unknown
	Peers          map[uint64]bool   `json:"peers"`           // whether each member is connected
	Settings       map[string]string `json:"settings"`        // those that should match on all members
	Priority       int64             `json:"leader_priority"` // 0 for a tie-breaker, and for etcd
	Quota          int64             `json:"quota_bytes"`     // negative if there is none
	IndexBytes     int64             `json:"index_bytes"`
	IndexQuota     int64             `json:"index_quota_bytes"`        // 0 if there is none
	RestartReason  string            `json:"restart_reason,omitempty"` // the rolling.Reason for which a restart waits
	RestartDetail  string            `json:"restart_detail,omitempty"`
	Backups        []Backup          `json:"backups,omitempty"`

	Certificates `json:"certificates"`
}

// Backup is the state of the continuous backup at one target.
type Backup struct {
	Target           string    `json:"target"`
	Last             time.Time `json:"last,omitzero"`               // when it was last up to date; zero if never under this leader
	Newest           time.Time `json:"newest,omitzero"`             // the latest point in time that a restore accepts
	Verifies         bool      `json:"verifies,omitempty"`          // verification is enabled
	Verified         time.Time `json:"proven,omitzero"`             // the latest point in time that a test restore has verified
	Broken           bool      `json:"broken,omitempty"`            // the latest verification failed
	HasFailed        bool      `json:"has_failed,omitempty"`        // an upload or a verification has failed
	SnapshotFailures int       `json:"snapshot_failures,omitempty"` // consecutive failed snapshot uploads
	Fault            string    `json:"fault,omitempty"`             // the kind of an active fault
	LastFault        string    `json:"last_fault,omitempty"`
	LastFaultAt      time.Time `json:"last_fault_at,omitzero"`
}

// Certificates holds the Facts about a member's certificates, its CA and its clients.
type Certificates struct {
	HasBuiltinCA  bool            `json:"builtin_ca"`
	IsSigner      bool            `json:"signer"`
	RotationStart time.Time       `json:"rotation_start,omitzero"`
	ParentExpiry  time.Time       `json:"parent_expiry,omitzero"`
	ServedExpiry  time.Time       `json:"served_expiry,omitzero"` // of the chain on the client ports
	CAExpiry      time.Time       `json:"ca_expiry,omitzero"`     // of the CA that the peer port trusts
	Issued        []Issued        `json:"issued,omitempty"`       // those that need attention
	ReportsUses   bool            `json:"reports_uses"`
	UseCount      int             `json:"use_count"`
	Uses          []Use           `json:"uses,omitempty"`      // those that expire first
	PastUses      []Use           `json:"past_uses,omitempty"` // the same for clients that may be gone
	Failing       []FailingClient `json:"failing,omitempty"`
}

// Issued is a client certificate that a signer has on record.
type Issued struct {
	User      string    `json:"user"`
	Serial    string    `json:"serial"`    // may be unknown
	Condition string    `json:"condition"` // a clientcert.Condition
	NotAfter  time.Time `json:"not_after"`
}

// Use is a client's use of a certificate.
type Use struct {
	User     string        `json:"user"`
	Address  string        `json:"address"`
	NotAfter time.Time     `json:"not_after"`
	Idle     time.Duration `json:"idle_ns"`
}

// FailingClient is a client whose TLS handshakes fail.
type FailingClient struct {
	Address  string        `json:"address"`
	Reason   string        `json:"reason"`
	Duration time.Duration `json:"duration_ns"`
}

// FromMetrics returns the public part of a Report. A member calls it with its own registry, so the report can neither
// contradict the metrics nor reveal more. A client calls it with the metrics of etcd or kvd 1.15.0.
func FromMetrics(families []*dto.MetricFamily) Report {
	r := Report{Facts: &Facts{Peers: map[uint64]bool{}, Settings: map[string]string{}}}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			s := sample{family.GetName(), m.GetLabel(), ValueOf(m)}
			if s.name == "kvd_symptom" && s.value > 0 {
				r.Problems = append(r.Problems, Problem{Code: Code(s.label("kind"))})
			}
			r.Facts.add(s)
			r.Facts.addBackup(s)
			r.Facts.addCertificate(s)
		}
	}
	r.Problems = Merge(r.Problems)
	return r
}

// ValueOf returns the value of a gauge or a counter.
func ValueOf(m *dto.Metric) float64 {
	return cmp.Or(m.GetGauge().GetValue(), m.GetCounter().GetValue(), m.GetUntyped().GetValue())
}

// sample is one series of a metric.
type sample struct {
	name   string
	labels []*dto.LabelPair
	value  float64
}

func (s sample) label(name string) string {
	for _, l := range s.labels {
		if l.GetName() == name {
			return l.GetValue()
		}
	}
	return ""
}

// time returns a value in Unix seconds as a time, which is zero for 0.
func (s sample) time() time.Time {
	if s.value <= 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(math.Round(s.value * 1000))).UTC()
}

func (f *Facts) add(s sample) {
	switch s.name {
	case "etcd_server_id":
		f.Member, _ = strconv.ParseUint(s.label("server_id"), 16, 64) // An error yields 0, which matches no member.
	case "etcd_network_active_peers":
		id, _ := strconv.ParseUint(s.label("Remote"), 16, 64) // as above
		f.Peers[id] = s.value > 0
	case "process_start_time_seconds":
		f.Started = s.time()
	case "kvd_build_info":
		f.Version = s.label("version")
	case "etcd_cluster_version":
		if s.value > 0 { // etcd keeps earlier versions with the value 0.
			f.ClusterVersion = s.label("cluster_version")
		}
	case "kvd_leader_priority":
		f.Priority = int64(s.value)
	case "etcd_server_quota_backend_bytes":
		f.Quota = int64(s.value)
	case "kvd_index_bytes":
		f.IndexBytes = int64(s.value)
	case "kvd_index_quota_bytes":
		f.IndexQuota = int64(s.value)
	case "kvd_setting_info":
		f.Settings[s.label("name")] = s.label("value")
	case "kvd_restart_pending":
		f.RestartReason = s.label("reason")
		f.RestartDetail = s.label("detail")
	}
}

func (f *Facts) addBackup(s sample) {
	target := s.label("target") // Only the backup's metrics have this label.
	if target == "" {
		return
	}
	b := findOrAdd(&f.Backups, Backup{Target: target}, func(b Backup) bool { return b.Target == target })
	switch s.name {
	case "kvd_backup_last_timestamp_seconds":
		b.Last = s.time()
	case "kvd_backup_newest_timestamp_seconds":
		b.Newest = s.time()
	case "kvd_backup_proven_timestamp_seconds":
		b.Verified = s.time()
		b.Verifies = true
	case "kvd_backup_broken":
		b.Broken = s.value != 0
	case "kvd_backup_failures_total":
		b.HasFailed = s.value > 0
	case "kvd_backup_snapshot_consecutive_failures":
		b.SnapshotFailures = int(s.value)
	case "kvd_backup_fault":
		if s.value != 0 {
			b.Fault = s.label("kind")
		}
	case "kvd_backup_last_fault_timestamp_seconds":
		if s.time().After(b.LastFaultAt) {
			b.LastFault = s.label("kind")
			b.LastFaultAt = s.time()
		}
	}
}

func (c *Certificates) addCertificate(s sample) {
	use := Use{User: s.label("user"), Address: s.label("address")}
	switch s.name {
	case "kvd_authority_signer":
		c.HasBuiltinCA = true
		c.IsSigner = s.value > 0
	case "kvd_authority_rotation_start_timestamp_seconds":
		c.RotationStart = s.time()
	case "kvd_authority_parent_expiry_timestamp_seconds":
		c.ParentExpiry = s.time()
	case "kvd_authority_client_certificate_attention_expiry_timestamp_seconds":
		c.Issued = append(c.Issued, Issued{use.User, s.label("serial"), s.label("condition"), s.time()})
	case "kvd_authority_client_certificates_in_use":
		c.ReportsUses = true
		c.UseCount = int(s.value)
	case "kvd_authority_client_certificate_in_use_expiry_timestamp_seconds":
		use.NotAfter = s.time()
		c.Uses = append(c.Uses, use)
	case "kvd_authority_client_certificate_idle_expiry_timestamp_seconds":
		findOrAdd(&c.PastUses, use, use.HasSameClient).NotAfter = s.time()
	case "kvd_authority_client_certificate_idle_seconds":
		findOrAdd(&c.PastUses, use, use.HasSameClient).Idle = time.Duration(s.value) * time.Second
	case "kvd_tls_client_failing_seconds":
		c.Failing = append(c.Failing, FailingClient{use.Address, s.label("reason"), time.Duration(s.value) * time.Second})
	case "kvd_tls_expiry_timestamp_seconds":
		if s.label("side") == "client" && s.label("what") == "certificate" {
			c.ServedExpiry = s.time()
		}
		if s.label("side") == "peer" && s.label("what") == "trusted CA" {
			c.CAExpiry = s.time()
		}
	}
}

// HasSameClient reports whether both uses have the same user and address.
func (u Use) HasSameClient(other Use) bool { return u.User == other.User && u.Address == other.Address }

// findOrAdd returns the first element that matches, and appends one if there is none.
func findOrAdd[E any](all *[]E, added E, matches func(E) bool) *E {
	if !slices.ContainsFunc(*all, matches) {
		*all = append(*all, added)
	}
	return &(*all)[slices.IndexFunc(*all, matches)]
}
