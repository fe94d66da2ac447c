package admission

import (
	"sync"
	"time"
)

// RateLimiter is a token bucket whose capacity is one second's worth of writes. The zero value is a
// full bucket. It is safe for concurrent use.
type RateLimiter struct {
	mu       sync.Mutex
	full     time.Time     // when the bucket will be full again
	interval time.Duration // the token interval that was last used to compute full

	// These fields serve usage reports. The field "second" is a Unix time. The other two count the
	// writes at that time and one second earlier.
	second, current, previous int64
}

// Reserve takes n tokens and returns how long the caller must wait for the first of them. The
// bucket gains one token per interval. If the wait would exceed maxWait, Reserve takes nothing and
// returns false.
//
// Because the caller waits only for the first token, a transaction can run even if it needs more
// tokens than fit in the bucket. Later writes wait correspondingly longer.
func (r *RateLimiter) Reserve(n int64, interval, maxWait time.Duration, now time.Time) (wait time.Duration, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.full.Before(now) {
		r.full = now
	}
	if interval < r.interval { // The limit was raised, so the missing tokens arrive sooner.
		r.full = now.Add(time.Duration(float64(r.full.Sub(now)) / float64(r.interval) * float64(interval)))
	}
	r.interval = interval
	wait = r.full.Sub(now) + interval - time.Second
	if wait > max(maxWait, 0) {
		return wait, false
	}
	r.full = r.full.Add(time.Duration(n) * interval)
	return max(wait, 0), true
}

// Refund returns the tokens of writes that were canceled while they waited.
func (r *RateLimiter) Refund(n int64, interval time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.full = r.full.Add(-time.Duration(n) * interval)
}

// Count records n writes and returns the number of writes in the last complete second.
func (r *RateLimiter) Count(n int64, now time.Time) (perSecond int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch now.Unix() - r.second {
	case 0:
	case 1:
		r.previous = r.current
		r.current = 0
	default:
		r.previous = 0
		r.current = 0
	}
	r.second = now.Unix()
	r.current += n
	return r.previous
}
