package apiclient

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/api/usage"
)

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
