package doctor

import (
	"slices"

	"kvd/internal/doctor/notice"
)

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

func (e *examination) checkNotices(r *report) {
	for _, m := range e.Members {
		for _, n := range m.Notices() {
			found := m.Label() + ": " + n.String()
			switch n.State {
			case notice.Blocked:
				r.add(Problem, found, "follow the advice above; `journalctl -u kvd` on the member's host has details")
			case notice.Waiting:
				r.add(Warning, found, "the member continues automatically once the condition is met")
			case notice.Acted:
				r.add(OK, found, "")
			}
		}
	}
}
