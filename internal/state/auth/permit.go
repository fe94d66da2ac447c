package auth

import (
	"bytes"
	"iter"
	"slices"
	"sort"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/pkg/v3/adt"
)

// Caller identifies the sender of a request by user name and by the auth revision at which that
// name was verified. The zero value is an unauthenticated caller.
type Caller struct {
	Name     string
	Revision uint64
}

// Access is a key range that a request reads or writes. As in a request, End is empty for a single
// key, and a single zero byte for all keys >= Key.
type Access struct {
	Key, End []byte
	Write    bool
	// OfLease indicates that the request affects the key only because the key is attached to a
	// lease. An administrator is granted such access regardless of the caller's auth revision.
	OfLease bool
}

// WouldAdmin reports whether a user would be an administrator if authentication were enabled.
func (v *View) WouldAdmin(name string) bool {
	u, ok := v.users.Get(name)
	return name == Root || ok && u.admin
}

// Admin returns an error if authentication is enabled and the caller is not an administrator. It
// ignores the caller's auth revision.
func (v *View) Admin(c Caller) error {
	if !v.enabled {
		return nil
	}
	if c.Name == "" {
		return ErrUserEmpty
	}
	u, ok := v.users.Get(c.Name)
	switch {
	case !ok:
		return ErrUserNotFound
	case !u.admin:
		return ErrDenied
	}
	return nil
}

// Permit returns an error unless the caller is allowed all the given accesses.
func (v *View) Permit(c Caller, all iter.Seq[Access]) error {
	if !v.enabled {
		return nil
	}
	u, known := v.users.Get(c.Name)
	for a := range all {
		switch {
		case a.OfLease && known && u.admin:
		case c.Revision == 0:
			return ErrUserEmpty
		case c.Revision < v.revision:
			return ErrOldRevision
		case !known:
			return ErrDenied
		case u.admin:
			return nil // skip the remaining accesses, which may be all keys of a lease
		case !v.covers(u, a):
			return ErrDenied
		}
	}
	return nil
}

// Has reports whether a user has a role.
func (v *View) Has(name, role string) bool {
	u, ok := v.users.Get(name)
	return ok && slices.Contains(u.record.Roles, role)
}

// span is the key range [from, to). If to == nil, there is no upper bound.
type span struct{ from, to []byte }

// spans is a sorted list of spans that neither overlap nor touch.
type spans []span

func isUnbounded(end []byte) bool { return len(end) == 1 && end[0] == 0 }

// spanOf returns the span for a range of a request or a permission.
func spanOf(key, end []byte) span {
	switch {
	case len(end) == 0:
		return span{key, append(slices.Clip(slices.Clone(key)), 0)}
	case isUnbounded(end):
		return span{key, nil}
	default:
		return span{key, end}
	}
}

// before reports whether a start key is less than an end key. A nil end key means unbounded.
func before(from, to []byte) bool { return to == nil || bytes.Compare(from, to) < 0 }

// laterEnd reports whether the end key a is greater than the end key b, where nil is unbounded.
func laterEnd(a, b []byte) bool {
	return b != nil && (a == nil || bytes.Compare(a, b) > 0)
}

// isOfKind reports whether p grants write access if write is set, or read access otherwise.
func isOfKind(p *authpb.Permission, write bool) bool {
	if write {
		return p.PermType == authpb.Permission_WRITE || p.PermType == authpb.Permission_READWRITE
	}
	return p.PermType == authpb.Permission_READ || p.PermType == authpb.Permission_READWRITE
}

// grantedSpans returns the spans of the permissions to read or to write, ordered by their
// starts.
func grantedSpans(permissions []*authpb.Permission, write bool) []span {
	var out []span
	for _, p := range permissions {
		if isOfKind(p, write) && len(p.Key) > 0 {
			out = append(out, spanOf(p.Key, p.RangeEnd))
		}
	}
	slices.SortFunc(out, func(a, b span) int { return bytes.Compare(a.from, b.from) })
	return out
}

// mergedSpans returns the granted spans, with overlapping and adjacent spans joined.
func mergedSpans(permissions []*authpb.Permission, write bool) spans {
	var out spans
	for _, s := range grantedSpans(permissions, write) {
		if !before(s.from, s.to) {
			continue
		}
		if n := len(out); n > 0 && (out[n-1].to == nil || bytes.Compare(s.from, out[n-1].to) <= 0) {
			if laterEnd(s.to, out[n-1].to) {
				out[n-1].to = s.to
			}
			continue
		}
		out = append(out, s)
	}
	return out
}

// spanWith returns the span that contains a key.
func (s spans) spanWith(key []byte) (span, bool) {
	i := sort.Search(len(s), func(i int) bool { return bytes.Compare(s[i].from, key) > 0 })
	if i == 0 || !before(key, s[i-1].to) {
		return span{}, false
	}
	return s[i-1], true
}

// covers reports whether the roles of a user together grant an access.
func (v *View) covers(u *user, a Access) bool {
	if len(a.End) == 0 {
		_, ok := v.grantedUntil(u, a.Key, a.Write)
		return ok
	}
	want := spanOf(a.Key, a.End)
	if !before(want.from, want.to) {
		return v.coversEmpty(u, want, a.Write)
	}
	for at := want.from; ; {
		to, ok := v.grantedUntil(u, at, a.Write)
		if !ok {
			return false
		}
		if !laterEnd(want.to, to) {
			return true
		}
		at = to
	}
}

// grantedUntil returns the furthest end of any span that contains key and that one of the user's
// roles grants. It returns false if there is no such span.
func (v *View) grantedUntil(u *user, key []byte, write bool) (to []byte, ok bool) {
	for _, name := range u.record.Roles {
		r, known := v.roles.Get(name)
		if !known {
			continue
		}
		all := r.read
		if write {
			all = r.write
		}
		s, held := all.spanWith(key)
		if held && (!ok || laterEnd(s.to, to)) {
			to, ok = s.to, true
		}
	}
	return to, ok
}

// coversEmpty decides whether access to an empty range, whose end is not after its start, is
// granted. The range contains no keys, but the decision determines whether the rest of a
// transaction runs, so it must match etcd's. etcd's result depends on the shape of its interval
// tree, so coversEmpty uses the same tree.
func (v *View) coversEmpty(u *user, want span, write bool) bool {
	tree := adt.NewIntervalTree()
	for _, name := range u.record.Roles {
		r, known := v.roles.Get(name)
		if !known {
			continue
		}
		for _, p := range r.record.KeyPermission {
			if isOfKind(p, write) {
				s := spanOf(p.Key, p.RangeEnd)
				tree.Insert(adt.NewBytesAffineInterval(s.from, s.to), struct{}{})
			}
		}
	}
	return tree.Contains(adt.NewBytesAffineInterval(want.from, want.to))
}

// sortPermissions sorts by key only. The order of permissions with equal keys depends on the sort
// algorithm, which must be the same as etcd's, because members compare the bytes of the stored row.
func sortPermissions(all []*authpb.Permission) { sort.Sort(byKey(all)) }

type byKey []*authpb.Permission

func (p byKey) Len() int           { return len(p) }
func (p byKey) Less(i, j int) bool { return bytes.Compare(p[i].Key, p[j].Key) < 0 }
func (p byKey) Swap(i, j int)      { p[i], p[j] = p[j], p[i] }
