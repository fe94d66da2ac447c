package logging

import (
	"maps"
	"sync"
	"time"
)

// A Limiter decides which of the records that repeat are logged. It is a token bucket for each key.
// Its fields must not change once it is in use.
type Limiter struct {
	Burst      int           // records of a key that pass at once
	Interval   time.Duration // between the records that follow
	Keys       int           // that are counted at a time
	PassOthers bool          // records of further keys all pass; else none does

	mu      sync.Mutex
	buckets map[string]bucket
}

type bucket struct {
	full    time.Time // when it is full again
	skipped int       // since the last record that passed
}

// Admit reports whether a record is logged, and how many of its key were left out before it.
func (l *Limiter) Admit(key string) (skipped int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	b, known := l.buckets[key]
	if !known && !l.makeRoomLocked(now) {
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

func (l *Limiter) makeRoomLocked(now time.Time) bool {
	if l.buckets == nil {
		l.buckets = map[string]bucket{}
	}
	if len(l.buckets) >= l.Keys {
		maps.DeleteFunc(l.buckets, func(_ string, b bucket) bool { return !b.full.After(now) })
	}
	return len(l.buckets) < l.Keys
}
