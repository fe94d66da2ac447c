package replica

import (
	"slices"
	"time"
)

const (
	// A member is starved of CPU once it has been paused for half of pauseWindow, and until that
	// share falls to a quarter. It takes minPauses pauses, so that a single one, such as the
	// migration of a virtual machine, does not count.
	pauseWindow = 10 * time.Second
	minPauses   = 5
)

// pauseMonitor detects a process that is repeatedly paused, for example by a CPU quota. The loop
// owns it.
type pauseMonitor struct {
	pauses  []pause // those that ended within pauseWindow, oldest first
	starved bool
}

type pause struct {
	ended time.Time
	took  time.Duration
}

func (p *pauseMonitor) record(ended time.Time, took time.Duration) {
	p.pauses = append(p.pauses, pause{ended, took})
}

// update reports whether the member is starved of CPU.
func (p *pauseMonitor) update(now time.Time) bool {
	p.pauses = slices.DeleteFunc(p.pauses, func(old pause) bool { return now.Sub(old.ended) > pauseWindow })
	var total time.Duration
	for _, recent := range p.pauses {
		total += recent.took
	}
	becomesStarved := len(p.pauses) >= minPauses && total >= pauseWindow/2
	staysStarved := p.starved && total > pauseWindow/4
	p.starved = becomesStarved || staysStarved
	return p.starved
}
