package daemon

import (
	"context"
	"fmt"
	"strings"

	"kvd/internal/doctor/symptom"
	"kvd/internal/replica"
)

// Pulse implements liveness.
func (m *memberRole) Pulse(ctx context.Context) error { return m.replica.Pulse(ctx) }

// poll implements role. It tracks the size of the index and the amount of CPU-intensive work, and
// detects when authentication was enabled through another member.
func (m *memberRole) poll(ctx context.Context) {
	m.settings.indexBytes.Store(m.replica.View().Keys.IndexBytes())
	m.threads.Adapt(m.processors.Busy())
	m.plaintext.observeAuth(ctx, m.logger, m.info.authEnabled())
}

// memberKey holds the values whose change updates a member's status line immediately.
type memberKey struct {
	leader, term uint64
	leading      bool
	up, members  int
	alarms       int
	restart      string
}

// statusKey implements reporter.
func (m *memberRole) statusKey() any {
	s := m.replica.Status()
	view := m.replica.View()
	up, members := m.cluster.countUp()
	return memberKey{
		leader:  s.Leader,
		term:    s.Term,
		leading: s.Leading(),
		up:      up,
		members: members,
		alarms:  len(view.Alarms),
		restart: m.restarts.StatusLine(),
	}
}

// statusLine implements reporter.
func (m *memberRole) statusLine(ready bool) string {
	text := m.condition(ready)
	if restart := m.restarts.StatusLine(); restart != "" {
		text = restart + "; " + text
	}
	return withSymptom(withNotice(text, m.info.notices.Current()), m.info.symptoms())
}

// withSymptom adds the most severe symptom to a status line. The symptom goes at the front if it
// fails the readiness check, and at the end otherwise.
func withSymptom(line string, symptoms symptom.List) string {
	switch {
	case len(symptoms) == 0:
		return line
	case symptoms[0].Kind.BlocksWrites():
		return "CANNOT WRITE: " + symptoms[0].Text + "; " + line
	case symptoms[0].Kind.FailsReadiness():
		return "DEGRADED: " + symptoms[0].Text + "; " + line
	}
	return line + "; " + symptoms[0].Text
}

// condition describes the state of the member and its cluster, or what startup is waiting for.
func (m *memberRole) condition(ready bool) string {
	s := m.replica.Status()
	view := m.replica.View()
	if !ready {
		return waitingFor(s, m.firstApplied)
	}
	if m.corrupt.Load() {
		return "CORRUPT: this member's data differs from the other members'; replace the member with 'kvd member rejoin'"
	}
	up, members := m.cluster.countUp()
	text := fmt.Sprintf("%s, term %d, %d of %d members up, %s, revision %d",
		m.cluster.role(s), s.Term, up, members, m.space.statusNote(), view.Keys.Revision())
	text += m.tls.statusNote() + m.plaintext.statusNote()
	var alarms []string
	for _, a := range view.Alarms {
		alarms = append(alarms, a.Type.String()+" of "+m.cluster.nameOf(a.Member))
	}
	if len(alarms) > 0 {
		text = "ALARM " + strings.Join(alarms, ", ") + "; " + text
	}
	return text
}

// waitingFor describes what a member that has not joined yet is waiting for. The argument first is
// the member's applied index at startup.
func waitingFor(s replica.Status, first uint64) string {
	switch {
	case s.Commit > s.Applied:
		return fmt.Sprintf("replaying the log, %d %%", 100*(s.Applied-first)/(s.Commit-first))
	case s.Leader == 0:
		return "waiting for a leader"
	}
	return "publishing this member to the cluster"
}
