package api

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/api/credential"
	"kvd/internal/state"
	"kvd/internal/state/auth"
)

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
