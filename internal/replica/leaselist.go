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
	type end struct {
		id lease.ID
		at time.Time
	}
	var all []end
	now := time.Now()
	for _, l := range r.view.Load().Leases.All() {
		all = append(all, end{l.ID, now.Add(seconds(l.Left()))})
	}
	leads := true
	for part := range slices.Chunk(all, deadlinesPerCall) {
		var err error
		leads, err = callLoop(ctx, r, func(l *loop, reply reply[bool]) {
			for i := range part {
				if at, ok := l.renewals.deadlines.Deadline(part[i].id); ok {
					part[i].at = at
				}
			}
			reply(l.core.Leading() && l.renewals.ready(), nil)
		})
		if err != nil {
			return nil, err
		}
		if !leads {
			break
		}
	}
	if leads {
		slices.SortFunc(all, func(a, b end) int { return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.id, b.id)) })
	}
	ids := make([]lease.ID, len(all))
	for i, l := range all {
		ids[i] = l.id
	}
	return ids, nil
}
