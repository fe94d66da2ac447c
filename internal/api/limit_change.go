package api

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/usage"
	"kvd/internal/state"
)

// roleGrantPermission proposes a permission grant. It rejects a limit that conflicts with the
// role's other limits, and an ordinary permission that would overwrite a limit.
func (u *users) roleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest, _ []byte) (any, error) {
	req := &state.Request{AuthRoleGrantPermission: r}
	kind := int32(r.GetPerm().GetPermType())
	key := r.GetPerm().GetKey()
	if kind != usage.PermissionType && !usage.IsKey(key) {
		return u.commands.propose(ctx, req, nil)
	}
	stored, err := u.storedLimits(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	if err := usage.CheckGrant(kind, key, stored); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "etcdserver: %v", err)
	}
	return u.changeLimits(ctx, req, r.Name, "role limit set", limitsByKey(key))
}

func (u *users) roleRevokePermission(ctx context.Context, r *pb.AuthRoleRevokePermissionRequest, _ []byte) (any, error) {
	return u.changeLimits(ctx, &state.Request{AuthRoleRevokePermission: r}, r.Role, "role limit removed", limitsByKey(r.Key))
}

func (u *users) roleDelete(ctx context.Context, r *pb.AuthRoleDeleteRequest, _ []byte) (any, error) {
	stored, _ := u.member.View().Users.Permissions(r.Role)
	return u.changeLimits(ctx, &state.Request{AuthRoleDelete: r}, r.Role, "role limit deleted with its role", usage.LimitsIn(stored))
}

// storedLimits returns a role's limits, which are current because the dispatcher has run a read
// barrier. It requires an administrator, because the error for a conflict
// reveals the limits.
func (u *users) storedLimits(ctx context.Context, role string) ([]usage.Limit, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil {
		return nil, err
	}
	stored, _ := v.Users.Permissions(role)
	return usage.LimitsIn(stored), nil
}

// limitsByKey returns the limit that is stored under a key, if there is one.
func limitsByKey(key []byte) []usage.Limit {
	if l, ok := usage.Parse(usage.PermissionType, key); ok {
		return []usage.Limit{l}
	}
	return nil
}

// changeLimits proposes a command and logs the limits that it changed.
func (u *users) changeLimits(ctx context.Context, req *state.Request, role, message string, limits []usage.Limit) (any, error) {
	if len(limits) == 0 {
		return u.commands.propose(ctx, req, nil)
	}
	result, err := u.commands.submit(context.WithoutCancel(ctx), req, nil) // It is applied even if the request is canceled.
	if err != nil {
		return nil, err
	}
	for _, l := range limits {
		u.logger.Info(message, "role", truncate(role), "limit", truncate(l.String()), "user", callerOf(ctx).name)
	}
	return u.commands.encodeResult(ctx, result)
}
