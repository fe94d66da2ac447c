package autopilot

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"kvd/internal/member"
	"kvd/internal/rolling"
	"kvd/internal/state"
)

// observe returns the state of the cluster. It queries the members only if a decision may depend on
// their responses, so a healthy cluster causes no requests. Without a query, no member is Ready, so
// nothing can be removed, promoted or transferred.
func (p *Pilot) observe(ctx context.Context) (observation, error) {
	status, v := p.Replica.Status(), p.Replica.View()
	o := observation{Self: p.ID, Leader: member.ID(status.Leader), Term: status.Term}
	states := map[member.ID]rolling.Member{}
	if p.needsQuery(v, o.Leader) {
		if status.Leading() { // A new leader may not have applied its predecessor's entries yet.
			limited, cancel := context.WithTimeout(ctx, requestTimeout)
			defer cancel()
			if err := p.Replica.Barrier(limited); err != nil {
				return o, err
			}
			v = p.Replica.View()
		}
		states = p.roles.query(ctx, p.connected(v))
		states[p.ID] = p.State(ctx)
	} else {
		for _, m := range p.connected(v) {
			states[m.ID] = rolling.Member{Unavailable: "was not queried"}
		}
		states[p.ID] = rolling.Member{Unavailable: "was not queried"}
	}
	for _, m := range v.Members.Members() {
		s, responded := states[m.ID]
		o.Members = append(o.Members, p.describe(m, s, responded))
	}
	o.Intent, o.Now = intentOf(v), time.Now()
	v = p.Replica.View() // The query may have taken a while.
	_, o.RestartLock = v.Leases.Lease(p.RestartLock)
	o.Alarm = len(v.Alarms) > 0
	p.mu.Lock()
	defer p.mu.Unlock()
	if o.Now.Before(p.pinnedUntil) {
		o.Pinned = p.pinned
	}
	return o, nil
}

// needsQuery reports whether the roles or the states of the other members could lead to a decision.
func (p *Pilot) needsQuery(v *state.View, leader member.ID) bool {
	leading, preferred := leader == p.ID, p.options.Priority > defaultPriority
	if leader == 0 || !leading && !preferred && !p.options.Autopilot {
		return false
	}
	if role, known := p.roles.of(leader); preferred && known && role == nil || p.options.Autopilot && intentOf(v) != 0 {
		return true
	}
	return slices.ContainsFunc(v.Members.Members(), func(m member.Member) bool {
		switch {
		case m.ID == p.ID:
			return false
		case p.roles.stale(m.ID):
			return true
		}
		return !m.Learner && (leading && p.Priority(m.ID) > p.options.Priority || p.options.Autopilot && p.Peers.ActiveSince(m.ID).IsZero())
	})
}

// describe combines a member's record, its last known role, and its current state.
func (p *Pilot) describe(m member.Member, s rolling.Member, responded bool) observedMember {
	role, known := p.roles.of(m.ID)
	if m.ID == p.ID {
		role, known = p.Role(), true
	}
	d := observedMember{
		ID: m.ID, Name: cmp.Or(m.Name, m.ID.String()), Learner: m.Learner, Legacy: known && role == nil, Priority: defaultPriority,
		Responded: responded, Ready: responded && s.Unavailable == "",
	}
	d.NoConnections = d.Ready && s.Process == ""
	if role != nil {
		d.Autopilot, d.Spare, d.Priority, d.Impaired = role.Autopilot, role.Spare, role.Priority, role.Impaired
		d.Undersized = role.Undersized
	}
	for _, id := range s.Connected {
		d.Connected = append(d.Connected, member.ID(id))
	}
	return d
}

// connected returns the other members to which this member is connected.
func (p *Pilot) connected(v *state.View) []member.Member {
	return slices.DeleteFunc(slices.Clone(v.Members.Members()), func(m member.Member) bool {
		return m.ID == p.ID || p.Peers.ActiveSince(m.ID).IsZero()
	})
}

// roles remembers the role that each member last reported. A member's options change only when it
// restarts, so they need to be queried again only after it has reconnected. roles is safe for
// concurrent use.
type roles struct {
	peers Peers

	mu    sync.Mutex
	known map[member.ID]knownRole
}

type knownRole struct {
	role       *rolling.Role // nil if the member runs etcd or kvd 1.9 or earlier
	connection time.Time     // the member's ActiveSince before it was queried
}

// of returns the role of a member, and whether the member has ever responded.
func (r *roles) of(id member.ID) (*rolling.Role, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	k, known := r.known[id]
	return k.role, known
}

// stale reports whether a member is connected and has not responded since it connected.
func (r *roles) stale(id member.ID) bool {
	since := r.peers.ActiveSince(id)
	r.mu.Lock()
	defer r.mu.Unlock()
	return !since.IsZero() && !since.Equal(r.known[id].connection)
}

// query requests the states of the members concurrently, and returns those that arrive in time.
func (r *roles) query(ctx context.Context, members []member.Member) map[member.ID]rolling.Member {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	states := map[member.ID]rolling.Member{}
	var requests sync.WaitGroup
	for _, m := range members {
		requests.Go(func() {
			connection := r.peers.ActiveSince(m.ID)
			s, err := r.peers.RestartState(ctx, m)
			if err != nil || s.Process != "" && s.ID != uint64(m.ID) {
				return
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			states[m.ID], r.known[m.ID] = s, knownRole{s.Role, connection}
		})
	}
	requests.Wait()
	return states
}
