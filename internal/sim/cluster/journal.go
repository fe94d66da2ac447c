package cluster

import (
	"slices"
	"strings"
	"time"

	"kvd/internal/sim/plan"
)

// journal receives the log of a host's member.
type journal struct{ *host }

// A logEvent is an event that a member announces in its log.
type logEvent struct {
	text  string
	event plan.Event
}

func logEvents() []logEvent {
	return []logEvent{
		{"became candidate at term", plan.Campaigned},
		{"became leader at term", plan.Elected},
		{"because this member is degrading the cluster", plan.Resigned},
		{"committed entries cannot be applied until", plan.Stalled},
		{"receiving database snapshot", plan.Snapshotted},
		{"mechanism=auto-rejoin state=acted", plan.AutoRejoined},
		{"mechanism=autopilot state=acted", plan.AutopilotActed},
		{"mechanism=leader-priority state=acted", plan.PriorityApplied},
		{"mechanism=address-change state=acted", plan.AddressFollowed},
		{"using its current address instead", plan.AddressFollowed},
	}
}

// Write implements io.Writer.
func (j journal) Write(text []byte) (int, error) {
	for line := range strings.Lines(string(text)) {
		if len(line) > len(time.DateTime+".000 ") && line[4] == '-' {
			line = line[len(time.DateTime+".000 "):]
		}
		j.read(strings.TrimSpace(line))
	}
	return len(text), nil
}

func (j journal) read(line string) {
	w := j.world
	events := filter(logEvents(), func(e logEvent) bool { return strings.Contains(line, e.text) })
	isNotable := len(events) > 0 || strings.HasPrefix(line, "ERROR")
	w.log(j.host, isNotable, line)
	if slices.ContainsFunc(events, func(e logEvent) bool { return e.event == plan.Elected }) {
		j.wal.checkElection(line)
	}
	isBlocked := strings.Contains(line, "mechanism=address-change state=blocked")
	if j.role == clone && isBlocked && strings.Contains(line, "this host is a copy") {
		j.knownClone = true
	}
	for _, e := range events {
		w.emit(e.event, j.host)
	}
}
