package ui

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/doctor"
	"kvd/internal/doctor/notice"
	"kvd/internal/state/member"
)

// clusterResponse holds the information that "kvctl status" shows.
type clusterResponse struct {
	Health   string           `json:"health"`
	Healthy  bool             `json:"healthy"`
	Since    time.Time        `json:"since"` // when this member last saw the leader, members or alarms change
	ID       string           `json:"id"`
	Revision int64            `json:"revision"`
	Members  []memberResponse `json:"members"`
	Backups  []backupResponse `json:"backups"`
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
	Notices     []notice.Notice `json:"notices,omitempty"` // of the self-healing mechanisms
}

func (p *Server) showCluster(ctx context.Context, v api.UIUser, _ struct{}) (clusterResponse, error) {
	s, err := p.survey(ctx, v)
	if err != nil {
		return clusterResponse{}, err
	}
	a := clusterResponse{
		Health:   browse.EscapeLines(s.Health()),
		Healthy:  s.Healthy(),
		Since:    p.charts.stableSince(time.Now(), p.d.Sample().State),
		ID:       fmt.Sprintf("%x", s.ID),
		Revision: s.Revision(),
		Backups:  backupsOf(s.Cluster),
	}
	for _, m := range s.Members {
		a.Members = append(a.Members, p.describe(s.Cluster, m))
	}
	return a, nil
}

func (p *Server) describe(c *doctor.Cluster, m *doctor.Member) memberResponse {
	id := member.ID(m.GetID())
	a := memberResponse{
		Name:        browse.Escape(m.Label()),
		Self:        id == p.d.ID,
		Role:        m.Role(),
		Up:          m.Up(),
		Endpoint:    browse.Escape(m.Endpoint),
		Certificate: m.CertificateEnd(),
		Waits:       waitsOf(c, m),
	}
	if !m.Up() {
		a.Fault = browse.EscapeLines(doctor.Reason(m.Err))
		if p.d.Connected(id) {
			a.Fault += "; the member is running, because its peer port is connected to this member"
		}
		return a
	}
	for _, n := range m.Notices() {
		n.Text = browse.EscapeLines(n.Text)
		a.Notices = append(a.Notices, n)
	}
	var symptoms []string
	for _, s := range m.Symptoms() {
		symptoms = append(symptoms, s.Text)
	}
	a.Fault = browse.EscapeLines(strings.Join(symptoms, "; "))
	a.CanWrite = m.CanWrite()
	a.Program = browse.Escape(m.Program())
	a.Used = m.Used()
	a.Quota = m.Status.GetDbSizeQuota()
	if lag, known := c.Lag(m); known {
		a.Lag = &lag
	}
	return a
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

// showFindings returns the findings of "kvctl doctor".
func (p *Server) showFindings(ctx context.Context, v api.UIUser, q findingsRequest) ([]doctor.Finding, error) {
	if q.Hashes {
		done, err := p.beginJob(v)
		if err != nil {
			return nil, err
		}
		defer done()
	}
	s, err := p.survey(ctx, v)
	if err != nil {
		return nil, err
	}
	client, done := p.doctorClient(ctx, v, s.token)
	defer done()
	findings := doctor.Examine(ctx, client, s.Cluster, doctor.Options{Hashes: q.Hashes})
	for i, f := range findings {
		findings[i].Found = browse.EscapeLines(f.Found)
		findings[i].Remedy = browse.EscapeLines(f.Remedy)
	}
	return findings, nil
}

// beginJob admits a job that reads a whole database. It requires an administrator, and fails if
// another such job is running.
func (p *Server) beginJob(v api.UIUser) (done func(), err error) {
	if !v.Admin() {
		return nil, errNoAdmin
	}
	select {
	case p.job <- struct{}{}:
		return p.job.release, nil
	default:
		return nil, &userError{
			status:  http.StatusTooManyRequests,
			Problem: "This member is running another preview or data comparison. Try again when it has finished.",
		}
	}
}
