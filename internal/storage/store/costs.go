package store

import (
	"sync/atomic"
	"time"
)

// appendFactor is the most that an appended row costs, as a multiple of its size. A commit also rewrites the
// last leaf, which bbolt does not split until it has five rows.
const appendFactor = 5

// commitCosts tells what commits cost. Only the committer changes it.
type commitCosts struct {
	rewritten atomic.Int64
	fastest   atomic.Int64 // a duration; 0 before the first commit
}

func (c *commitCosts) record(written int64, took time.Duration, batches []*Batch) {
	for _, batch := range batches {
		written -= appendFactor * int64(batch.Bytes())
	}
	c.rewritten.Add(max(written, 0))
	if fastest := c.fastest.Load(); fastest == 0 || int64(took) < fastest {
		c.fastest.Store(int64(took))
	}
}

// RewrittenBytes returns how much all commits since Open have written beyond the cost of appending their rows.
// A commit rewrites every page from which it removes a row.
func (f *File) RewrittenBytes() int64 { return f.costs.rewritten.Load() }

// FastestCommit returns the duration of the fastest commit since Open, which is about that of two syncs.
func (f *File) FastestCommit() time.Duration { return time.Duration(f.costs.fastest.Load()) }
