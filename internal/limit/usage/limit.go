package usage

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Kind is the resource that a limit applies to. The values are persisted, so they must not change.
type Kind string

// The kinds of limits. Keys and Bytes count all keys under a prefix in the cluster, regardless of
// which user wrote them. The other kinds apply to each user of the role, on each member.
const (
	Keys        Kind = "keys"
	Bytes       Kind = "bytes"
	Writes      Kind = "writes-per-second"
	Connections Kind = "connections"
	Watches     Kind = "watches"
	Leases      Kind = "leases"
)

// History limits the bytes that a role has written since the last compaction. It cannot be set and
// is not stored. It applies to every role with a Keys, Bytes or Writes limit, and each member
// derives its value from its free space.
const History Kind = "history"

// Kinds returns all kinds that can be set.
func Kinds() []Kind { return []Kind{Keys, Bytes, Writes, Connections, Watches, Leases} }

// HasPrefix reports whether limits of this kind apply to the keys under a prefix.
func (k Kind) HasPrefix() bool { return k == Keys || k == Bytes }

// Limit is one resource limit of a role.
type Limit struct {
	Kind   Kind   `json:"kind"`
	Value  int64  `json:"value"`
	Prefix string `json:"prefix,omitempty"` // only for Keys and Bytes; empty means all keys
}

// String formats the limit with the kind=value syntax of kvctl.
func (l Limit) String() string {
	if l.Prefix == "" {
		return fmt.Sprintf("%s=%d", l.Kind, l.Value)
	}
	return fmt.Sprintf("%s=%d below %q", l.Kind, l.Value, l.Prefix)
}

// A limit is stored as a permission of its role that grants nothing. The permission has a type that
// etcd does not use, and its key encodes the limit. internal/api/DESIGN.md explains why.
const (
	PermissionType = 100
	keyStart       = "kvd-limit:"
)

// Key returns the key of the permission that stores the limit.
func (l Limit) Key() string { return fmt.Sprintf("%s%s=%d:%s", keyStart, l.Kind, l.Value, l.Prefix) }

// IsKey reports whether a permission key has the form of a limit, even of a kind that this version
// does not know.
func IsKey(key []byte) bool {
	setting, ok := strings.CutPrefix(string(key), keyStart)
	return ok && strings.Contains(setting, "=")
}

// Parse returns the limit that a permission stores. It returns false for other permissions, and for
// limits that this version does not know.
func Parse(permissionType int32, key []byte) (l Limit, ok bool) {
	l, ok = decode(permissionType, key)
	return l, ok && l.check() == nil
}

// decode is like Parse, but does not validate the limit.
func decode(permissionType int32, key []byte) (l Limit, ok bool) {
	if permissionType != PermissionType {
		return Limit{}, false
	}
	setting, prefix, _ := strings.Cut(strings.TrimPrefix(string(key), keyStart), ":")
	kind, number, _ := strings.Cut(setting, "=")
	value, err := strconv.ParseInt(number, 10, 64)
	l = Limit{Kind: Kind(kind), Value: value, Prefix: prefix}
	return l, err == nil && slices.Contains(Kinds(), l.Kind) && l.Key() == string(key)
}

// check validates a limit in isolation.
func (l Limit) check() error {
	switch {
	case !slices.Contains(Kinds(), l.Kind):
		return fmt.Errorf("unknown limit %q", l.Kind)
	case l.Prefix != "" && !l.Kind.HasPrefix():
		return fmt.Errorf("%s cannot have a prefix: only %s and %s can", l.Kind, Keys, Bytes)
	case l.Value < 0:
		return fmt.Errorf("%v is negative", l)
	case l.Value == 0 && (l.Kind == Writes || l.Kind == Connections):
		return fmt.Errorf("%v would reject every request; revoke the role's permissions instead", l)
	}
	return nil
}

// Check returns an error if one of a role's limits is invalid, or can never be reached because of
// another limit.
func Check(limits []Limit) error {
	for _, l := range limits {
		if err := l.check(); err != nil {
			return err
		}
		for _, outer := range limits {
			if err := l.checkWithin(outer); err != nil {
				return err
			}
		}
	}
	return nil
}

// CheckGrant is like Check, but for one permission that is being added to a role. The stored
// argument holds the role's current limits. CheckGrant ignores those that have the same prefix as
// the new limit, because a client grants a prefix's new limits before it revokes the old ones.
func CheckGrant(permissionType int32, key []byte, stored []Limit) error {
	if permissionType != PermissionType && IsKey(key) { // the permission would overwrite the limit
		return fmt.Errorf("%q is the key of a limit, and cannot have an ordinary permission: change limits with \"kvctl role limit\"", key)
	}
	l, ok := decode(permissionType, key)
	if !ok {
		return nil
	}
	err := l.check()
	for _, other := range stored {
		if other.Prefix != l.Prefix {
			err = cmp.Or(err, l.checkWithin(other), other.checkWithin(l))
		}
	}
	return err
}

// checkWithin returns an error if outer counts everything that l counts and makes l unreachable.
func (l Limit) checkWithin(outer Limit) error {
	switch {
	case !strings.HasPrefix(l.Prefix, outer.Prefix):
	case l.Kind == outer.Kind && l.Value > outer.Value:
		return fmt.Errorf("%v contradicts %v, which covers the same resource with a lower limit", l, outer)
	case l.Kind == Keys && outer.Kind == Bytes && l.Value > outer.Value/int64(max(len(l.Prefix), 1)):
		return fmt.Errorf("%v contradicts %v: the names of that many keys already exceed the byte limit", l, outer)
	}
	return nil
}

// permission is the API's representation of a role's permission.
type permission[T ~int32] interface {
	GetPermType() T
	GetKey() []byte
}

// LimitsIn returns the limits among the permissions of a role.
func LimitsIn[T ~int32, P permission[T]](permissions []P) (limits []Limit) {
	for _, p := range permissions {
		if l, ok := Parse(int32(p.GetPermType()), p.GetKey()); ok {
			limits = append(limits, l)
		}
	}
	return limits
}

// SameSubject reports whether other has the same kind and prefix as l.
func (l Limit) SameSubject(other Limit) bool { return other.Kind == l.Kind && other.Prefix == l.Prefix }
