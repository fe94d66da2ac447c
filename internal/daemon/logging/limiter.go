package logging

import (
	"maps"
	"sync"
	"time"
)

// A Limiter rate-limits repeated log records with one token bucket per key. Its exported fields
// must not change after first use.
type Limiter struct {
	Burst      int           // bucket size
	Interval   time.Duration // time to refill one token
	Keys       int           // maximum number of keys tracked
	PassOthers bool          // whether records with untracked keys are admitted

	mu      sync.Mutex
	buckets map[string]bucket
}

type bucket struct {
	full    time.Time // when the bucket will be full again
	skipped int       // records dropped since the last admitted one
}

// Admit reports whether a record should be logged and, if so, how many records with the same key
// were dropped before it.
func (l *Limiter) Admit(key string) (skipped int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	b, known := l.buckets[key]
	if !known && !l.makeSpaceLocked(now) {
		return 0, l.PassOthers
	}
	debt := max(b.full.Sub(now), 0) + l.Interval
	if debt > time.Duration(l.Burst)*l.Interval {
		l.buckets[key] = bucket{b.full, b.skipped + 1}
		return 0, false
	}
	l.buckets[key] = bucket{full: now.Add(debt)}
	return b.skipped, true
}

func (l *Limiter) makeSpaceLocked(now time.Time) bool {
	if l.buckets == nil {
		l.buckets = map[string]bucket{}
	}
	if len(l.buckets) >= l.Keys {
		maps.DeleteFunc(l.buckets, func(_ string, b bucket) bool { return !b.full.After(now) })
	}
	return len(l.buckets) < l.Keys
}
