package apiclient

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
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
