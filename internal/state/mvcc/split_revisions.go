package mvcc

import (
	"math"
	"slices"
	"sort"

	"kvd/internal/storage/store"
)

// revisionRange is the range of main revisions [from, to), with its estimated number of rows.
type revisionRange struct {
	from, to int64
	rows     float64
}

// SplitRevisions divides the revisions in r into n intervals with about the same number of rows.
// Interval i is [bounds[i], bounds[i+1]).
func SplitRevisions(r store.Reader, n int) ([]int64, error) {
	const maxRanges = 64 // the number of rows in each is estimated from a sample
	last := LastRevision(r)
	all := append(make([]revisionRange, 0, maxRanges), revisionRange{from: 0, to: last + 1})
	for len(all) < maxRanges {
		at, maxRows := 0, -1.0 // split the range with the most rows: after a restore, most revisions have none
		for i, s := range all {
			if s.rows > maxRows && s.to-s.from > 1 {
				at, maxRows = i, s.rows
			}
		}
		if maxRows < 0 {
			break
		}
		whole := all[at]
		middle := whole.from + (whole.to-whole.from)/2
		first, err := estimateRows(r, whole.from, middle-whole.from)
		if err != nil {
			return nil, err
		}
		second, err := estimateRows(r, middle, whole.to-middle)
		if err != nil {
			return nil, err
		}
		all[at] = revisionRange{whole.from, middle, first}
		all = slices.Insert(all, at+1, revisionRange{middle, whole.to, second})
	}
	total := 0.0
	for _, s := range all {
		total += s.rows
	}
	bounds := make([]int64, 1, n+1)
	sum := 0.0
	for _, s := range all {
		sum += s.rows
		if sum*float64(n) >= total*float64(len(bounds)) && len(bounds) < n {
			bounds = append(bounds, s.to)
		}
	}
	for len(bounds) < n {
		bounds = append(bounds, last+1)
	}
	return append(bounds, last+1), nil
}

// estimateRows estimates the number of rows in the main revisions [from, from+width) by
// extrapolating from the first rows.
func estimateRows(r store.Reader, from, width int64) (rows float64, err error) {
	const sample = 256
	seen := 0
	oldest := from
	newest := from
	r.Scan(store.Key, Revision{Main: from}.AppendRowKey(nil), Revision{Main: from + width}.AppendRowKey(nil), func(k, _ []byte) bool {
		var rev Revision
		if rev, _, err = ParseRowKey(k); err != nil {
			return false
		}
		newest = rev.Main
		if seen == 0 {
			oldest = rev.Main
		}
		seen++
		return seen < sample
	})
	if seen < sample {
		return float64(seen), err
	}
	return float64(seen) * float64(from+width-oldest) / float64(newest-oldest+1), err
}

// LastRevision returns the main revision of the newest row. It uses binary search, because a Reader
// can only scan forward.
func LastRevision(r store.Reader) int64 {
	return int64(sort.Search(math.MaxInt64-1, func(rev int) (none bool) {
		none = true
		r.Scan(store.Key, Revision{Main: int64(rev) + 1}.AppendRowKey(nil), nil, func(_, _ []byte) bool {
			none = false
			return false
		})
		return none
	}))
}
