package admission

import (
	"sync/atomic"
	"time"
)

// sharedCounter divides a limited amount among callers. Without contention, one caller may take all
// of it. Contention begins when a caller is within its equal share, but the total has reached the
// limit. That caller may exceed the limit, up to a ceiling. For the next ContentionWindow, no
// caller may grow beyond its equal share.
//
// The zero value is ready to use. No method blocks or takes a lock.
type sharedCounter struct {
	used        atomic.Int64
	holders     atomic.Int64
	contendedAt atomic.Pointer[time.Time] // when a caller within its share last found the limit reached
}

// ContentionWindow is how long fair shares are enforced after contention has been observed.
const ContentionWindow = time.Second

// acquire adds n to the amount that a caller holds, and reports whether that is allowed. Callers
// within their share may exceed limit, up to ceiling.
func (s *sharedCounter) acquire(held *atomic.Int64, n, limit, ceiling int64) bool {
	total := s.used.Add(n)
	own := held.Add(n)
	if own == n {
		s.holders.Add(1)
	}
	if total <= limit/2 || s.allows(total, own, limit, ceiling) {
		return true
	}
	s.release(held, n)
	return false
}

func (s *sharedCounter) allows(total, own, limit, ceiling int64) bool {
	if own > limit/max(s.holders.Load(), 1) {
		at := s.contendedAt.Load()
		return total <= limit && (at == nil || time.Since(*at) >= ContentionWindow)
	}
	if total > limit {
		s.contendedAt.Store(new(time.Now()))
	}
	return total <= ceiling
}

func (s *sharedCounter) release(held *atomic.Int64, n int64) {
	s.used.Add(-n)
	if held.Add(-n) == 0 {
		s.holders.Add(-1)
	}
}

// WithinShare applies the fair-share rule for resources that are held indefinitely, such as
// watchers and leases. It reports whether a caller may take one more unit. The held argument counts
// the caller's units, and total counts the units of all callers. Both numbers include the new unit.
// A bound of 0 means unlimited.
//
// Up to the bound, every request is admitted, so a single caller can use all of it. Such resources
// cannot be reclaimed, so there is a reserve of one quarter beyond the bound. A caller may use the
// reserve only while it holds no more than what remains of the reserve.
func WithinShare(held, total, bound int64) bool {
	return bound == 0 || total <= bound || held <= bound+bound/4-total
}
