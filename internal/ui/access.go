package ui

import (
	"context"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/limit/usage"
)

// accessResponse lists the users and roles that the UI user may see.
type accessResponse struct {
	Enabled bool        `json:"enabled"` // authentication is enabled
	Users   []userEntry `json:"users"`
	Roles   []roleEntry `json:"roles"`
}

type userEntry struct {
	Name  browse.Key   `json:"name"`
	Roles []browse.Key `json:"roles"`
}

type roleEntry struct {
	Name        browse.Key        `json:"name"`
	Permissions []permissionEntry `json:"permissions"`
	Limits      []string          `json:"limits"`
}

type permissionEntry struct {
	Access string `json:"access"` // read, write or readwrite
	Scope  string `json:"scope"`  // how Keys is to be read
	Keys   string `json:"keys"`
}

func showAccess(ctx context.Context, v api.UIUser, _ struct{}) (accessResponse, error) {
	view, users, roles := v.UsersAndRoles(ctx)
	resp := accessResponse{Enabled: view.Enabled(), Users: []userEntry{}, Roles: []roleEntry{}}
	for _, name := range users {
		user := userEntry{Name: browse.Key(name), Roles: []browse.Key{}}
		granted, _ := view.RolesOf(name)
		for _, role := range granted {
			user.Roles = append(user.Roles, browse.Key(role))
		}
		resp.Users = append(resp.Users, user)
	}
	for _, name := range roles {
		role := roleEntry{Name: browse.Key(name), Permissions: []permissionEntry{}, Limits: []string{}}
		granted, _ := view.Permissions(name)
		for _, p := range granted {
			if limit, ok := usage.Parse(int32(p.PermType), p.Key); ok {
				role.Limits = append(role.Limits, browse.Escape(limit.String()))
			} else {
				role.Permissions = append(role.Permissions, describePermission(p))
			}
		}
		resp.Roles = append(resp.Roles, role)
	}
	return resp, nil
}

func describePermission(p *authpb.Permission) permissionEntry {
	keys := browse.IntervalOf(p.Key, p.RangeEnd)
	e := permissionEntry{Access: strings.ToLower(p.PermType.String()), Keys: browse.Escape(keys.From)}
	switch {
	case len(p.RangeEnd) == 0:
		e.Scope = "the key"
	case keys.To == "" && keys.From <= browse.Prefix("").From:
		e.Scope = "all keys"
		e.Keys = ""
	case keys == browse.Prefix(keys.From):
		e.Scope = "the prefix"
	case keys.To == "":
		e.Scope = "all keys from"
	default:
		e.Scope = "the range"
		e.Keys = "[" + e.Keys + ", " + browse.Escape(keys.To) + ")"
	}
	return e
}
