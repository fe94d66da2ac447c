package auth

import (
	"bytes"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/limit/usage"
	"kvd/internal/storage/store"
)

// AddRole adds a role without permissions.
func (us *Users) AddRole(name string, rows *store.Batch) error {
	if err := checkNewName(name, ErrRoleEmpty); err != nil {
		return err
	}
	if _, exists := us.current.roles.Get(name); exists {
		return ErrRoleExists
	}
	us.setRole(&authpb.Role{Name: []byte(name)}, rows)
	us.commit(rows)
	return nil
}

// DeleteRole removes a role and revokes it from all users.
func (us *Users) DeleteRole(name string, rows *store.Batch) error {
	if us.current.enabled && name == Root {
		return ErrManagement
	}
	if _, ok := us.current.roles.Delete(name); !ok {
		return ErrRoleNotFound
	}
	delete(us.roleLimits, name)
	rows.Delete(store.AuthRoles, []byte(name))
	var changed []*authpb.User
	us.current.users.Scan(func(_ string, u *user) bool {
		if record, had := u.without(name); had {
			changed = append(changed, record)
		}
		return true
	})
	for _, record := range changed {
		us.setUser(record, rows)
	}
	us.commit(rows)
	return nil
}

// Grant adds a permission to a role. If the first permission with the same key also has the same
// range end, Grant only replaces its type.
func (us *Users) Grant(name string, p *authpb.Permission, rows *store.Batch) error {
	switch {
	case p == nil:
		return ErrPermissionNotGiven
	case !validRange(p.Key, p.RangeEnd):
		return ErrManagement
	}
	r, ok := us.current.roles.Get(name)
	if !ok {
		return ErrRoleNotFound
	}
	byKey := func(a *authpb.Permission, key []byte) int { return bytes.Compare(a.Key, key) }
	changed := proto.CloneOf(r.record)
	at, _ := slices.BinarySearchFunc(changed.KeyPermission, p.Key, byKey)
	if at < len(changed.KeyPermission) && sameRange(changed.KeyPermission[at], p.Key, p.RangeEnd) {
		changed.KeyPermission[at].PermType = p.PermType
	} else {
		added := &authpb.Permission{PermType: p.PermType, Key: p.Key, RangeEnd: p.RangeEnd}
		changed.KeyPermission = append(changed.KeyPermission, added)
		sortPermissions(changed.KeyPermission)
	}
	us.setRole(changed, rows)
	us.commit(rows)
	return nil
}

func validRange(key, end []byte) bool {
	return len(key) > 0 && (len(end) == 0 || bytes.Compare(key, end) < 0 || isUnbounded(end))
}

func sameRange(p *authpb.Permission, key, end []byte) bool {
	return bytes.Equal(p.Key, key) && bytes.Equal(p.RangeEnd, end)
}

// Revoke removes all permissions with exactly this range from a role.
func (us *Users) Revoke(name string, key, end []byte, rows *store.Batch) error {
	r, ok := us.current.roles.Get(name)
	if !ok {
		return ErrRoleNotFound
	}
	left := slices.DeleteFunc(slices.Clone(r.record.KeyPermission), func(p *authpb.Permission) bool { return sameRange(p, key, end) })
	if len(left) == len(r.record.KeyPermission) {
		return ErrPermissionNotGranted
	}
	us.setRole(&authpb.Role{Name: r.record.Name, KeyPermission: left}, rows)
	us.commit(rows)
	return nil
}

// setRole stores a record.
func (us *Users) setRole(record *authpb.Role, rows *store.Batch) {
	us.current.roles.Set(string(record.Name), newRole(record))
	us.indexLimits(string(record.Name), record.KeyPermission)
	rows.Put(store.AuthRoles, record.Name, mustMarshal(record))
}

// Roles returns the names of all roles, in order.
func (v *View) Roles() []string { return v.roles.Keys() }

// Permissions returns the permissions of a role. The caller must not modify them. The root role
// grants full access, regardless of its stored permissions.
func (v *View) Permissions(name string) (granted []*authpb.Permission, ok bool) {
	r, ok := v.roles.Get(name)
	if !ok {
		return nil, false
	}
	if name == Root {
		return []*authpb.Permission{{PermType: authpb.Permission_READWRITE, RangeEnd: []byte{0}}}, true
	}
	return r.record.KeyPermission, true
}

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
