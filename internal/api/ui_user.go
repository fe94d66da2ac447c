package api

import (
	"bytes"
	"context"
	"crypto/tls"
	"iter"
	"net"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"kvd/internal/api/apierror"
	"kvd/internal/credential"
	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// UIUser acts on behalf of a user of the web UI, without going through gRPC. Each operation is
// subject to the rule of the equivalent RPC and returns that RPC's errors. Permissions are checked
// against this member's local users and roles, so reads need no quorum.
type UIUser struct {
	s    *Server
	name string // empty for an anonymous user, which suffices while authentication is disabled
	from net.Addr
}

// UIUser returns the UIUser with the given name, which the caller must have authenticated. The
// address is used for the audit log.
func (s *Server) UIUser(name, address string) UIUser {
	return UIUser{s: s, name: name, from: uiAddress(address)}
}

type uiAddress string

func (uiAddress) Network() string  { return "page" }
func (a uiAddress) String() string { return string(a) }

// CertificateUser returns the user that a client certificate authenticates in RPCs, or "" if there
// is none.
func (s *Server) CertificateUser(state *tls.ConnectionState) string {
	if state == nil || !s.o.ClientCertAuth {
		return ""
	}
	name, _ := commonName(peer.NewContext(context.Background(), &peer.Peer{AuthInfo: &credentials.TLSInfo{State: *state}}))
	return name
}

// CheckPassword verifies a password as a login does, but contacts no other member and issues no
// token. It returns the auth revision at which the password was verified.
func (s *Server) CheckPassword(ctx context.Context, name, password, address string) (revision uint64, err error) {
	users := s.member.View().Users
	r := &pb.AuthenticateRequest{Name: name, Password: password}
	u := s.UIUser(name, address)
	ctx = u.callContext(ctx)
	err = toStatus(s.users.checkPassword(ctx, users, r))
	u.audit(ctx, rpc.Authenticate, r, err)
	return users.Revision(), err
}

// Name returns the user's name.
func (u UIUser) Name() string { return u.name }

// Address returns the address of the user's browser.
func (u UIUser) Address() string { return u.from.String() }

// callContext returns a context that carries the user's identity and address.
func (u UIUser) callContext(ctx context.Context) context.Context {
	return withCaller(peer.NewContext(ctx, &peer.Peer{Addr: u.from}), caller{name: u.name, known: u.name != ""})
}

func (u UIUser) audit(ctx context.Context, name string, request any, err error) {
	m := method{dispatcher: u.s.dispatcher, name: name, info: rpc.MethodOf(name), fromUI: true}
	m.audit(ctx, request, err)
}

// Admin reports whether the user may perform operations that require the root role.
func (u UIUser) Admin() bool {
	return u.s.member.View().Users.Admin(auth.Caller{Name: u.name}) == nil
}

// Keys returns the latest view of the keyspace if the user may run a serializable Range on span.
// The caller must not read outside that span.
func (u UIUser) Keys(ctx context.Context, span mvcc.Span) (*mvcc.View, error) {
	ctx = u.callContext(ctx)
	r := &pb.RangeRequest{Key: span.Key, RangeEnd: span.End, Serializable: true}
	view := u.s.member.View()
	err := rules[rpc.Range].checkServed(&u.s.core, r)
	if err == nil {
		err = checkRange(r)
	}
	if err == nil {
		err = permit(ctx, view, &state.Request{Range: r})
	}
	if err != nil {
		err = toStatus(err)
	}
	u.audit(ctx, rpc.Range, r, err)
	if err != nil {
		return nil, err
	}
	return view.Keys, nil
}

// Readable returns the spans that the user's roles may read, sorted by start key. They may overlap.
// It needs no permission check, because users may always query their own roles and their
// permissions.
func (u UIUser) Readable() (all []mvcc.Span) {
	if u.Admin() {
		return []mvcc.Span{{Key: []byte{0}, End: []byte{0}}}
	}
	users := u.s.member.View().Users
	roles, _ := users.RolesOf(u.name)
	for _, role := range roles {
		granted, _ := users.Permissions(role)
		for _, p := range granted {
			if p.PermType == authpb.Permission_READ || p.PermType == authpb.Permission_READWRITE {
				all = append(all, mvcc.Span{Key: p.Key, End: p.RangeEnd})
			}
		}
	}
	slices.SortFunc(all, func(a, b mvcc.Span) int { return bytes.Compare(a.Key, b.Key) })
	return all
}

// Leases returns the latest view and the leases in it that the user may see, ordered by ID. An
// administrator sees all of them. Other users see a lease only if it has keys and they may read all
// of those keys. Leases without keys are hidden, because any user who knows the ID of such a lease
// can revoke it.
func (u UIUser) Leases(ctx context.Context) (*state.View, iter.Seq[lease.Lease], error) {
	ctx = u.callContext(ctx)
	view := u.s.member.View()
	u.audit(ctx, rpc.LeaseLeases, nil, nil)
	if u.s.corrupt(view) {
		return nil, nil, apierror.ErrCorruptMember
	}
	who := callerOf(ctx).asOf(view.Users)
	admin := view.Users.Admin(who) == nil
	return view, func(yield func(lease.Lease) bool) {
		for _, l := range view.Leases.All() {
			visible := admin || hasKeys(view, l.ID) && view.PermitLeases(who, false, l.ID) == nil
			if visible && !yield(l) {
				return
			}
		}
	}, nil
}

func hasKeys(view *state.View, id lease.ID) bool {
	for range view.LeaseKeys(id) {
		return true
	}
	return false
}

// UsersAndRoles returns the latest view of the users, and the names in it that the user may look up:
// all of them for an administrator, and otherwise the user's own name and roles.
func (u UIUser) UsersAndRoles(ctx context.Context) (view *auth.View, users, roles []string) {
	ctx = u.callContext(ctx)
	view = u.s.member.View().Users
	if view.Admin(auth.Caller{Name: u.name}) == nil {
		u.audit(ctx, rpc.UserList, nil, nil)
		return view, view.Users(), view.Roles()
	}
	u.audit(ctx, rpc.UserGet, &pb.AuthUserGetRequest{Name: u.name}, nil)
	roles, exists := view.RolesOf(u.name)
	if !exists {
		return view, nil, nil
	}
	return view, []string{u.name}, roles
}

// Usage returns the resource usage of this member's callers.
func (u UIUser) Usage(ctx context.Context) (usage.Report, error) {
	err := toStatus(u.s.member.View().Users.Admin(auth.Caller{Name: u.name}))
	u.audit(u.callContext(ctx), rpc.Usage, nil, err)
	if err != nil {
		return usage.Report{}, err
	}
	return u.s.commands.usageReport()
}

// TimeToLive returns a lease's remaining TTL in seconds as known to the leader, or -1 if the lease
// does not exist.
func (u UIUser) TimeToLive(ctx context.Context, id int64) (int64, error) {
	ctx = u.callContext(ctx)
	r := &pb.LeaseTimeToLiveRequest{ID: id}
	reply, err := u.s.leases.leaseTimeToLive(ctx, r, nil)
	u.audit(ctx, rpc.LeaseTimeToLive, r, err)
	if err != nil {
		return 0, toStatus(err)
	}
	return reply.(*pb.LeaseTimeToLiveResponse).GetTTL(), nil
}

// Serve serves the RPCs for reading keys and leases and inspecting the member until ctx is canceled.
// Every client of the listener is treated as this user, so the listener must be private.
func (u UIUser) Serve(ctx context.Context, l net.Listener) error {
	handlers := rpc.Handlers{}
	for _, name := range []string{rpc.Range, rpc.LeaseTimeToLive, rpc.Status, rpc.MemberList, rpc.Alarm, rpc.AuthStatus, rpc.HashKV} {
		handlers[name] = u.s.dispatcher.handlers[name]
	}
	server := rpc.NewServer(rpc.Options{Handlers: handlers, User: func(net.Conn) string { return u.name }, Grace: u.s.o.Grace})
	return server.Run(ctx, []net.Listener{l})
}

// Token returns a token that identifies the user to other members, or "" if none is needed or none
// can be issued. Without a leader, it returns a token that only kvd members accept.
func (u UIUser) Token(ctx context.Context) string {
	users := u.s.member.View().Users
	a := u.s.authn
	if !users.Enabled() {
		return ""
	}
	if a.tokens.JWT != nil {
		// Signing fails if the member has only the public key.
		token, _ := a.tokens.JWT.Sign(u.name, users.Revision(), time.Now())
		return token
	}
	passwordHash, err := users.Password(u.name)
	if err != nil || a.tokens.Simple == nil {
		return ""
	}
	if !u.s.noLeader() {
		if reply, err := a.issueToken(ctx, u.name); err == nil {
			return reply.Token
		}
	}
	if keys := users.TokenKeys(); len(keys) > 0 && time.Since(keys[0].Made) < tokenKeyLife {
		return credential.SignedPrefix(keys[0].Secret[:], a.tokenScope(passwordHash), u.name, time.Now()) + ".0"
	}
	return ""
}

// MayWrite reports whether the user may both read and write all keys of span, as a conditional write
// requires.
func (u UIUser) MayWrite(span mvcc.Span) bool { return u.permitWrite(span) == nil }

// MayWriteAny reports whether MayWrite is true for at least one key.
func (u UIUser) MayWriteAny() bool {
	if u.Admin() {
		return true
	}
	// It is enough to test the first key of each permission: if a readable and a writable span
	// overlap, one of them contains the first key of the other.
	users := u.s.member.View().Users
	roles, _ := users.RolesOf(u.name)
	for _, role := range roles {
		granted, _ := users.Permissions(role)
		for _, p := range granted {
			if u.MayWrite(mvcc.Span{Key: p.Key}) {
				return true
			}
		}
	}
	return false
}

// CheckWrite is like MayWrite for a write that the user has requested. It records a denial in the
// audit log.
func (u UIUser) CheckWrite(ctx context.Context, span mvcc.Span) error {
	err := u.permitWrite(span)
	if err != nil {
		u.audit(u.callContext(ctx), rpc.Txn, &pb.TxnRequest{Compare: []*pb.Compare{{Key: span.Key, RangeEnd: span.End}}}, err)
	}
	return err
}

func (u UIUser) permitWrite(span mvcc.Span) error {
	view := u.s.member.View()
	if !view.Users.Enabled() {
		return nil
	}
	who := caller{name: u.name, known: u.name != ""}.asOf(view.Users)
	readAndWrite := &pb.DeleteRangeRequest{Key: span.Key, RangeEnd: span.End, PrevKv: true}
	if err := view.Permit(who, &state.Request{DeleteRange: readAndWrite}); err != nil {
		return toStatus(err)
	}
	return nil
}

// TxnLimits returns the maximum number of operations and bytes of a transaction.
func (u UIUser) TxnLimits() (ops, bytes int) { return u.s.o.MaxTxnOps, u.s.o.MaxRequestBytes }

// Txn runs a transaction through the handler of the RPC, so permissions, role limits, quotas,
// admission control and the audit log apply as they do to any client.
func (u UIUser) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return pb.NewKVClient(u.s.Local()).Txn(rpc.WithLocalUser(u.callContext(ctx), u.name), r)
}
