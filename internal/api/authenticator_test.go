package api

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/credential"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/testkit"
)

func TestTokenExpiresDespiteTheClockSkewOfItsIssuer(t *testing.T) {
	const ttl = 5 * time.Minute
	for _, skew := range []time.Duration{-400 * 24 * time.Hour, -time.Hour, time.Hour} {
		s := newFakeMember(t)
		var offset atomic.Int64 // offset of the verifier's clock; the issuer uses the real one
		offset.Store(int64(-skew))
		s.tokens = Tokens{Simple: credential.NewSimple(ttl, func() time.Time { return time.Now().Add(time.Duration(offset.Load())) })}
		s.tokens.CaughtUp()
		enableAuth(t, serve(t, s, Options{}))
		token := testkit.Value(s.server.authn.issueToken(t.Context(), "ann"))(t).Token
		if _, err := s.server.authn.verify(t.Context(), token); err != nil {
			t.Errorf("the issuer is %v ahead: a new token: %v", skew, err)
		}
		offset.Add(int64(time.Hour + time.Minute))
		if _, err := s.server.authn.verify(t.Context(), token); status.Code(err) != codes.Unauthenticated {
			t.Errorf("the issuer is %v ahead: a token that was not used for an hour: %v", skew, err)
		}
	}
}

// slowApplier has a committed login that it applies after some time. Its barriers time out until then.
type slowApplier struct {
	*fakeMember
	applied chan struct{}
}

func (s slowApplier) Barrier(ctx context.Context) error {
	select {
	case <-s.applied:
		return nil
	case <-time.After(7 * time.Second):
		return replica.ErrTimeout
	case <-ctx.Done():
		return ctx.Err()
	}
}

func TestTokenAndLoginWaitForALaggingMemberWithinTheirDeadline(t *testing.T) {
	const lag = 20 * time.Second
	s := newFakeMember(t)
	enableAuth(t, serve(t, s, Options{}))
	for _, c := range []struct {
		deadline time.Duration // 0: none
		want     error
	}{{time.Minute, nil}, {10 * time.Second, context.DeadlineExceeded}, {0, toStatus(replica.ErrTimeout)}} {
		synctest.Test(t, func(t *testing.T) {
			slow := slowApplier{s, make(chan struct{})}
			authn := &authenticator{core: core{member: slow, gate: s.server.gate, logger: slog.New(slog.DiscardHandler)}, tokens: s.tokens}
			login := &state.Request{Authenticate: &pb.InternalAuthenticateRequest{Name: "ann", SimpleToken: "prefix"}}
			token := "prefix." + strconv.FormatUint(s.View().Applied, 10)
			s.lag.Store(1)
			time.AfterFunc(lag, func() {
				s.lag.Store(0)
				testkit.Value(s.Propose(t.Context(), login, nil))(t)
				close(slow.applied)
			})
			ctx := t.Context()
			if c.deadline > 0 {
				var cancel func()
				ctx, cancel = context.WithTimeout(ctx, c.deadline)
				defer cancel()
			}
			loggedIn := make(chan error)
			go func() { loggedIn <- toStatus(authn.barrier(ctx)) }()
			_, err := authn.verify(ctx, token)
			if loginErr := <-loggedIn; !errors.Is(err, c.want) || !errors.Is(loginErr, c.want) {
				t.Errorf("deadline %v: the token gets %v and the login %v, want %v", c.deadline, err, loginErr, c.want)
			}
			<-slow.applied
		})
	}
}

func TestATokenInUseOutlivesTheTokenTable(t *testing.T) {
	const ttl = time.Hour
	for _, event := range []string{"snapshot", "restart"} {
		for _, age := range []int{0, 3} { // in halves of a TTL
			s := newFakeMember(t)
			var ahead atomic.Int64
			now := func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
			s.tokens = Tokens{Simple: credential.NewSimple(ttl, now)}
			s.tokens.CaughtUp()
			conn := serve(t, s, Options{})
			enableAuth(t, conn)
			authn := &authenticator{core: s.server.authn.core, tokens: s.tokens}
			login := func(user string) string { return testkit.Value(authn.issueToken(t.Context(), user))(t).Token }
			used, idle, revoked := login("root"), login("root"), login("ann")
			want := func(what, token string, valid bool) {
				t.Helper()
				if _, err := authn.verify(t.Context(), token); (err == nil) != valid {
					t.Errorf("%s at age %d: the %s token: %v", event, age, what, err)
				}
			}
			use := func(halves int) {
				for range halves {
					ahead.Add(int64(ttl / 2))
					want("used", used, true)
					want("not yet revoked", revoked, true)
				}
			}
			use(age)
			if event == "restart" {
				authn.tokens.Simple = credential.NewSimple(ttl, now)
				authn.tokens.Simple.LoadUses(s.tokens.Simple.EncodeUses())
			}
			s.tokens.Changed([]state.TokenChange{{}})
			use(3)
			want("idle", idle, false)

			users := pb.NewAuthClient(conn)
			root := metadata.AppendToOutgoingContext(t.Context(), "token", login("root"))
			testkit.Value(users.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "annpw"}))(t)
			want("revoked", revoked, false)
			want("used", used, true)
			ahead.Add(int64(ttl))
			want("abandoned", used, false)
		}
	}
}
