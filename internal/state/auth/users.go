package auth

import (
	"bytes"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/storage/store"
)

// The methods that modify users retain their arguments, so the caller must not modify those
// afterward. A method that returns an error has changed nothing.
//
// As in etcd, a grant keeps the fields of a record that this version does not know, whereas a revocation or a new
// password drops them. The Hash RPC covers these rows, so they must equal those of an etcd member byte for byte.

// AddUser adds a user. Options may be nil; with no_password the password is not stored.
func (us *Users) AddUser(name string, password []byte, options *authpb.UserAddOptions, rows *store.Batch) error {
	if err := checkNewName(name, ErrUserEmpty); err != nil {
		return err
	}
	if _, exists := us.current.users.Get(name); exists {
		return ErrUserExists
	}
	if options == nil {
		options = &authpb.UserAddOptions{}
	}
	if options.NoPassword {
		password = nil
	}
	us.setUser(&authpb.User{Name: []byte(name), Password: password, Options: options}, rows)
	us.commit(rows)
	return nil
}

func checkNewName(name string, empty error) error {
	switch {
	case name == "":
		return empty
	case len(name) > MaxName:
		return fmt.Errorf("%w: %d bytes, at most %d", ErrNameTooLong, len(name), MaxName)
	}
	return nil
}

// DeleteUser removes a user.
func (us *Users) DeleteUser(name string, rows *store.Batch) error {
	if us.current.enabled && name == Root {
		return ErrManagement
	}
	if _, ok := us.current.users.Delete(name); !ok {
		return ErrUserNotFound
	}
	rows.Delete(store.AuthUsers, []byte(name))
	us.commit(rows)
	return nil
}

// SetPassword replaces a user's password. A user that was created with no_password remains without
// one.
func (us *Users) SetPassword(name string, password []byte, rows *store.Batch) error {
	u, ok := us.current.users.Get(name)
	if !ok {
		return ErrUserNotFound
	}
	if u.record.Options.GetNoPassword() {
		password = nil
	}
	us.setUser(&authpb.User{Name: []byte(name), Password: password, Roles: u.record.Roles, Options: u.record.Options}, rows)
	us.commit(rows)
	return nil
}

// GrantRole gives a user a role. It changes nothing if the user has the role already.
func (us *Users) GrantRole(name, role string, rows *store.Batch) error {
	u, ok := us.current.users.Get(name)
	if !ok {
		return ErrUserNotFound
	}
	if _, ok := us.current.roles.Get(role); !ok && role != Root {
		return ErrRoleNotFound
	}
	if slices.Contains(u.record.Roles, role) {
		return nil
	}
	changed := proto.CloneOf(u.record)
	changed.Roles = append(changed.Roles, role)
	slices.Sort(changed.Roles)
	us.setUser(changed, rows)
	us.commit(rows)
	return nil
}

// RevokeRole revokes a role from a user.
func (us *Users) RevokeRole(name, role string, rows *store.Batch) error {
	if us.current.enabled && name == Root && role == Root {
		return ErrManagement
	}
	u, ok := us.current.users.Get(name)
	if !ok {
		return ErrUserNotFound
	}
	changed, had := u.without(role)
	if !had {
		return ErrRoleNotGranted
	}
	us.setUser(changed, rows)
	us.commit(rows)
	return nil
}

// without returns the user's record without a role and without unknown fields, and whether the user had the role.
func (u *user) without(role string) (*authpb.User, bool) {
	roles := slices.DeleteFunc(slices.Clone(u.record.Roles), func(r string) bool { return r == role })
	changed := &authpb.User{Name: u.record.Name, Password: u.record.Password, Options: u.record.Options, Roles: roles}
	return changed, len(roles) < len(u.record.Roles)
}

// setUser stores a record. The caller commits it.
func (us *Users) setUser(record *authpb.User, rows *store.Batch) {
	u := newUser(record)
	u.since = us.current.revision + 1
	u.created = u.since
	if before, ok := us.current.users.Get(string(record.Name)); ok {
		u.created = before.created
		if bytes.Equal(before.record.Password, record.Password) {
			u.since = before.since
		}
	}
	us.current.users.Set(string(record.Name), u)
	rows.Put(store.AuthUsers, record.Name, encodeUser(record))
}

// fieldUserRoles is the field of authpb.User that lists its roles. encodeUser and DecodeUser handle
// it separately, because etcd up to 3.6 accepts role names that package proto rejects as invalid
// UTF-8.
const fieldUserRoles = 3

func encodeUser(record *authpb.User) []byte {
	row := mustMarshal(&authpb.User{Name: record.Name, Password: record.Password})
	for _, role := range record.Roles {
		row = wire.AppendBytes(row, fieldUserRoles, []byte(role))
	}
	row = append(row, mustMarshal(&authpb.User{Options: record.Options})...)
	return append(row, record.ProtoReflect().GetUnknown()...)
}

// DecodeUser decodes a row of the authUsers bucket. Its role names need not be valid UTF-8.
func DecodeUser(row []byte) (*authpb.User, error) {
	record := &authpb.User{}
	r := wire.Read(row)
	for r.Next() {
		if r.IsBytes(fieldUserRoles) {
			record.Roles = append(record.Roles, string(r.Bytes))
		} else if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(r.Raw(), record); err != nil {
			return nil, err
		}
	}
	return record, r.Err()
}

// mustMarshal encodes a record. The record was decoded from valid data, so it can be
// encoded.
func mustMarshal(m proto.Message) []byte {
	row, err := proto.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("auth: encode %v: %v", m, err))
	}
	return row
}

// Users returns the names of all users, in order.
func (v *View) Users() []string { return v.users.Keys() }

// Exists reports whether there is such a user.
func (v *View) Exists(name string) bool {
	_, ok := v.users.Get(name)
	return ok
}

// RolesOf returns the roles of a user, in order. The caller must not change them.
func (v *View) RolesOf(name string) (roles []string, ok bool) {
	u, ok := v.users.Get(name)
	if !ok {
		return nil, false
	}
	return u.record.Roles, true
}

// SameSince reports whether a user has existed continuously, with the same password, since the
// given auth revision. It returns false for a revision from before the users were loaded, because
// that history is unknown.
func (v *View) SameSince(revision uint64, name string) bool {
	u, ok := v.users.Get(name)
	return ok && revision >= max(u.since, v.since)
}

// CreatedAfter reports whether a user is known to have been added after the given auth revision.
func (v *View) CreatedAfter(revision uint64, name string) bool {
	u, ok := v.users.Get(name)
	return ok && u.created > revision
}

// SameAs is like SameSince for the revision of an earlier view. If the history since then is unknown,
// as it is after a snapshot, it compares the password hashes, which are salted.
func (v *View) SameAs(earlier *View, name string) bool {
	if earlier.revision >= v.since || earlier.revision < v.disabledAt {
		return v.SameSince(earlier.revision, name)
	}
	before, _ := earlier.Password(name)
	now, err := v.Password(name)
	return err == nil && len(now) > 0 && slices.Equal(before, now)
}

// Password returns a user's stored password hash, which the caller must not modify. It returns
// ErrFailed for an unknown user, and ErrNoPassword for a user without a password.
func (v *View) Password(name string) ([]byte, error) {
	u, ok := v.users.Get(name)
	switch {
	case !ok:
		return nil, ErrFailed
	case u.record.Options.GetNoPassword():
		return nil, ErrNoPassword
	}
	return u.record.Password, nil
}
