package apiclient

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/limit/usage"
)

// RootName is the name of both the superuser and the role that has all permissions.
const RootName = "root"

// EnableAuth enables authentication. If the user root lacks the root role, EnableAuth grants the
// role and retries.
func EnableAuth(ctx context.Context, c *clientv3.Client) error {
	_, err := c.AuthEnable(ctx)
	if errors.Is(err, rpctypes.ErrRootRoleNotExist) {
		if err = grantRootRole(ctx, c); err == nil {
			_, err = c.AuthEnable(ctx)
		}
	}
	return err
}

// grantRootRole grants the root role to the user root. It creates the role if necessary.
func grantRootRole(ctx context.Context, c *clientv3.Client) error {
	if _, err := c.RoleAdd(ctx, RootName); err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return err
	}
	_, err := c.UserGrantRole(ctx, RootName, RootName)
	return err
}

// EnsureUser creates the user if necessary and grants it the role, unless role is empty. An
// existing user keeps its password and roles.
func EnsureUser(ctx context.Context, c *clientv3.Client, user, role string) error {
	if role != "" && role != RootName { // the root role exists implicitly
		// check first, so that a failure leaves no user without its role
		if _, err := c.RoleGet(ctx, role); err != nil {
			return fmt.Errorf("role %s: %w", role, err)
		}
	}
	users, err := c.UserList(ctx) // etcd's client would log a warning for ErrUserAlreadyExist
	if err == nil && !slices.Contains(users.Users, user) {
		// A user that is created without a password can never get one, so use one that is not kept.
		_, err = c.UserAdd(ctx, user, rand.Text())
	}
	if err != nil && !errors.Is(err, rpctypes.ErrUserAlreadyExist) {
		return fmt.Errorf("user %s: %w", user, err)
	}
	if role == "" {
		return nil
	}
	if _, err := c.UserGrantRole(ctx, user, role); err != nil {
		return fmt.Errorf("role %s for user %s: %w", role, user, err)
	}
	return nil
}

const (
	// KubernetesRole is the name of kube-apiserver's role.
	KubernetesRole = "kubernetes"
	// kubernetesPrefix is the prefix of kube-apiserver's keys.
	kubernetesPrefix = "/registry/"
)

// EnsureKubernetesRole creates the role if necessary and grants it access to kube-apiserver's keys.
func EnsureKubernetesRole(ctx context.Context, c *clientv3.Client) error {
	roles, err := c.RoleList(ctx)
	if err == nil && !slices.Contains(roles.Roles, KubernetesRole) {
		_, err = c.RoleAdd(ctx, KubernetesRole)
	}
	if err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return err
	}
	for _, keys := range [][2]string{{kubernetesPrefix, clientv3.GetPrefixRangeEnd(kubernetesPrefix)}, {"compact_rev_key", ""}} {
		_, err := c.RoleGrantPermission(ctx, KubernetesRole, keys[0], keys[1], clientv3.PermissionType(clientv3.PermReadWrite))
		if err != nil {
			return err
		}
	}
	return nil
}

// NoLimit is the value of a change that removes a limit.
const NoLimit = -1

// InvalidLimitsError means that usage.Check rejects the limits that a role would have after a change.
type InvalidLimitsError struct{ error }

// ChangeLimits applies changes to the limits of a role. It stores the new limits before it removes
// the old ones, so the role is never unlimited. If it is interrupted between the two steps, the
// lower limit applies.
func ChangeLimits(ctx context.Context, c *clientv3.Client, role string, changes []usage.Limit) error {
	stored, err := c.RoleGet(ctx, role)
	if err != nil {
		return err
	}
	before := usage.LimitsIn(stored.Perm)
	after := slices.Clone(before)
	for _, l := range changes {
		if l.Value == NoLimit && !slices.ContainsFunc(before, l.SameSubject) {
			return fmt.Errorf("role %s has no such limit on %s; \"kvctl role get\" shows its limits and their prefixes", role, l.Kind)
		}
		after = slices.DeleteFunc(after, l.SameSubject)
		if l.Value != NoLimit {
			after = append(after, l)
		}
	}
	if err := usage.Check(after); err != nil && slices.ContainsFunc(changes, func(l usage.Limit) bool { return l.Value != NoLimit }) {
		return InvalidLimitsError{err}
	}
	for _, l := range after {
		if !slices.Contains(before, l) {
			if _, err := c.RoleGrantPermission(ctx, role, l.Key(), "", usage.PermissionType); err != nil {
				return err
			}
		}
	}
	for _, l := range before {
		if !slices.Contains(after, l) {
			if _, err := c.RoleRevokePermission(ctx, role, l.Key(), ""); err != nil && !errors.Is(err, rpctypes.ErrPermissionNotGranted) {
				return err
			}
		}
	}
	return nil
}
