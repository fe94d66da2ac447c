package auth

import (
	"go.etcd.io/etcd/api/v3/authpb"

	"kvd/internal/api/usage"
)

// Limit is a usage limit that applies to a user through one of the user's roles.
type Limit struct {
	usage.Limit
	Role string
}

// LimitsOf returns the limits of all of a user's roles, and all of them apply. Administrators have
// no limits, and no user has any while authentication is disabled. The caller must not modify the
// result.
func (v *View) LimitsOf(name string) []Limit { return v.limits[name] }

// indexLimits records the limits that are encoded in a role's permissions.
func (us *Users) indexLimits(role string, permissions []*authpb.Permission) {
	delete(us.roleLimits, role)
	for _, p := range permissions {
		if l, ok := usage.Parse(int32(p.PermType), p.Key); ok {
			us.roleLimits[role] = append(us.roleLimits[role], Limit{l, role})
		}
	}
}

// userLimits returns the limits of each user that has any.
func (us *Users) userLimits() map[string][]Limit {
	if len(us.roleLimits) == 0 || !us.current.enabled {
		return nil
	}
	all := map[string][]Limit{}
	us.current.users.Scan(func(name string, u *user) bool {
		for _, role := range u.record.Roles {
			if limits := us.roleLimits[role]; limits != nil && !u.admin {
				all[name] = append(all[name], limits...)
			}
		}
		return true
	})
	return all
}
