package api

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/credential"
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
	name  string // need not be a user, and may be empty, if it comes from a certificate
	known bool
	// hasRevision means that the identity is valid only at one auth revision. Such an identity
	// comes from a JWT, and the user's password may have changed since the token was issued. Other
	// identities are valid as long as the user exists.
	hasRevision bool
	revision    uint64
	// verifiedBy holds the users against which the caller's token was verified. It is nil if the caller
	// sent no token, or if a revocation of the token no longer affects the request.
	verifiedBy *auth.View
	// establishedAt is the auth revision of verifiedBy, once established has cleared that field. A user
	// of the same name that was created later is not the caller.
	establishedAt uint64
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
// user and its permissions, and no longer on the token.
func (c caller) established() caller {
	if c.verifiedBy != nil {
		c.establishedAt = c.verifiedBy.Revision()
	}
	return caller{name: c.name, known: c.known, establishedAt: c.establishedAt}
}

// asOf converts the caller to an auth.Caller. If the identity is not tied to an auth revision, the
// result has the revision of the given view, unless the token is revoked in that view.
func (c caller) asOf(users *auth.View) auth.Caller {
	switch {
	case !c.known:
		return auth.Caller{}
	case c.hasRevision:
		return auth.Caller{Name: c.name, Revision: c.revision}
	case c.establishedAt != 0 && users.CreatedAfter(c.establishedAt, c.name):
		return auth.Caller{Name: c.name, Revision: c.establishedAt}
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
//
// As in etcd, a verified certificate without a common name is authenticated, but matches no user.
// A proxy presents such a certificate so that its clients stay anonymous, and so it does not count.
// The user agent can be trusted here, because a client only loses access by claiming to be a proxy.
func (a *authenticator) connectionUser(ctx context.Context) caller {
	name := rpc.PeerOf(ctx).User()
	verified := name != ""
	if !verified && a.o.ClientCertAuth {
		name, verified = commonName(ctx)
	}
	if !verified || len(rpc.Metadata(ctx, gatewayKey)) > 0 || name == "" && isFromProxy(ctx) {
		return caller{}
	}
	return caller{name: name, known: true}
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

// commonName returns the common name of the client's verified certificate, which may be empty. It
// fails if there is no such certificate, or if the name cannot be stored in a Raft log entry.
func commonName(ctx context.Context) (name string, ok bool) {
	state := rpc.PeerOf(ctx).TLS()
	if state == nil {
		return "", false
	}
	for _, chain := range state.VerifiedChains {
		if len(chain) > 0 {
			if name := chain[0].Subject.CommonName; utf8.ValidString(name) {
				return name, true
			}
			return "", false
		}
	}
	return "", false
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

// Tokens issues and verifies tokens. At most one field is set. If neither is set, no tokens are
// issued.
type Tokens struct {
	Simple *credential.Simple
	JWT    *credential.JWT
}

// Changed records the tokens that applied Raft log entries have created or revoked.
func (t Tokens) Changed(changes []state.TokenChange) {
	if t.Simple == nil {
		return
	}
	for _, c := range changes {
		switch {
		case c.User == "":
			t.Simple.Clear()
		case c.Token == "":
			t.Simple.RemoveUser(c.User)
		default:
			t.Simple.Add(c.Token, c.User)
		}
	}
}

// CaughtUp must be called when the member has applied an entry that it proposed after it started.
func (t Tokens) CaughtUp() {
	if t.Simple != nil {
		t.Simple.CaughtUp()
	}
}

// issueToken issues a token for a user.
func (a *authenticator) issueToken(ctx context.Context, name string) (*state.TokenReply, error) {
	// Every login proposes a simple token, even if this member returns a JWT to the client. Members
	// that use simple tokens will accept that simple token, so it must always be hard to guess.
	request := &pb.InternalAuthenticateRequest{Name: name, SimpleToken: credential.RandomPrefix()}
	if a.tokens.Simple != nil {
		a.prepareToken(request)
	}
	result, err := a.member.Propose(ctx, &state.Request{Authenticate: request}, nil)
	if err != nil {
		return nil, err
	}
	reply := *result.(*state.TokenReply)
	switch {
	case a.tokens.JWT != nil:
		reply.Token, err = a.tokens.JWT.Sign(name, reply.AuthRevision, time.Now())
	case a.tokens.Simple == nil:
		err = auth.ErrFailed
	}
	return &reply, err
}

// rootToken returns a token of the root user, for requests that this member sends to another member
// on its own behalf. The token is empty while authentication is disabled.
func (a *authenticator) rootToken(ctx context.Context) (string, error) {
	users := a.member.View().Users
	if !users.Enabled() {
		return "", nil
	}
	if a.tokens.JWT != nil { // A JWT needs neither a proposal nor a password.
		token, err := a.tokens.JWT.Sign(auth.Root, users.Revision(), time.Now())
		if err != nil {
			return "", fmt.Errorf("%w: %w", errNoToken, err)
		}
		return token, nil
	}
	if _, err := users.Password(auth.Root); err != nil || a.tokens.Simple == nil {
		return "", errNoToken
	}
	reply, err := a.issueToken(ctx, auth.Root)
	if err != nil {
		return "", fmt.Errorf("issue a token for this member: %w", err)
	}
	return reply.Token, nil
}

// tokenKeyLife is how long a key is used to sign new tokens. After the last of those tokens has
// expired, the key is useless, even to an attacker who finds it in an old backup.
const tokenKeyLife = 12 * time.Hour

// prepareToken signs the token that the proposal will create, so that every kvd member accepts it
// even after a restart. The key is included in the proposal for members that lack it: all members
// if the key is new, and any member that started from an etcd snapshot.
func (a *authenticator) prepareToken(r *pb.InternalAuthenticateRequest) {
	now := time.Now()
	users := a.member.View().Users
	var key auth.TokenKey
	if keys := users.TokenKeys(); len(keys) > 0 && now.Sub(keys[0].Made) < tokenKeyLife {
		key = keys[0]
	} else {
		key.Made = now.Truncate(time.Second)
		rand.Read(key.Secret[:])
	}
	passwordHash, err := users.Password(r.Name)
	if err != nil {
		return // The proposal will be rejected.
	}
	r.SimpleToken = credential.SignedPrefix(key.Secret[:], a.tokenScope(passwordHash), r.Name, now)
	state.SetTokenKey(r, key)
}

// tokenScope returns the data that a signature covers in addition to the user name. The cluster ID
// restricts the token to this cluster, and the password hash revokes the token when the password
// changes.
func (a *authenticator) tokenScope(passwordHash []byte) []byte {
	return append(binary.BigEndian.AppendUint64(nil, uint64(a.clusterID)), passwordHash...)
}

// userOfSimple returns the user of a token in this member's token table. The caller must have read
// users before the call, so that the table is no older than they are.
func (a *authenticator) userOfSimple(users *auth.View, token string) (name string, ok bool) {
	name, extended, ok := a.tokens.Simple.Use(token)
	if !extended {
		return name, ok
	}
	if c, scope, signed := a.readClaim(users, token); signed && c.User == name {
		a.tokens.Simple.RecordUse(c, users.TokenKeys()[0].Secret[:], scope)
	}
	return name, ok
}

// userOfSigned returns the user of a signed token that is not in this member's token table. The
// token must be new or in use. It is not added to the table, so revocation is checked again on every
// use.
func (a *authenticator) userOfSigned(users *auth.View, token string) (name string, ok bool) {
	c, scope, ok := a.readClaim(users, token)
	if !ok {
		return "", false
	}
	simple := a.tokens.Simple
	fresh := simple.Fresh(c.IssuedAt) && !simple.Postdated(c)
	for _, key := range users.TokenKeys() {
		signsTokens := time.Since(key.Made) < tokenKeyLife+simple.TTL()
		mayBeNew := fresh && signsTokens
		if simple.InUse(c, key.Secret[:], scope) || mayBeNew && c.SignedBy(key.Secret[:], scope) {
			// Use the newest key, so that a token in use outlives the key that signed it.
			simple.RecordUse(c, users.TokenKeys()[0].Secret[:], scope)
			return c.User, true
		}
	}
	return "", false
}

// readClaim returns a token's unverified claim and the scope of its user. It fails unless the user
// can log in and at least one token key exists.
func (a *authenticator) readClaim(users *auth.View, token string) (c credential.Claim, scope []byte, ok bool) {
	c, ok = credential.ReadClaim(token)
	if !ok || !users.Enabled() || len(users.TokenKeys()) == 0 {
		return c, nil, false
	}
	passwordHash, err := users.Password(c.User)
	return c, a.tokenScope(passwordHash), err == nil
}
