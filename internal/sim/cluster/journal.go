package cluster

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/sim/plan"
)

// kvd and etcd both log these.
const (
	electedLine  = "became leader at term"
	snapshotLine = "receiving database snapshot"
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
		{electedLine, plan.Elected},
		{"because this member is degrading the cluster", plan.Resigned},
		{"the leader sends no heartbeats while", plan.Resigned},
		{"committed entries cannot be applied until", plan.Stalled},
		{snapshotLine, plan.Snapshotted},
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
	level, _, _ := strings.Cut(line, " ")
	isNotable := len(events) > 0 || slices.Contains([]string{"ERROR", "PANIC", "FATAL"}, level)
	w.log(j.host, isNotable, line)
	if strings.Contains(line, electedLine) {
		j.wal.checkElection(line)
	}
	if strings.Contains(line, "raised the revision") {
		h := j.history()
		h.raisedTo, _ = strconv.ParseInt(logField(line, "to"), 10, 64)
		h.log.maxCompaction = h.raisedTo
	}
	j.countSituations(line)
	isBlocked := strings.Contains(line, "mechanism=address-change state=blocked")
	if j.role == clone && isBlocked && strings.Contains(line, "this host is a copy") {
		j.knownClone = true
	}
	for _, e := range events {
		w.emit(e.event, j.host)
	}
}

// reconnectionTime is how long after one direction of a link the other may still be reconnecting.
const reconnectionTime = 2 * time.Second

// logField returns the value of an unquoted field in a log line.
func logField(line, name string) string {
	_, rest, _ := strings.Cut(line, " "+name+"=")
	value, _, _ := strings.Cut(rest, " ")
	return strings.TrimSpace(value)
}

// countSituations keeps track of what a search needs in order to recognize known faults.
func (j journal) countSituations(line string) {
	w := j.world
	switch {
	case strings.Contains(line, "may be its own; remove those"):
		w.count(plan.LearnersAreAmbiguous)
	case strings.Contains(line, "peer became inactive: no data within the read timeout"):
		if j.reconnectedAt == nil {
			j.reconnectedAt = map[string]time.Duration{}
		}
		j.reconnectedAt[logField(line, "remote-peer-id")] = 0
	case strings.Contains(line, "peer became active"):
		peer := logField(line, "remote-peer-id")
		if at, wasSilent := j.reconnectedAt[peer]; wasSilent && at == 0 {
			j.reconnectedAt[peer] = w.now()
		}
	case strings.Contains(line, "elected leader"):
		if at, wasSilent := j.reconnectedAt[logField(line, "leader")]; wasSilent && (at == 0 || w.now()-at < reconnectionTime) {
			j.followedEarlyAt = w.now()
		}
	case strings.Contains(line, snapshotLine):
		if j.snapshotReceiver == j.service.process {
			j.repeatedSnapshots++
		}
		j.snapshotReceiver = j.service.process
	}
}
