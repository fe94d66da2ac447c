package api

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"kvd/internal/base/clock"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/rpc"
)

// Metadata that identifies the caller.
const (
	tokenKey         = "token"         // sent by etcd's clients
	authorizationKey = "authorization" // the standard HTTP header
	bearer           = "Bearer "
	// gatewayKey marks requests from the JSON gateway. The certificate of such a connection may
	// belong to the gateway, so it does not identify the caller.
	gatewayKey = "grpcgateway-accept"
)

// caller is the user on whose behalf a request runs. The zero value is an anonymous caller.
type caller struct {
	name  string
	known bool
	// hasRevision means that the identity is valid only at one auth revision. Such an identity
	// comes from a JWT, and the user's password may have changed since the token was issued. Other
	// identities are valid as long as the user exists.
	hasRevision bool
	revision    uint64
	// verifiedBy holds the users against which the caller's token was verified. It is nil if the caller
	// sent no token, or if a revocation of the token no longer affects the request.
	verifiedBy *auth.View
}

// revokedIn reports whether the caller's token was revoked between its verification and the given
// view.
func (c caller) revokedIn(users *auth.View) bool {
	changed := c.verifiedBy != nil && c.verifiedBy.Revision() < users.Revision()
	return changed && users.Enabled() && !users.SameAs(c.verifiedBy, c.name)
}

// verifiedIn is like asOf, but fails if the caller's token is revoked in the given view. A request
// may read a later view than the one that identified its caller, for example after a read barrier.
func (c caller) verifiedIn(users *auth.View) (auth.Caller, error) {
	if c.revokedIn(users) {
		return auth.Caller{}, errInvalidToken
	}
	return c.asOf(users), nil
}

// established returns the identity for the rest of a long-running request. It depends only on the
// user's permissions, and no longer on the token.
func (c caller) established() caller { return caller{name: c.name, known: c.known} }

// asOf converts the caller to an auth.Caller. If the identity is not tied to an auth revision, the
// result has the revision of the given view, unless the token is revoked in that view.
func (c caller) asOf(users *auth.View) auth.Caller {
	switch {
	case !c.known:
		return auth.Caller{}
	case c.hasRevision:
		return auth.Caller{Name: c.name, Revision: c.revision}
	case c.revokedIn(users):
		return auth.Caller{Name: c.name, Revision: c.verifiedBy.Revision()}
	default:
		return auth.Caller{Name: c.name, Revision: users.Revision()}
	}
}

// callerKey is the context key of the caller. There is no caller while authentication is disabled.
type callerKey struct{}

func callerOf(ctx context.Context) caller {
	switch c := ctx.Value(callerKey{}).(type) {
	case caller:
		return c
	case *caller:
		return *c
	}
	return caller{}
}

// withCaller returns a context that carries the caller. If ctx is a unaryCall, it stores the caller
// there to avoid an allocation.
func withCaller(ctx context.Context, c caller) context.Context {
	if call, ok := ctx.(*unaryCall); ok {
		call.caller = c
		return call
	}
	return context.WithValue(ctx, callerKey{}, c)
}

// authenticator identifies callers and issues tokens.
type authenticator struct {
	core
	tokens Tokens
}

// identify determines the caller from the token, or, if there is no token, from the Unix socket's
// peer credentials or the client certificate. An invalid token is an error even if the other
// methods would succeed. While authentication is disabled, identify returns the anonymous caller.
func (a *authenticator) identify(ctx context.Context) (caller, error) {
	if !a.member.View().Users.Enabled() {
		return caller{}, nil
	}
	if token, given := tokenOf(ctx); given {
		return a.verify(ctx, token)
	}
	return a.connectionUser(ctx), nil
}

// connectionUser returns the caller that the Unix socket's peer credentials or the client
// certificate identify.
func (a *authenticator) connectionUser(ctx context.Context) caller {
	name := rpc.PeerOf(ctx).User()
	if name == "" && a.o.ClientCertAuth {
		name = commonName(ctx)
	}
	if name != "" && len(rpc.Metadata(ctx, gatewayKey)) == 0 {
		return caller{name: name, known: true}
	}
	return caller{}
}

// tokenOf returns the token in the request's metadata.
func tokenOf(ctx context.Context) (token string, given bool) {
	for _, key := range [...]string{tokenKey, authorizationKey} {
		if v := rpc.Metadata(ctx, key); len(v) > 0 {
			return strings.TrimPrefix(v[0], bearer), true
		}
	}
	return "", false
}

// commonName returns the common name of the client's verified certificate, or "" if there is none.
func commonName(ctx context.Context) string {
	state := rpc.PeerOf(ctx).TLS()
	if state == nil {
		return ""
	}
	for _, chain := range state.VerifiedChains {
		if len(chain) > 0 {
			if name := chain[0].Subject.CommonName; utf8.ValidString(name) { // The name is stored in Raft log entries.
				return name
			}
			return ""
		}
	}
	return ""
}

// verify returns the user to whom a token was issued.
func (a *authenticator) verify(ctx context.Context, token string) (caller, error) {
	switch {
	case a.tokens.JWT != nil:
		if name, revision, err := a.tokens.JWT.Verify(token); err == nil {
			if err := a.waitForRevision(ctx, revision); err != nil {
				return caller{}, toStatus(err)
			}
			users := a.member.View().Users
			same := users.SameSince(revision, name)
			return caller{name: name, known: true, hasRevision: !same, revision: revision, verifiedBy: users}, nil
		}
	case a.tokens.Simple != nil:
		users := a.member.View().Users // Read it first, so that the token table is no older.
		if name, ok := a.userOfSimple(users, token); ok {
			return caller{name: name, known: true, verifiedBy: users}, nil
		}
		return a.retryToken(ctx, token)
	}
	return caller{}, errInvalidToken
}

// waitForRevision waits until this member has applied the given auth revision, because the member
// that issued the token may be ahead. It rejects a revision that does not exist yet. Such a token,
// for example one issued before a backup was restored, would otherwise become valid later and
// survive all auth changes until then.
func (a *authenticator) waitForRevision(ctx context.Context, revision uint64) error {
	known := func(v *state.View) bool { return revision <= v.Users.Revision() }
	if err := a.catchUp(ctx, known); err != nil {
		return err
	}
	if !known(a.member.View()) {
		return auth.ErrOldRevision
	}
	return nil
}

// retryToken looks up a token that this member does not know. If another member may have just
// issued it, retryToken first waits for this member to catch up. If that wait fails, it returns the
// cause rather than errInvalidToken, which would make the client discard the token and log in
// again.
func (a *authenticator) retryToken(ctx context.Context, token string) (caller, error) {
	// A token ends in a Raft log index. The entry after that index created the token.
	_, number, _ := strings.Cut(token, ".")
	before, err := strconv.ParseUint(number, 10, 64)
	if err != nil {
		return caller{}, errInvalidToken
	}
	applied := func(v *state.View) bool { return v.Applied > before }
	if err := a.catchUp(ctx, applied); err != nil {
		return caller{}, toStatus(err)
	}
	v := a.member.View()
	if !applied(v) {
		return caller{}, errInvalidToken
	}
	name, ok := a.userOfSimple(v.Users, token)
	if !ok {
		name, ok = a.userOfSigned(v.Users, token)
	}
	if !ok {
		return caller{}, errInvalidToken
	}
	return caller{name: name, known: true, verifiedBy: v.Users}, nil
}

// catchUpPoll is how often catchUp checks the view while the member lags in applying entries.
const catchUpPoll = 10 * time.Millisecond

// catchUp waits until enough(view) is true, or until the view contains every write that was
// acknowledged before the call.
//
// Barrier fails after the request timeout. If committed entries are still waiting to be applied at
// that point, the member is lagging rather than without quorum. In that case, a request that has a
// deadline keeps waiting until the deadline.
func (a *authenticator) catchUp(ctx context.Context, enough func(*state.View) bool) error {
	_, hasDeadline := ctx.Deadline()
	for !enough(a.member.View()) {
		if err := a.gate.await(ctx); err != nil {
			return err
		}
		err := a.member.Barrier(ctx)
		commit := a.member.Status().Commit
		if !errors.Is(err, replica.ErrTimeout) || !hasDeadline || a.member.View().Applied >= commit {
			return err
		}
		for v := a.member.View(); v.Applied < commit && !enough(v); v = a.member.View() {
			if clock.Sleep(ctx, catchUpPoll) != nil {
				return context.Cause(ctx)
			}
		}
	}
	return nil
}

// barrier is like Member.Barrier, but waits for a lagging member as long as catchUp does.
func (a *authenticator) barrier(ctx context.Context) error {
	return a.catchUp(ctx, func(*state.View) bool { return false })
}
