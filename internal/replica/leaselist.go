package replica

import (
	"cmp"
	"context"
	"slices"
	"time"

	"kvd/internal/state/lease"
)

// deadlinesPerCall is how many deadlines one call looks up. The loop does nothing else during a
// call.
const deadlinesPerCall = 4096

// Leases returns the IDs of all leases. The leader sorts them by expiry time. Other members do not
// know the deadlines, and sort them by ID.
func (r *Replica) Leases(ctx context.Context) ([]lease.ID, error) {
	type expiry struct {
		id lease.ID
		at time.Time
	}
	var all []expiry
	now := time.Now()
	for _, l := range r.view.Load().Leases.All() {
		all = append(all, expiry{l.ID, now.Add(seconds(l.Left()))})
	}
	leads := true
	for chunk := range slices.Chunk(all, deadlinesPerCall) {
		var err error
		leads, err = callLoop(ctx, r, func(l *loop, reply reply[bool]) {
			for i := range chunk {
				if at, ok := l.leases.deadlines.Deadline(chunk[i].id); ok {
					chunk[i].at = at
				}
			}
			reply(l.core.Leading() && l.leases.ready(), nil)
		})
		if err != nil {
			return nil, err
		}
		if !leads {
			break
		}
	}
	if leads {
		slices.SortFunc(all, func(a, b expiry) int { return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.id, b.id)) })
	}
	ids := make([]lease.ID, len(all))
	for i, l := range all {
		ids[i] = l.id
	}
	return ids, nil
}
