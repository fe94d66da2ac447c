package ui

import (
	"context"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"

	"kvd/internal/api"
)

const (
	chartInterval = 10 * time.Second
	chartPoints   = int(time.Hour / chartInterval)
)

// Sample is a snapshot of a member's cumulative counters and current state.
type Sample struct {
	Writes, Reads, LeaderChanges uint64
	InUse                        int64            // bytes
	Syncs, Puts                  []*dto.Histogram // in seconds; all histograms in a slice have the same buckets
	// State is compared with the previous sample's State to detect when the cluster's state last
	// changed.
	State any
}

// point holds the chart values for one interval.
type point struct {
	Time          int64   `json:"time"`   // Unix, in seconds
	Writes        float32 `json:"writes"` // per second
	Reads         float32 `json:"reads"`
	Sync          float32 `json:"sync,omitempty"` // 99th percentile in seconds; 0 without observations
	Put           float32 `json:"put,omitempty"`
	InUse         int64   `json:"inUse"`
	LeaderChanges uint32  `json:"leaderChanges"`
}

// charts holds the last hour of points in a ring buffer. The zero value is empty and ready to use.
// It is safe for concurrent use.
type charts struct {
	mu    sync.Mutex
	ring  [chartPoints]point
	added int // total number of points added
	last  Sample
	taken time.Time // time of last; zero before the first sample

	state any
	since time.Time
}

// add appends a point computed from the difference between s and the previous sample.
func (c *charts) add(now time.Time, s Sample) {
	c.stableSince(now, s.State)
	c.mu.Lock()
	defer c.mu.Unlock()
	if seconds := now.Sub(c.taken).Seconds(); !c.taken.IsZero() && seconds > 0 {
		c.ring[c.added%chartPoints] = point{
			Time:          now.Unix(),
			InUse:         s.InUse,
			LeaderChanges: uint32(increase(c.last.LeaderChanges, s.LeaderChanges)),
			Writes:        float32(increase(c.last.Writes, s.Writes) / seconds),
			Reads:         float32(increase(c.last.Reads, s.Reads) / seconds),
			Sync:          percentile99(c.last.Syncs, s.Syncs),
			Put:           percentile99(c.last.Puts, s.Puts),
		}
		c.added++
	}
	c.last = s
	c.taken = now
}

// stableSince records the current state and returns the time of its last change.
func (c *charts) stableSince(now time.Time, state any) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.since.IsZero() || state != c.state {
		c.state = state
		c.since = now
	}
	return c.since
}

// points returns a copy of the points, oldest first.
func (c *charts) points() []point {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := make([]point, 0, chartPoints)
	for i := max(c.added-chartPoints, 0); i < c.added; i++ {
		all = append(all, c.ring[i%chartPoints])
	}
	return all
}

// increase returns how much a counter has grown. A counter that decreased was reset, which happens
// to the keyspace counters when a snapshot is installed.
func increase(before, after uint64) float64 {
	if after < before {
		return float64(after)
	}
	return float64(after - before)
}

// percentile99 returns the 99th percentile of the observations made between two readings of the
// histograms, or 0 if there are none. It interpolates within a bucket, as Prometheus does.
func percentile99(before, after []*dto.Histogram) float32 {
	gained := func(count func(*dto.Histogram) uint64) (n float64) {
		for _, h := range after {
			n += float64(count(h))
		}
		for _, h := range before {
			n -= float64(count(h))
		}
		return n
	}
	rank := 0.99 * gained((*dto.Histogram).GetSampleCount)
	if rank <= 0 {
		return 0
	}
	var lower, under float64 // the previous bucket's upper bound and cumulative count
	for i, bucket := range after[0].GetBucket() {
		upper := bucket.GetUpperBound()
		upTo := gained(func(h *dto.Histogram) uint64 { return h.GetBucket()[i].GetCumulativeCount() })
		if upTo >= rank {
			return float32(lower + (upper-lower)*(rank-under)/(upTo-under))
		}
		lower, under = upper, upTo
	}
	return float32(lower)
}

type chartsResponse struct {
	Step   float64 `json:"step"` // seconds
	Points []point `json:"points"`
}

// showCharts returns the chart data. Every UI user may see it, because /metrics gives every client
// the same information.
func (s *Server) showCharts(context.Context, api.UIUser, struct{}) (chartsResponse, error) {
	return chartsResponse{chartInterval.Seconds(), s.charts.points()}, nil
}
