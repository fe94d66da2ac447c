package health

import (
	"slices"

	"kvd/internal/health/remedy"
)

// Row says what one problem means. Text, Meaning and Remedy are for people, and decide nothing.
type Row struct {
	Code      Code
	Origin    Origin
	Severity  Severity
	Effect    Effect
	Readiness string // the check of /readyz that fails; empty if the member stays ready
	Check     string // the check of kvctl doctor that reports the problem
	IsShared  bool   // members tend to have the problem together, so doctor reports it once

	Text    string // see Problem.Text
	Meaning string // for the reference, in Markdown
	Remedy  remedy.Remedy
	Alert   Alert // zero if the problem has no alert, or an alert on other metrics covers it
}

// Origin says what detects a problem.
type Origin int

// The origins.
const (
	FromMember Origin = iota // the member, which exports it in kvd_symptom
	FromSurvey               // a client that compares the members
	FromNotice               // a self-healing mechanism; see State.Code
)

// Severity is how serious a problem is. Its values are part of the output of kvctl doctor.
type Severity string

// The severities.
const (
	Warning  Severity = "warning"
	Critical Severity = "problem"
)

// Effect is what a voter's problem means for the cluster. Each effect includes the ones before it.
type Effect int

// The effects.
const (
	NoEffect     Effect = iota
	Degrades            // the cluster is not healthy
	BlocksWrites        // the member may be unable to write, and does not count toward quorum
)

// These checks of /readyz do not exist in etcd.
const (
	DiskHung     = "disk_hung"
	RaftProgress = "raft_progress"
	DiskSlow     = "disk_slow"
)

// Alert is a Prometheus alerting rule. Several rows may share one.
type Alert struct {
	Name, For, Severity string
	Summary             string
	Expr                string // by default "SYMPTOM == 1", where SYMPTOM selects the rows' series of kvd_symptom
}

// Rows is the result of Table.
type Rows []Row

func (rows Rows) index(code Code) int {
	return slices.IndexFunc(rows, func(r Row) bool { return r.Code == code })
}

// Row returns the row of a code. A member of a later version may send an unknown code, which counts as a warning.
func (rows Rows) Row(code Code) Row {
	if at := rows.index(code); at >= 0 {
		return rows[at]
	}
	return Row{Code: code, Severity: Warning, Check: "members", Remedy: remedy.New(
		"this version does not know the problem ", code, "; use the member's own kvctl, or see ", remedy.Logs(), " on its host")}
}

// Codes returns the codes of the problems that a member reports.
func Codes() (all []Code) {
	for _, r := range Table(nil) {
		if r.Origin == FromMember {
			all = append(all, r.Code)
		}
	}
	return all
}

// BlocksWrites reports whether a member with this problem may be unable to process writes.
func (c Code) BlocksWrites() bool { return Table(nil).Row(c).Effect == BlocksWrites }

// Readiness returns the check of /readyz that this problem fails, or "".
func (c Code) Readiness() string { return Table(nil).Row(c).Readiness }

// FailsReadiness reports whether clients should avoid a member with this problem.
func (c Code) FailsReadiness() bool { return c.Readiness() != "" }
