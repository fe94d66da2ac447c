package api

import (
	"context"
	"sync"

	"kvd/internal/auth"
	"kvd/internal/state"
)

// reviews are the functions that check open calls again when users and roles have changed. The zero
// value is ready.
type reviews struct {
	mu   sync.Mutex
	open map[*func()]struct{}
}

// add registers a function, which must not block.
func (r *reviews) add(review func()) (remove func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.open == nil {
		r.open = map[*func()]struct{}{}
	}
	r.open[&review] = struct{}{}
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.open, &review)
	}
}

func (r *reviews) run() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for review := range r.open {
		(*review)()
	}
}

// whilePermitted returns a context that is cancelled when a change of users and roles makes check fail
// for the caller. The caller was identified when its call began: that its token expires changes nothing.
func (c *core) whilePermitted(ctx context.Context, who caller, check func(*state.View, auth.Caller) error) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	who.hasRevision = false
	review := func() {
		if v := c.member.View(); v.Users.Enabled() {
			if err := check(v, who.asOf(v.Users)); err != nil {
				cancel(toStatus(err))
			}
		}
	}
	remove := c.reviews.add(review)
	review() // for a change just before
	return ctx, func() {
		remove()
		cancel(nil)
	}
}

// review checks the caller of an open stream again. Streams check permissions on keys by themselves.
func (r rule) review(v *state.View, who auth.Caller) error {
	if !v.Users.Exists(who.Name) || r.access == admin && v.Users.Admin(who) != nil {
		return auth.ErrDenied
	}
	return nil
}
