package replica

import (
	"cmp"
	"slices"
	"sync"
	"time"
)

const (
	// slowWrite is the latency above which a disk counts as slow.
	slowWrite = 100 * time.Millisecond
	// recoveredWrite is the latency at which a slow disk has recovered. It is below slowWrite, so that
	// a disk near that threshold does not flood the log and reset the timers of alerts.
	recoveredWrite = 75 * time.Millisecond
	// latencyWindow is the window of DiskCondition.Latency. recentWindow is the window of a second
	// median, which reacts to changes sooner.
	latencyWindow = 10 * time.Second
	recentWindow  = 2 * time.Second
	// A disk is slow only after minSlowWrites slow samples that span minSlowSpan, so that
	// one burst on a quiet member does not count.
	minSlowWrites = 3
	minSlowSpan   = 4 * time.Second
)

// writeTimer times the writes of one goroutine, and the loop collects the results. Unlike a
// histogram, it also exposes a write that is still in progress.
type writeTimer struct {
	mu    sync.Mutex
	began time.Time // start of the write in progress; zero if there is none
	total time.Duration
	count int
}

func (t *writeTimer) begin() {
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.began = now
}

// end records the end of the write in progress. Only a write that synced counts as a latency
// sample.
func (t *writeTimer) end(synced bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if synced {
		t.total += time.Since(t.began)
		t.count++
	}
	t.began = time.Time{}
}

// collect returns the mean duration of the writes that have ended since the last call, and
// the start of the write in progress.
func (t *writeTimer) collect() (mean time.Duration, ended bool, began time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	ended = t.count > 0
	if ended {
		mean = t.total / time.Duration(t.count)
	}
	t.total = 0
	t.count = 0
	return mean, ended, t.began
}

// diskMonitor derives a DiskCondition from a writeTimer. The loop owns it.
//
// It takes at most one sample per tick, and weights each sample by the time that it covers. A
// median over individual writes would hide a slow disk until the window had passed, because the
// disk completed thousands of writes while it was fast and completes only a few now.
type diskMonitor struct {
	timer     writeTimer
	interval  time.Duration // between ticks
	hungAfter time.Duration

	samples []diskSample // samples within latencyWindow, oldest first
	sorted  []diskSample // reused

	updated   time.Time
	condition DiskCondition
	writing   time.Duration // how long the write in progress has taken
	// low and high are the lower and the higher of the two medians. A member compares its own low
	// with the other members' high, so that no member looks like an outlier when all disks slow
	// down at about the same time.
	low, high time.Duration
}

type diskSample struct {
	ended time.Time
	took  time.Duration
}

// update takes a sample and recomputes the condition. resumed is the end of the process's
// latest pause.
func (d *diskMonitor) update(now, resumed time.Time) {
	mean, ended, began := d.timer.collect()
	d.samples = slices.DeleteFunc(d.samples, func(s diskSample) bool { return now.Sub(s.ended) > latencyWindow })
	if ended {
		d.samples = append(d.samples, diskSample{now, mean})
	}
	switch {
	case began.IsZero():
		d.writing = 0
	case d.writing > 0 && began.Before(d.updated): // A pause counts as one tick, so that repeated pauses cannot hide a hang.
		d.writing += min(now.Sub(d.updated), max(now.Sub(resumed), d.interval))
	default:
		d.writing = max(0, min(now.Sub(began), max(now.Sub(resumed), d.interval)))
	}
	d.updated = now
	latency, _ := d.median(now.Add(-latencyWindow))
	recent, ok := d.median(now.Add(-recentWindow))
	if !ok {
		recent = latency
	}
	d.low = min(latency, recent)
	d.high = max(latency, recent)
	stillSlow := d.condition.Slow && d.low > recoveredWrite
	d.condition = DiskCondition{Latency: latency, Slow: stillSlow || d.low > slowWrite && d.slowForLong(now)}
	if d.writing >= d.hungLimit() {
		d.condition.Hung = d.writing
		d.low = max(d.low, d.writing)
		d.high = max(d.high, d.writing)
	}
}

// hungLimit returns how long a write may take before the disk counts as hung. The limit rises after
// a slow write. Otherwise a disk whose writes all take slightly longer than hungAfter would
// alternate between slow and hung.
func (d *diskMonitor) hungLimit() time.Duration {
	if len(d.samples) == 0 {
		return d.hungAfter
	}
	last := d.samples[len(d.samples)-1].took
	return min(max(d.hungAfter, last+last/4), 2*d.hungAfter)
}

// median returns the weighted median of the samples after since, including the write in progress if
// it is already slow. It returns false if there are no samples.
func (d *diskMonitor) median(since time.Time) (time.Duration, bool) {
	d.sorted = d.sorted[:0]
	for _, s := range d.samples {
		if s.ended.After(since) {
			d.sorted = append(d.sorted, s)
		}
	}
	if d.writing > slowWrite {
		d.sorted = append(d.sorted, diskSample{took: d.writing})
	}
	slices.SortFunc(d.sorted, func(a, b diskSample) int { return cmp.Compare(a.took, b.took) })
	var total, below time.Duration
	for _, s := range d.sorted {
		total += max(s.took, d.interval)
	}
	for _, s := range d.sorted {
		below += max(s.took, d.interval)
		if 2*below >= total {
			return s.took, true
		}
	}
	return 0, false
}

// slowForLong reports whether enough slow samples, including the write in progress, span enough time.
// Writes that take seconds yield few samples, so two samples suffice if their durations add up to
// minSlowSpan.
func (d *diskMonitor) slowForLong(now time.Time) bool {
	var first, last time.Time
	var total time.Duration
	count := 0
	for _, s := range d.samples {
		if s.took <= slowWrite {
			continue
		}
		if count == 0 {
			first = s.ended.Add(-s.took)
		}
		last = s.ended
		total += s.took
		count++
	}
	if count > 0 && d.writing > slowWrite {
		last = now
		total += d.writing
		count++
	}
	manySlowWrites := count >= minSlowWrites && last.Sub(first) >= minSlowSpan
	fewLongWrites := count > 1 && total >= minSlowSpan
	return manySlowWrites || fewLongWrites
}
