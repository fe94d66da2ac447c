package api

import (
	"context"
	"encoding/base64"
	"errors"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/credential"
	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/rpc"
)

// users implements the Auth service: users, roles and logins.
type users struct {
	core
	commands  *proposer
	accounts  *accounts
	authn     *authenticator
	passwords *credential.Passwords
	revoke    func(ctx context.Context, user string) error // see Dependencies.RevokeUser
}

func (u *users) register(d *dispatcher) {
	unary(d, rpc.AuthEnable, decodeProto[pb.AuthEnableRequest], u.authEnable)
	registerCommand(d, rpc.AuthDisable, func(r *pb.AuthDisableRequest) *state.Request { return &state.Request{AuthDisable: r} })
	unary(d, rpc.AuthStatus, decodeProto[pb.AuthStatusRequest], u.authStatus)
	unary(d, rpc.Authenticate, decodeProto[pb.AuthenticateRequest], u.authenticate)
	unary(d, rpc.UserAdd, decodeProto[pb.AuthUserAddRequest], u.userAdd)
	unary(d, rpc.UserGet, decodeProto[pb.AuthUserGetRequest], u.userGet)
	unary(d, rpc.UserList, decodeProto[pb.AuthUserListRequest], u.userList)
	unary(d, rpc.UserDelete, decodeProto[pb.AuthUserDeleteRequest], u.userDelete)
	unary(d, rpc.UserChangePassword, decodeProto[pb.AuthUserChangePasswordRequest], u.userChangePassword)
	registerCommand(d, rpc.UserGrantRole, func(r *pb.AuthUserGrantRoleRequest) *state.Request {
		return &state.Request{AuthUserGrantRole: r}
	})
	registerCommand(d, rpc.UserRevokeRole, func(r *pb.AuthUserRevokeRoleRequest) *state.Request {
		return &state.Request{AuthUserRevokeRole: r}
	})
	unary(d, rpc.RoleAdd, decodeProto[pb.AuthRoleAddRequest], u.roleAdd)
	unary(d, rpc.RoleGet, decodeProto[pb.AuthRoleGetRequest], u.roleGet)
	unary(d, rpc.RoleList, decodeProto[pb.AuthRoleListRequest], u.roleList)
	unary(d, rpc.RoleDelete, decodeProto[pb.AuthRoleDeleteRequest], u.roleDelete)
	unary(d, rpc.RoleGrantPermission, decodeProto[pb.AuthRoleGrantPermissionRequest], u.roleGrantPermission)
	unary(d, rpc.RoleRevokePermission, decodeProto[pb.AuthRoleRevokePermissionRequest], u.roleRevokePermission)
}

// registerCommand registers an RPC whose request is proposed unchanged.
func registerCommand[M any, P interface {
	*M
	proto.Message
}](d *dispatcher, name string, command func(P) *state.Request) {
	unary(d, name, decodeProto[M, P], func(ctx context.Context, r P, _ []byte) (any, error) {
		return d.commands.propose(ctx, command(r), nil)
	})
}

// authenticate verifies a password and proposes a new token. If users or roles changed during the
// verification, it starts over.
func (u *users) authenticate(ctx context.Context, r *pb.AuthenticateRequest, _ []byte) (any, error) {
	if err := u.authn.barrier(ctx); err != nil {
		return nil, err
	}
	for {
		v := u.member.View()
		checked := v.Users.Revision()
		if err := u.checkPassword(ctx, v.Users, r); err != nil {
			return nil, err
		}
		reply, err := u.authn.issueToken(ctx, r.Name)
		if err != nil {
			return nil, err
		}
		if reply.AuthRevision == checked {
			return encode(reply, u.header(u.member.View())), nil
		}
		u.logger.Debug("users or roles changed during password verification; verifying again", "user", r.Name)
	}
}

func (u *users) checkPassword(ctx context.Context, users *auth.View, r *pb.AuthenticateRequest) error {
	if !users.Enabled() {
		return auth.ErrNotEnabled
	}
	hash, err := users.Password(r.Name)
	// Hash even for an unknown user, so that timing does not reveal which users exist.
	if err == nil || errors.Is(err, auth.ErrFailed) {
		var hashing time.Duration
		host := u.accounts.payerOf(ctx).account
		wait := admission.BeginWait(ctx)
		hashing, err = u.passwords.Check(ctx, credential.Login{Host: host.host, Name: r.Name}, hash, r.Password)
		wait.End()
		host.busy.Add(int64(hashing))
	}
	switch {
	case errors.Is(err, credential.ErrPassword):
		err = auth.ErrFailed
		fallthrough
	case errors.Is(err, auth.ErrNoPassword):
		u.logger.Warn("authentication failed", "user", truncate(r.Name), "error", err)
	}
	return err
}

// authEnable enables authentication. It fails if authentication would protect nothing because
// passwords, tokens and writes cross the network unencrypted.
func (u *users) authEnable(ctx context.Context, r *pb.AuthEnableRequest, _ []byte) (any, error) {
	if len(u.o.Exposed) > 0 && !u.member.View().Users.Enabled() {
		return nil, status.Errorf(codes.FailedPrecondition, "kvd: cannot enable authentication, because passwords, "+
			"tokens and writes would be sent unencrypted to %s: use https URLs on all members first, "+
			"or set allow-insecure-listen = true if the network is trusted", strings.Join(u.o.Exposed, ", "))
	}
	return u.commands.propose(ctx, &state.Request{AuthEnable: r}, nil)
}

// shortPassword is the length in bytes below which a password causes a warning.
const shortPassword = 8

// hashPassword returns a password's hash in the form that is proposed. The password itself never
// enters the Raft log.
func (u *users) hashPassword(ctx context.Context, user, password string) (string, error) {
	if len(password) < shortPassword {
		u.logger.Warn("a short password is easily guessed", "user", user, "shorter than", shortPassword)
	}
	hash, err := u.passwords.Hash(ctx, password)
	if err != nil {
		return "", err
	}
	return base64.StdEncoding.EncodeToString(hash), nil
}

// userDelete deletes a user, and revokes its certificates so that they do not authenticate a later user with that
// name. It also revokes them if the user is already gone, so that a repeated request completes an interrupted one.
func (u *users) userDelete(ctx context.Context, r *pb.AuthUserDeleteRequest, _ []byte) (any, error) {
	result, err := u.commands.submit(ctx, &state.Request{AuthUserDelete: r}, nil)
	if isGone := err == nil || errors.Is(err, auth.ErrUserNotFound); isGone && u.revoke != nil {
		revokeErr := u.revoke(context.WithoutCancel(ctx), r.Name)
		if revokeErr != nil {
			return nil, status.Errorf(codes.FailedPrecondition, "kvd: the user no longer exists, but its client certificates "+
				"are not revoked: %v; repeat the deletion once a signer is available, and before you reuse the name", revokeErr)
		}
	}
	if err != nil {
		return nil, err
	}
	return u.commands.encodeResult(ctx, result)
}

func (u *users) userAdd(ctx context.Context, r *pb.AuthUserAddRequest, _ []byte) (any, error) {
	if err := checkName(r.Name); err != nil {
		return nil, err
	}
	if !r.Options.GetNoPassword() {
		var err error
		r.HashedPassword, err = u.hashPassword(ctx, r.Name, r.Password)
		if err != nil {
			return nil, err
		}
	}
	r.Password = ""
	return u.commands.propose(ctx, &state.Request{AuthUserAdd: r}, nil)
}

// userChangePassword sets a user's password. If the request contains none, the user can no longer
// log in with a password.
func (u *users) userChangePassword(ctx context.Context, r *pb.AuthUserChangePasswordRequest, _ []byte) (any, error) {
	if r.Password != "" {
		var err error
		r.HashedPassword, err = u.hashPassword(ctx, r.Name, r.Password)
		if err != nil {
			return nil, err
		}
		r.Password = ""
	}
	return u.commands.propose(ctx, &state.Request{AuthUserChangePassword: r}, nil)
}

func (u *users) roleAdd(ctx context.Context, r *pb.AuthRoleAddRequest, _ []byte) (any, error) {
	if err := checkName(r.Name); err != nil {
		return nil, err
	}
	return u.commands.propose(ctx, &state.Request{AuthRoleAdd: r}, nil)
}

// checkName rejects a name that etcd cannot store, because it would crash every etcd member.
func checkName(name string) error {
	if len(name) > auth.MaxName {
		return auth.ErrNameTooLong
	}
	return nil
}

// The read-only methods below do not go through the Raft log, although they do in etcd. The
// dispatcher's read barrier gives the same consistency; see rule.needsBarrier.

func (u *users) authStatus(context.Context, *pb.AuthStatusRequest, []byte) (any, error) {
	v := u.member.View()
	return &pb.AuthStatusResponse{Header: u.protoHeader(v), Enabled: v.Users.Enabled(), AuthRevision: v.Users.Revision()}, nil
}

// userGet returns a user's roles. The caller must be an administrator or that user.
func (u *users) userGet(ctx context.Context, r *pb.AuthUserGetRequest, _ []byte) (any, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil && r.Name != callerOf(ctx).name {
		return nil, err
	}
	roles, ok := v.Users.RolesOf(r.Name)
	if !ok {
		return nil, auth.ErrUserNotFound
	}
	return &pb.AuthUserGetResponse{Header: u.protoHeader(v), Roles: roles}, nil
}

func (u *users) userList(ctx context.Context, _ *pb.AuthUserListRequest, _ []byte) (any, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil {
		return nil, err
	}
	return &pb.AuthUserListResponse{Header: u.protoHeader(v), Users: v.Users.Users()}, nil
}

// roleGet returns a role's permissions. The caller must be an administrator or have that role.
func (u *users) roleGet(ctx context.Context, r *pb.AuthRoleGetRequest, _ []byte) (any, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil && !v.Users.Has(callerOf(ctx).name, r.Role) {
		return nil, err
	}
	granted, ok := v.Users.Permissions(r.Role)
	if !ok {
		return nil, auth.ErrRoleNotFound
	}
	return &pb.AuthRoleGetResponse{Header: u.protoHeader(v), Perm: granted}, nil
}

func (u *users) roleList(ctx context.Context, _ *pb.AuthRoleListRequest, _ []byte) (any, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil {
		return nil, err
	}
	return &pb.AuthRoleListResponse{Header: u.protoHeader(v), Roles: v.Users.Roles()}, nil
}
