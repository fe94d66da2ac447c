package api

import (
	"context"
	"sync"

	"kvd/internal/auth"
	"kvd/internal/rpc"
	"kvd/internal/state"
)

// openCalls are the calls that the server may have to end before their clients do.
type openCalls struct {
	rpc.Streams
	view func() *state.View

	mu      sync.Mutex
	reviews map[*func()]struct{} // check the calls again when users and roles have changed
}

// addReview registers a function, which must not block.
func (o *openCalls) addReview(review func()) (remove func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.reviews == nil {
		o.reviews = map[*func()]struct{}{}
	}
	o.reviews[&review] = struct{}{}
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		delete(o.reviews, &review)
	}
}

func (o *openCalls) review() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for review := range o.reviews {
		(*review)()
	}
}

// whilePermitted returns a context that is cancelled when a change of users and roles makes check fail
// for the caller. The caller was identified when its call began: that its token expires changes nothing.
func (o *openCalls) whilePermitted(ctx context.Context, who caller, check func(*state.View, auth.Caller) error) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	who.hasRevision = false
	review := func() {
		if v := o.view(); v.Users.Enabled() {
			if err := check(v, who.asOf(v.Users)); err != nil {
				cancel(toStatus(err))
			}
		}
	}
	remove := o.addReview(review)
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
