package ui

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/doctor"
	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/limit/usage"
	"kvd/internal/state/member"
)

// clusterResponse holds the information that "kvctl status" shows.
type clusterResponse struct {
	Verdict  doctor.Verdict   `json:"verdict"`
	Headline string           `json:"headline"`
	Detail   string           `json:"detail"` // follows Headline
	Since    time.Time        `json:"since"`  // when this member last saw the leader, members or alarms change
	ID       string           `json:"id"`
	Revision int64            `json:"revision"`
	Members  []memberResponse `json:"members"`
	Backups  []backupResponse `json:"backups"` // nil if the leader has not reported them
}

type memberResponse struct {
	Name        string          `json:"name"`
	Self        bool            `json:"self,omitempty"`
	Role        string          `json:"role"`
	Up          bool            `json:"up"`
	CanWrite    bool            `json:"canWrite"`
	Endpoint    string          `json:"endpoint"`
	Program     string          `json:"program,omitempty"`
	Lag         *uint64         `json:"lag,omitempty"`
	Used        int64           `json:"used"`
	Quota       int64           `json:"quota"` // 0 or less if unknown
	Certificate time.Time       `json:"certificate,omitzero"`
	Waits       []string        `json:"waits"` // what the member is waiting for
	Fault       string          `json:"fault,omitempty"`
	Notices     []health.Notice `json:"notices,omitempty"` // of the self-healing mechanisms
}

func (s *Server) showCluster(ctx context.Context, v api.UIUser, _ struct{}) (clusterResponse, error) {
	result, err := s.survey(ctx, v)
	if err != nil {
		return clusterResponse{}, err
	}
	verdict, detail := result.Judge()
	resp := clusterResponse{
		Verdict:  verdict,
		Headline: verdict.Headline(),
		Detail:   browse.EscapeLines(detail),
		Since:    s.charts.stableSince(time.Now(), s.d.Sample().State),
		ID:       fmt.Sprintf("%x", result.ID),
		Revision: result.Revision(),
		Backups:  backupsOf(result.Cluster),
	}
	for _, m := range result.Members {
		resp.Members = append(resp.Members, s.describe(result.Cluster, m))
	}
	return resp, nil
}

func (s *Server) describe(c *doctor.Cluster, m *doctor.Member) memberResponse {
	id := member.ID(m.GetID())
	resp := memberResponse{
		Name:        browse.Escape(m.Label()),
		Self:        id == s.d.ID,
		Role:        m.Role(),
		Up:          m.Up(),
		Endpoint:    browse.Escape(m.Endpoint),
		Certificate: m.CertificateExpiry(),
		Waits:       waitsOf(c, m),
	}
	if !m.Up() {
		resp.Fault = browse.EscapeLines(doctor.Reason(m.Err))
		if s.d.Connected(id) {
			resp.Fault += "; the member is running, because its peer port is connected to this member"
		}
		return resp
	}
	for _, n := range m.Notices() {
		n.Text = browse.EscapeLines(n.Text)
		resp.Notices = append(resp.Notices, n)
	}
	var symptoms []string
	for _, p := range m.Problems() {
		symptoms = append(symptoms, p.Text)
	}
	resp.Fault = browse.EscapeLines(strings.Join(symptoms, "; "))
	resp.CanWrite = m.CanWrite()
	resp.Program = browse.Escape(m.Product())
	resp.Used = m.Used()
	resp.Quota = m.Quota()
	if lag, known := c.Lag(m); known {
		resp.Lag = &lag
	}
	return resp
}

// waitsOf lists the conditions that keep a running member from serving normally.
func waitsOf(c *doctor.Cluster, m *doctor.Member) []string {
	waits := []string{}
	if !m.Up() {
		return waits
	}
	if m.Status.GetLeader() == 0 {
		waits = append(waits, "a leader")
	}
	if m.GetIsLearner() && !m.IsSpare() {
		waits = append(waits, "promotion")
	}
	for _, pair := range c.Disconnected() {
		for i, one := range pair {
			if one == m {
				waits = append(waits, "a connection to "+browse.Escape(pair[1-i].Label()))
			}
		}
	}
	for _, alarm := range c.Alarms {
		if alarm.GetMemberID() == m.GetID() {
			waits = append(waits, "its "+alarm.GetAlarm().String()+" alarm to be cleared")
		}
	}
	return waits
}

type findingsRequest struct {
	Hashes bool // makes every member read its whole database, so only set on the user's request
}

var errNoAdmin = &userError{
	status: http.StatusForbidden, Command: "kvctl user grant-role NAME root",
	Problem: "This requires the root role, which an administrator can grant.",
}

type findingResponse struct {
	doctor.Finding
	Steps [][]remedy.Span `json:"steps"` // of the remedy
}

// showFindings returns the findings of "kvctl doctor".
func (s *Server) showFindings(ctx context.Context, v api.UIUser, q findingsRequest) ([]findingResponse, error) {
	if q.Hashes {
		done, err := s.beginJob(v)
		if err != nil {
			return nil, err
		}
		defer done()
	}
	result, err := s.survey(ctx, v)
	if err != nil {
		return nil, err
	}
	client, done := s.doctorClient(ctx, v, result.token)
	defer done()
	shell := remedy.Shell{Supervisor: remedy.DetectSupervisor(os.Getenv)}
	var findings []findingResponse
	for _, f := range doctor.Examine(ctx, client, result.Cluster, doctor.Options{Hashes: q.Hashes}) {
		f.Found = browse.EscapeLines(f.Found)
		steps := f.Remedy.Spans(shell)
		for _, step := range steps {
			for i := range step {
				step[i].Text = browse.EscapeLines(step[i].Text)
			}
		}
		findings = append(findings, findingResponse{f, steps})
	}
	return findings, nil
}

// beginJob admits a job that reads a whole database. It requires an administrator, and fails if
// another such job is running.
func (s *Server) beginJob(v api.UIUser) (done func(), err error) {
	if !v.Admin() {
		return nil, errNoAdmin
	}
	select {
	case s.job <- struct{}{}:
		return s.job.release, nil
	default:
		return nil, &userError{
			status:  http.StatusTooManyRequests,
			Problem: "This member is running another preview, search of the backup or data comparison. Try again when it has finished.",
		}
	}
}

// showUsage returns this member's resource usage by caller.
func showUsage(ctx context.Context, v api.UIUser, _ struct{}) (usage.Report, error) {
	report, err := v.Usage(ctx)
	if err != nil && !v.Admin() {
		return report, errNoAdmin
	}
	for i, c := range report.Callers {
		report.Callers[i].User = browse.Escape(c.User)
	}
	return report, err
}
