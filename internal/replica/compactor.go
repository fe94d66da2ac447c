package replica

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
)

// Retention configures auto-compaction. It is how much history the leader keeps, as a duration or
// as a number of revisions. If both are zero, only clients compact.
type Retention struct {
	Window    time.Duration
	Revisions int64
}

const (
	maxCompactionInterval = time.Hour       // upper limit of the time between compactions by Window
	samplesPerInterval    = 10              // revision samples per compaction interval
	revisionCheckInterval = 5 * time.Minute // time between compactions by Revisions
)

// compactor decides when the leader compacts, and to which revision. It has no clock: the loop
// calls due on every tick. Time is divided into slots of length step, and the compactor checks once
// per slot. It also samples the revision on followers, so that a newly elected leader already knows
// the revisions at earlier times.
type compactor struct {
	keep     Retention
	slot     time.Time // start of the next slot; slots do not drift with tick timing
	lastSlot time.Time // slot of the last successful compaction, or the first slot
	wait     time.Duration
	samples  []sample  // oldest first; only the first can be older than Window plus one step
	last     int64     // revision of the last successful compaction
	proposed int64     // revision of the compaction in flight; 0 if none
	at       time.Time // slot in which that compaction was proposed
}

// sample is the revision at a point in time.
type sample struct {
	at       time.Time
	revision int64
}

// newCompactor returns a compactor, or nil if auto-compaction is disabled.
func newCompactor(keep Retention, now time.Time) *compactor {
	c := &compactor{keep: keep, slot: now, lastSlot: now, wait: keep.Window}
	switch {
	case keep.Window > 0:
		return c
	case keep.Revisions > 0:
		c.slot = now.Add(revisionCheckInterval)
		return c
	}
	return nil
}

// interval returns the time between compactions by Window.
func (c *compactor) interval() time.Duration { return min(c.keep.Window, maxCompactionInterval) }

// step returns the length of a slot. A failed compaction is retried in the next slot.
func (c *compactor) step() time.Duration {
	if c.keep.Window > 0 {
		return c.interval() / samplesPerInterval
	}
	return revisionCheckInterval
}

// due reports whether a compaction is due, and to which revision. After it has returned true, it
// returns false until the caller reports the result with done.
func (c *compactor) due(now time.Time, revision int64, leading bool) (target int64, due bool) {
	if now.Before(c.slot) {
		return 0, false
	}
	slot := c.slot
	c.slot = slot.Add(c.step())
	if !now.Before(c.slot) {
		slot = now // a slot was missed; restart the schedule from now
		c.slot = now.Add(c.step())
	}
	if c.keep.Window > 0 {
		target, due = c.byTime(now, slot, revision)
	} else {
		target = revision - c.keep.Revisions
		due = target > 0
	}
	if !due || !leading || c.proposed != 0 || target == c.last {
		return 0, false
	}
	c.proposed = target
	c.at = slot
	return target, true
}

// byTime takes a sample and returns the revision of the newest sample that is old enough to compact
// to. That sample is one step older than the window. This matches etcd, where each slot starts with
// the previous slot's sample.
func (c *compactor) byTime(now, slot time.Time, revision int64) (target int64, due bool) {
	c.samples = append(c.samples, sample{now, revision})
	age := func(s sample) time.Duration { return now.Sub(s.at) }
	for len(c.samples) > 1 && age(c.samples[1]) >= c.keep.Window+c.step() {
		c.samples = c.samples[1:]
	}
	if age(c.samples[0]) < c.keep.Window || slot.Sub(c.lastSlot) < c.wait {
		return 0, false
	}
	c.wait = c.interval() // only the first compaction waits for a whole window
	return c.samples[0].revision, true
}

// done records the result of the compaction that due requested.
func (c *compactor) done(ok bool) {
	if ok {
		c.last = c.proposed
		c.lastSlot = c.at
	}
	c.proposed = 0
}

// compactKeys proposes a compaction if one is due. Its records are removed at the same pace as
// after a client's compaction.
func (l *loop) compactKeys() {
	if l.compactor == nil {
		return
	}
	keys := l.r.view.Load().Keys
	isNewSlot := !l.now.Before(l.compactor.slot)
	target, due := l.compactor.due(l.now, keys.Revision(), l.core.Leading())
	if isNewSlot && keys.Revision() > keys.Compacted() {
		l.r.samples.offer(l.compactor.samples)
	}
	if !due {
		return
	}
	mode := "periodic"
	if l.compactor.keep.Window == 0 {
		mode = "revision"
	}
	began := l.now
	log := l.r.logger.With("revision", target)
	log.Info("starting auto " + mode + " compaction")
	l.ownProposals.send(&state.Request{Compaction: &pb.CompactionRequest{Revision: target}}, func(err error) {
		ok := err == nil || errors.Is(err, mvcc.ErrCompacted) // a client has already compacted that far
		l.compactor.done(ok)
		if !ok {
			log.Warn("failed auto "+mode+" compaction", "retry-interval", l.compactor.step(), "error", err)
			return
		}
		log.Info("completed auto "+mode+" compaction", "took", l.now.Sub(began))
	})
}

// sampleFile is the stage that saves the compactor's samples, so that a member compacts even if it
// restarts more often than the retention window. It saves ages instead of times, because the clock
// may be set during a restart. Downtime therefore does not count, and an outdated or lost file only
// delays a compaction.
type sampleFile struct {
	*environment
	offered chan []sample // if it is full, the next slot offers the samples again
	done    chan struct{}
	once    sync.Once
}

type savedSamples struct {
	Member  uint64        `json:"member"`
	Samples []savedSample `json:"samples"`
}

type savedSample struct {
	Age      time.Duration `json:"age"`
	Revision int64         `json:"revision"`
}

// minSaveInterval limits the writes for a short retention window.
const minSaveInterval = time.Minute

// openSampleFile gives a new compactor, which may be nil, the saved samples up to the member's revision.
// It deletes all others, because they may describe replaced data whose revisions will be used again.
func openSampleFile(env *environment, c *compactor, revision int64) *sampleFile {
	f := &sampleFile{environment: env, offered: make(chan []sample, 1), done: make(chan struct{})}
	if c == nil || c.keep.Window == 0 {
		f.remove()
		return f
	}
	var saved savedSamples
	data, err := bounded.ReadFile(f.deps.SampleFile)
	if err == nil {
		err = json.Unmarshal(data, &saved)
	}
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			f.logger.Warn("failed to read the age of revisions; auto-compaction waits for a whole retention period", "error", err)
		}
		return f
	}
	for _, s := range saved.Samples {
		if saved.Member == f.deps.Member && s.Revision <= revision {
			c.samples = append(c.samples, sample{c.slot.Add(-s.Age), s.Revision})
		}
	}
	if len(c.samples) < len(saved.Samples) {
		f.remove()
		f.save(c.samples)
	}
	c.lastSlot = c.slot.Add(-c.keep.Window) // Only the samples' ages delay the first compaction.
	return f
}

// offer passes on samples, whose elements must not change afterward. It does not block.
func (f *sampleFile) offer(samples []sample) {
	select {
	case f.offered <- samples:
	default:
	}
}

func (f *sampleFile) run() error {
	var samples []sample
	savedAt := time.Now()
	for {
		select {
		case samples = <-f.offered:
			if time.Since(savedAt) >= minSaveInterval {
				f.save(samples)
				savedAt = time.Now()
			}
		case <-f.done:
			f.save(samples)
			return nil
		}
	}
}

func (f *sampleFile) stop()  { f.once.Do(func() { close(f.done) }) }
func (f *sampleFile) abort() { f.stop() }

func (f *sampleFile) remove() {
	if f.deps.SampleFile == "" {
		return
	}
	if err := os.Remove(f.deps.SampleFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.logger.Warn("failed to delete the outdated age of revisions", "error", err)
	}
}

func (f *sampleFile) save(samples []sample) {
	if len(samples) == 0 || f.deps.SampleFile == "" {
		return
	}
	var saved []savedSample
	for i, s := range samples {
		if i == 0 || s.revision != samples[i-1].revision {
			saved = append(saved, savedSample{time.Since(s.at), s.revision})
		}
	}
	data, err := json.Marshal(savedSamples{f.deps.Member, saved})
	if err == nil {
		err = atomicfile.Write(f.deps.SampleFile, data, atomicfile.Options{})
	}
	if err != nil {
		f.logger.Warn("failed to save the age of revisions; a restart will delay auto-compaction", "error", err)
	}
}
