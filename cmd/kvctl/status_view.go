package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"

	"kvd/internal/base/table"
	"kvd/internal/doctor"
	"kvd/internal/doctor/notice"
)

// clusterView is the view of "status".
type clusterView struct{ *doctor.Cluster }

func (a clusterView) simple(out *outputBuffer) {
	out.wrapped(fmt.Sprintf("cluster %x  ", a.ID), a.Health())
	facts := []string{"revision " + strconv.FormatInt(a.Revision(), 10)}
	if l := a.Leader(); l != nil {
		facts = append(facts, fmt.Sprintf("term %d", l.Status.GetRaftTerm()), "leader "+escaped(l.Label()))
	}
	switch {
	case a.Auth.GetEnabled():
		facts = append(facts, "authentication on")
	case a.Auth != nil:
		facts = append(facts, "authentication off")
	}
	out.line(strings.Join(append(facts, a.At.Format(time.TimeOnly)), "  "))
	out.wrapped("alarms: ", strings.Join(a.alarmWords(), ", "))
	for _, m := range a.Members {
		for _, s := range m.Symptoms() {
			out.wrapped("impaired: ", m.Label()+": "+s.Text)
		}
		for _, n := range m.Notices() {
			out.wrapped("self-healing: ", m.Label()+": "+n.String())
		}
	}
	for _, b := range a.Backups() {
		_, state := b.Describe(a.At)
		out.wrapped("backup: ", state)
	}
	for _, o := range a.Outsiders {
		out.wrapped("not a member: ", o.Endpoint+" "+o.Why)
	}
	if signers := a.Signers(); len(signers) > 0 {
		out.wrapped("can sign certificates: ", doctor.Names(signers))
	} else if a.HasAuthority() {
		out.line("can sign certificates: NONE of the reachable members")
	}
	for _, m := range a.Members {
		if d := m.Status.GetDowngradeInfo(); d.GetEnabled() {
			out.line("downgrade to", d.GetTargetVersion(), "is in progress")
			break
		}
	}
	if out.width > 0 {
		a.forTerminal(out)
		return
	}
	// Scripts select these columns by position, so the program names go on a separate line.
	out.wrapped("programs: ", a.Programs())
	out.line()
	out.WriteString(table.AlignColumns(without(a.cells(), "PROGRAM")))
}

// forTerminal prints the member table with as many columns as fit, followed by the error of each
// member that is down.
func (a clusterView) forTerminal(out *outputBuffer) {
	cells := a.cells()
	for i, m := range a.Members {
		row := cells[i+1]
		row[slices.Index(cells[0], "VERSION")] = row[slices.Index(cells[0], "PROGRAM")]
		row[slices.Index(cells[0], "ENDPOINT")] = escaped(m.Endpoint)
	}
	cells = without(cells, "PROGRAM")
	if !slices.ContainsFunc(a.Members, func(m *doctor.Member) bool { return !m.CertificateEnd().IsZero() }) {
		cells = without(cells, "CERTIFICATE")
	}
	for _, column := range []string{"DATABASE", "ID", "QUOTA", "IN USE", "LAG", "CERTIFICATE"} {
		if widest(table.AlignColumns(cells)) > out.width {
			cells = without(cells, column)
		}
	}
	out.line()
	out.WriteString(table.AlignColumns(cells))
	for _, m := range a.Members {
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
func (a clusterView) alarmWords() []string {
	if a.AlarmsErr != nil {
		return []string{"unknown (" + doctor.Reason(a.AlarmsErr) + ")"}
	}
	var words []string
	for _, alarm := range a.Alarms {
		words = append(words, fmt.Sprintf("%s of %s", alarm.GetAlarm(), a.NameOf(alarm.GetMemberID())))
	}
	if len(words) == 0 {
		return []string{"none"}
	}
	slices.Sort(words)
	return words
}

func (a clusterView) table() (header []string, rows [][]string) {
	cells := a.cells()
	return cells[0], cells[1:]
}

// cells returns a header row followed by one row per member.
func (a clusterView) cells() [][]string {
	cells := [][]string{{"MEMBER", "ID", "ROLE", "VERSION", "LAG", "DATABASE", "IN USE", "QUOTA", "CERTIFICATE", "ENDPOINT", "PROGRAM"}}
	for _, m := range a.Members {
		row := []string{m.Label(), fmt.Sprintf("%x", m.GetID()), m.Role()}
		certificate := doctor.Remaining(m.CertificateEnd(), a.At)
		if m.Up() {
			s := m.Status
			lag := "?"
			if n, known := a.Lag(m); known {
				lag = strconv.FormatUint(n, 10)
			}
			quota := "?" // etcd 3.5 does not report it
			switch limit := s.GetDbSizeQuota(); {
			case limit < 0:
				quota = "none"
			case limit > 0:
				quota = humanize.Bytes(uint64(limit))
			}
			row = append(row, s.GetVersion(), lag, humanize.Bytes(uint64(s.GetDbSize())), humanize.Bytes(uint64(s.GetDbSizeInUse())), quota, certificate, m.Endpoint, m.Program())
		} else {
			row = append(row, "-", "-", "-", "-", "-", certificate, strings.TrimSpace(m.Endpoint+"  "+doctor.Reason(m.Err)), "-")
		}
		for i := range row {
			row[i] = escaped(row[i])
		}
		cells = append(cells, row)
	}
	return cells
}

// json defines the JSON output. Its field names follow the style of the etcd API.
func (a clusterView) json(bool) any {
	type symptom struct {
		Kind string `json:"kind"`
		Text string `json:"text"`
	}
	type member struct {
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
		Notices     []notice.Notice `json:"notices,omitempty"`
	}
	whole := struct {
		ClusterID string            `json:"cluster_id"`
		Health    string            `json:"health"`
		Revision  int64             `json:"revision"`
		Alarms    []string          `json:"alarms"`
		Backups   []doctor.Backup   `json:"backups,omitempty"`
		Members   []member          `json:"members"`
		Outsiders []doctor.Outsider `json:"outsiders,omitempty"`
		Tolerated int               `json:"failures_tolerated"`
	}{fmt.Sprintf("%x", a.ID), a.Health(), a.Revision(), a.alarmWords(), a.Backups(), nil, a.Outsiders, a.FailuresTolerated()}
	for _, m := range a.Members {
		s := m.Status
		one := member{
			Name: m.GetName(), ID: fmt.Sprintf("%x", m.GetID()), Role: m.Role(), Endpoint: m.Endpoint,
			Version: s.GetVersion(), Program: m.Program(), RaftTerm: s.GetRaftTerm(),
			DBSize: s.GetDbSize(), DBSizeInUse: s.GetDbSizeInUse(), DBSizeQuota: s.GetDbSizeQuota(),
			CertEnds: m.ClientCertificate.NotAfter, PeerEnds: m.PeerCertificate.NotAfter, Signs: m.Signs(), CanWrite: m.CanWrite(),
			Notices: m.Notices(),
		}
		for _, s := range m.Symptoms() {
			one.Symptoms = append(one.Symptoms, symptom{string(s.Kind), s.Text})
		}
		if n, known := a.Lag(m); known {
			one.Lag = &n
		}
		if m.Err != nil {
			one.Error = doctor.Reason(m.Err)
		}
		whole.Members = append(whole.Members, one)
	}
	return whole
}
