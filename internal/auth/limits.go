package auth

import (
	"go.etcd.io/etcd/api/v3/authpb"

	"kvd/internal/usage"
)

// Limit is a limit that a user has by one of its roles.
type Limit struct {
	usage.Limit
	Role string
}

// LimitsOf returns the limits of all roles of a user, each of which holds. Administrators have none,
// and no user has while authentication is off. The caller must not change them.
func (v *View) LimitsOf(name string) []Limit { return v.limits[name] }

// indexLimits notes the limits that the permissions of a role store.
func (us *Users) indexLimits(role string, permissions []*authpb.Permission) {
	delete(us.roleLimits, role)
	for _, p := range permissions {
		if l, ok := usage.Parse(int32(p.PermType), p.Key); ok {
			us.roleLimits[role] = append(us.roleLimits[role], Limit{l, role})
		}
	}
}

// userLimits returns the limits of all users who have any.
func (us *Users) userLimits() map[string][]Limit {
	if len(us.roleLimits) == 0 || !us.now.enabled {
		return nil
	}
	all := map[string][]Limit{}
	us.now.users.Scan(func(name string, u *user) bool {
		for _, role := range u.record.Roles {
			if limits := us.roleLimits[role]; limits != nil && !u.admin {
				all[name] = append(all[name], limits...)
			}
		}
		return true
	})
	return all
}
