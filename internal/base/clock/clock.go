// Package clock provides sleeps and tickers that stop when a context is done.
package clock

import (
	"context"
	"iter"
	"time"
)

// Sleep waits for d. If ctx is done first, it returns ctx.Err().
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Every yields the current time at each interval until ctx is done. Like a time.Ticker, it drops
// ticks if the loop body is slow.
func Every(ctx context.Context, interval time.Duration) iter.Seq[time.Time] {
	return func(yield func(time.Time) bool) {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		for {
			select {
			case now := <-ticker.C:
				if !yield(now) {
					return
				}
			case <-ctx.Done():
				return
			}
		}
	}
}

// NowAndEvery is like Every, but also yields once immediately, even if ctx is already done.
func NowAndEvery(ctx context.Context, interval time.Duration) iter.Seq[time.Time] {
	return func(yield func(time.Time) bool) {
		if yield(time.Now()) {
			Every(ctx, interval)(yield)
		}
	}
}
