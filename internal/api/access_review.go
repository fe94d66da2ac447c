package api

import (
	"context"
	"sync"

	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/rpc"
)

// openCalls tracks the long-running requests that the server may have to cancel.
type openCalls struct {
	rpc.Streams
	view func() *state.View

	mu      sync.Mutex
	reviews map[*func()]struct{} // called when users or roles change
}

// addReview registers a function to be called when users or roles change. The function must not
// block.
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

// whilePermitted returns a context that is canceled when a change to users or roles makes check
// fail for the caller. The caller was identified when its request began, so the expiry of its token
// has no effect.
func (o *openCalls) whilePermitted(
	ctx context.Context, who caller, check func(*state.View, auth.Caller) error,
) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	who = who.established()
	review := func() {
		if v := o.view(); v.Users.Enabled() {
			if err := check(v, who.asOf(v.Users)); err != nil {
				cancel(toStatus(err))
			}
		}
	}
	remove := o.addReview(review)
	review() // Users or roles may have changed before the registration.
	return ctx, func() {
		remove()
		cancel(nil)
	}
}

// review authorizes the caller of an open stream again. Each stream checks key permissions
// separately.
func (r rule) review(v *state.View, who auth.Caller) error {
	if !v.Users.Exists(who.Name) || r.access == admin && v.Users.Admin(who) != nil {
		return auth.ErrDenied
	}
	return nil
}
