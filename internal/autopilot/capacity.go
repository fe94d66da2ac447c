package autopilot

import (
	"context"
	"time"

	"kvd/internal/member"
)

// capacityTimeout limits how long a promotion waits for the learner's report.
const capacityTimeout = 2 * time.Second

// TooSmall reports whether this member is a learner whose quotas are too small for the data. As a
// voter, it would raise the NOSPACE alarm and stop the writes of the whole cluster. The result is
// false during an alarm, so that a full cluster can still replace a member.
func (p *Pilot) TooSmall() bool {
	v := p.Replica.View()
	self, _ := v.Members.Member(p.ID)
	return self.Learner && len(v.Alarms) == 0 && p.OverQuota()
}

// ReportsTooSmall asks another member whether it is TooSmall. The result is false if it does not
// respond, or runs etcd or an older kvd.
func (p *Pilot) ReportsTooSmall(ctx context.Context, id member.ID) bool {
	if role, known := p.roles.of(id); known && role == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, capacityTimeout)
	defer cancel()
	m, _ := p.Replica.View().Members.Member(id) // An unknown member has no URLs, so the request fails.
	s, err := p.Peers.RestartState(ctx, m)
	return err == nil && s.Role != nil && s.Role.TooSmall
}
