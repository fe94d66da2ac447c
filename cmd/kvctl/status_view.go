package main

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"

	"kvd/internal/base/table"
	"kvd/internal/doctor"
	"kvd/internal/health"
)

// clusterView is the view of "status".
type clusterView struct{ *doctor.Cluster }

func (v clusterView) simple(out *outputBuffer) {
	out.wrapped(fmt.Sprintf("cluster %x  ", v.ID), v.Health())
	facts := []string{"revision " + strconv.FormatInt(v.Revision(), 10)}
	if l := v.Leader(); l != nil {
		facts = append(facts, fmt.Sprintf("term %d", l.Status.GetRaftTerm()), "leader "+escaped(l.Label()))
	}
	switch {
	case v.Auth.GetEnabled():
		facts = append(facts, "authentication on")
	case v.Auth != nil:
		facts = append(facts, "authentication off")
	}
	out.line(strings.Join(append(facts, v.At.Format(time.TimeOnly)), "  "))
	alarms := cmp.Or(strings.Join(v.alarmWords(), ", "), "none")
	if v.AlarmsErr != nil {
		alarms = "unknown (" + doctor.Reason(v.AlarmsErr) + ")"
	}
	out.wrapped("alarms: ", alarms)
	for _, m := range v.Members {
		for _, s := range m.Problems() {
			out.wrapped("impaired: ", m.Label()+": "+s.Text)
		}
		for _, n := range m.Notices() {
			out.wrapped("self-healing: ", m.Label()+": "+n.String())
		}
	}
	for _, b := range v.Backups() {
		_, state := doctor.DescribeBackup(b, v.At)
		out.wrapped("backup: ", state)
	}
	for _, o := range v.Outsiders {
		out.wrapped("not a member: ", o.Endpoint+" "+o.Why)
	}
	for _, f := range v.CertificateFindings() {
		out.wrapped("certificates: ", f.Found)
	}
	if signers := v.Signers(); len(signers) > 0 {
		out.wrapped("can sign certificates: ", doctor.Names(signers))
	} else if v.HasBuiltinCA() {
		out.line("can sign certificates: NONE of the reachable members")
	}
	for _, m := range v.Members {
		if d := m.Status.GetDowngradeInfo(); d.GetEnabled() {
			out.line("downgrade to", d.GetTargetVersion(), "is in progress")
			break
		}
	}
	if out.width > 0 {
		v.forTerminal(out)
		return
	}
	out.line()
	out.WriteString(table.AlignColumns(v.cells()))
}

// forTerminal prints the member table with as many columns as fit, followed by the error of each
// member that is down.
func (v clusterView) forTerminal(out *outputBuffer) {
	cells := v.cells()
	for i, m := range v.Members {
		cells[i+1][slices.Index(cells[0], "ENDPOINT")] = escaped(m.Endpoint)
	}
	if !slices.ContainsFunc(v.Members, func(m *doctor.Member) bool { return !m.CertificateExpiry().IsZero() }) {
		cells = without(cells, "CERTIFICATE")
	}
	for _, column := range []string{"DATABASE", "ID", "QUOTA", "IN USE", "LAG", "CERTIFICATE"} {
		if widest(table.AlignColumns(cells)) > out.width {
			cells = without(cells, column)
		}
	}
	out.line()
	out.WriteString(table.AlignColumns(cells))
	for _, m := range v.Members {
		if !m.Up() {
			out.wrapped(m.Role()+": ", m.Label()+": "+doctor.Reason(m.Err))
		}
	}
}

// without returns cells without the named column. The first row of cells is the header.
func without(cells [][]string, column string) (rest [][]string) {
	at := slices.Index(cells[0], column)
	if at < 0 {
		return cells
	}
	for _, row := range cells {
		rest = append(rest, slices.Concat(row[:at], row[at+1:]))
	}
	return rest
}

func widest(text string) (columns int) {
	for line := range strings.SplitSeq(text, "\n") {
		columns = max(columns, utf8.RuneCountInString(line))
	}
	return columns
}

// alarmWords describes each alarm and the member that raised it. The texts also appear in the JSON
// output.
func (v clusterView) alarmWords() []string {
	words := []string{}
	for _, alarm := range v.Alarms {
		words = append(words, fmt.Sprintf("%s of %s", alarm.GetAlarm(), v.SubjectOf(alarm)))
	}
	slices.Sort(words)
	return words
}

func (v clusterView) table() (header []string, rows [][]string) {
	cells := v.cells()
	return cells[0], cells[1:]
}

// cells returns a header row followed by one row per member.
func (v clusterView) cells() [][]string {
	cells := [][]string{{"MEMBER", "ID", "ROLE", "VERSION", "LAG", "DATABASE", "IN USE", "QUOTA", "CERTIFICATE", "ENDPOINT"}}
	for _, m := range v.Members {
		row := []string{m.Label(), fmt.Sprintf("%x", m.GetID()), m.Role()}
		certificate := doctor.Remaining(m.CertificateExpiry(), v.At)
		if m.Up() {
			s := m.Status
			lag := "?"
			if n, known := v.Lag(m); known {
				lag = strconv.FormatUint(n, 10)
			}
			quota := "?"
			switch limit := m.Quota(); {
			case limit < 0:
				quota = "none"
			case limit > 0:
				quota = humanize.Bytes(uint64(limit))
			}
			size := humanize.Bytes(uint64(s.GetDbSize()))
			inUse := humanize.Bytes(uint64(s.GetDbSizeInUse()))
			row = append(row, m.Product(), lag, size, inUse, quota, certificate, m.Endpoint)
		} else {
			row = append(row, "-", "-", "-", "-", "-", certificate, strings.TrimSpace(m.Endpoint+"  "+doctor.Reason(m.Err)))
		}
		for i := range row {
			row[i] = escaped(row[i])
		}
		cells = append(cells, row)
	}
	return cells
}

// These types define the JSON output. Their field names follow the style of the etcd API.
type (
	statusOutput struct {
		ClusterID   string            `json:"cluster_id"`
		Verdict     doctor.Verdict    `json:"verdict"`
		Health      string            `json:"health"`
		Quorum      bool              `json:"quorum"`
		Revision    int64             `json:"revision"`
		Alarms      []string          `json:"alarms"`
		AlarmsError string            `json:"alarms_error,omitempty"`
		Backups     []health.Backup   `json:"backups,omitempty"`
		Members     []memberStatus    `json:"members"`
		Outsiders   []doctor.Outsider `json:"outsiders,omitempty"`
		Tolerated   int               `json:"failures_tolerated"`
	}
	memberStatus struct {
		Name        string          `json:"name"`
		ID          string          `json:"id"`
		Role        string          `json:"role"`
		Endpoint    string          `json:"endpoint,omitempty"`
		Error       string          `json:"error,omitempty"`
		Version     string          `json:"version,omitempty"`
		Program     string          `json:"program,omitempty"`
		Lag         *uint64         `json:"lag,omitempty"`
		RaftTerm    uint64          `json:"raft_term,omitempty"`
		DBSize      int64           `json:"db_size,omitempty"`
		DBSizeInUse int64           `json:"db_size_in_use,omitempty"`
		DBSizeQuota int64           `json:"db_size_quota,omitempty"`
		CertEnds    time.Time       `json:"certificate_ends,omitzero"`
		PeerEnds    time.Time       `json:"peer_certificate_ends,omitzero"`
		Signs       bool            `json:"signs,omitempty"`
		CanWrite    bool            `json:"can_write"`
		Symptoms    []symptom       `json:"symptoms,omitempty"`
		Notices     []health.Notice `json:"notices,omitempty"`
	}
	symptom struct {
		Kind health.Code `json:"kind"`
		Text string      `json:"text"`
		Args health.Args `json:"args,omitempty"`
	}
)

func (v clusterView) json(bool) any {
	whole := statusOutput{
		ClusterID: fmt.Sprintf("%x", v.ID), Health: v.Health(), Quorum: v.HasQuorum(), Revision: v.Revision(), Alarms: v.alarmWords(),
		Backups: v.Backups(), Outsiders: v.Outsiders, Tolerated: v.FailuresTolerated(),
	}
	whole.Verdict, _ = v.Judge()
	if v.AlarmsErr != nil {
		whole.Alarms = []string{"unknown"} // An empty list would pass for a healthy cluster.
		whole.AlarmsError = doctor.Reason(v.AlarmsErr)
	}
	for _, m := range v.Members {
		s := m.Status
		one := memberStatus{
			Name: m.GetName(), ID: fmt.Sprintf("%x", m.GetID()), Role: m.Role(), Endpoint: m.Endpoint,
			Version: s.GetVersion(), Program: m.Product(), RaftTerm: s.GetRaftTerm(),
			DBSize: s.GetDbSize(), DBSizeInUse: s.GetDbSizeInUse(), DBSizeQuota: m.Quota(),
			CertEnds: m.ClientCertificate.NotAfter, PeerEnds: m.PeerCertificate.NotAfter, Signs: m.IsSigner(), CanWrite: m.CanWrite(),
			Notices: m.Notices(),
		}
		for _, s := range m.Problems() {
			one.Symptoms = append(one.Symptoms, symptom{s.Code, s.Text, s.Args})
		}
		if n, known := v.Lag(m); known {
			one.Lag = &n
		}
		if m.Err != nil {
			one.Error = doctor.Reason(m.Err)
		}
		whole.Members = append(whole.Members, one)
	}
	return whole
}
