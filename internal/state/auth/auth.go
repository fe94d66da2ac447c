// Package auth stores the cluster's users and roles and implements role-based access control
// (RBAC): it decides which key ranges a caller may read or write, and whether the caller is an
// administrator. It does not authenticate callers. It receives user names, and treats passwords as
// opaque bytes.
//
// The package uses no clock, randomness or goroutines. Only the state machine may modify Users, and
// any goroutine may use a View.
package auth

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tidwall/btree"
	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/storage/store"
)

// Errors for rejected requests and for rejected changes to users and roles.
var (
	ErrNotEnabled           = errors.New("authentication is not enabled")
	ErrRootUserMissing      = errors.New("root user does not exist")
	ErrRootRoleMissing      = errors.New("root user does not have root role")
	ErrUserExists           = errors.New("user name already exists")
	ErrUserEmpty            = errors.New("user name is empty")
	ErrUserNotFound         = errors.New("user name not found")
	ErrRoleExists           = errors.New("role name already exists")
	ErrRoleNotFound         = errors.New("role name not found")
	ErrRoleEmpty            = errors.New("role name is empty")
	ErrPermissionNotGiven   = errors.New("permission not given")
	ErrRoleNotGranted       = errors.New("role is not granted to the user")
	ErrPermissionNotGranted = errors.New("permission is not granted to the role")
	// ErrManagement means that a change is invalid or would lock out every administrator.
	ErrManagement = errors.New("invalid auth management")
	// ErrDenied means that the caller lacks a required permission.
	ErrDenied = errors.New("permission denied")
	// ErrOldRevision means that users and roles have changed since the caller
	// was last authenticated.
	ErrOldRevision = errors.New("revision of auth store is old")
	// ErrFailed means that the name or the password is wrong.
	ErrFailed = errors.New("authentication failed, invalid user ID or password")
	// ErrNoPassword means that the user has no password to log in with.
	ErrNoPassword = errors.New("authentication failed, password was given for no password user")
	// ErrNameTooLong means that a name exceeds MaxName.
	ErrNameTooLong = errors.New("name is too long")
)

// Root is the name of the user that must exist, and of the role that may do everything.
const Root = "root"

// MaxName is the maximum length of a user or role name in bytes, which is bbolt's limit for a key.
const MaxName = 32768

// Keys in the auth bucket.
const (
	enabledKey  = "authEnabled"
	revisionKey = "authRevision"
)

// View is an immutable snapshot of the users and roles. It is safe for concurrent use.
type View struct {
	enabled    bool
	revision   uint64
	users      *btree.Map[string, *user]
	roles      *btree.Map[string, *role]
	limits     map[string][]Limit // by user name; set only in views that Users.View returns
	keys       []TokenKey         // copied on write
	since      uint64             // revision at load time, or when authentication was last disabled
	disabledAt uint64             // revision that last disabled authentication; 0 if that was before loading
	wasEnabled bool               // the store has the row enabledKey, which only Enable and Disable write
}

// Users holds the users and roles.
type Users struct {
	current    View
	roleLimits map[string][]Limit // by role name; only roles that have limits
	minKeyTime int64              // token keys must be newer than this; Unix seconds
	lastView   *View              // cached result of View; nil after a change
}

// user is a stored user. It is immutable; a change replaces it.
type user struct {
	record  *authpb.User
	admin   bool   // has the root role
	since   uint64 // revision that set the password; 0 if that was before loading
	created uint64 // revision that added the user; 0 likewise
}

// role is a stored role with the key ranges that it grants. It is immutable; a change replaces it.
type role struct {
	record *authpb.Role
	read   spans
	write  spans
}

func newUser(record *authpb.User) *user {
	return &user{record: record, admin: slices.Contains(record.Roles, Root)}
}

func newRole(record *authpb.Role) *role {
	return &role{
		record: record,
		read:   mergedSpans(record.KeyPermission, false),
		write:  mergedSpans(record.KeyPermission, true),
	}
}

// Load reads the users and roles. In a new store authentication is disabled and the
// revision is 0.
func Load(r store.Reader) (*Users, error) {
	us := &Users{
		current:    View{users: btree.NewMap[string, *user](8), roles: btree.NewMap[string, *role](8)},
		roleLimits: map[string][]Limit{},
	}
	switch v := r.Value(store.Auth, []byte(enabledKey)); {
	case len(v) == 0:
	case len(v) == 1 && v[0] <= 1:
		us.current.enabled = v[0] == 1
		us.current.wasEnabled = true
	default:
		return nil, fmt.Errorf("load auth: row %s holds %x, want 00 or 01", enabledKey, v)
	}
	if v := r.Value(store.Auth, []byte(revisionKey)); v != nil {
		if len(v) != 8 {
			return nil, fmt.Errorf("load auth: row %s has %d bytes, want 8", revisionKey, len(v))
		}
		us.current.revision = binary.BigEndian.Uint64(v)
		us.current.since = us.current.revision
	}
	if err := us.loadUsers(r); err != nil {
		return nil, err
	}
	if err := us.loadRoles(r); err != nil {
		return nil, err
	}
	return us, us.loadTokenKeys(r)
}

func (us *Users) loadUsers(r store.Reader) (err error) {
	r.Scan(store.AuthUsers, nil, nil, func(key, value []byte) bool {
		var record *authpb.User
		if record, err = DecodeUser(value); err != nil {
			err = fmt.Errorf("load user %q: %w", key, err)
			return false
		}
		us.current.users.Set(string(key), newUser(record))
		return true
	})
	return err
}

func (us *Users) loadRoles(r store.Reader) (err error) {
	r.Scan(store.AuthRoles, nil, nil, func(key, value []byte) bool {
		record := &authpb.Role{}
		if err = proto.Unmarshal(value, record); err != nil {
			err = fmt.Errorf("load role %q: %w", key, err)
			return false
		}
		us.current.roles.Set(string(key), newRole(record))
		us.indexLimits(string(key), record.KeyPermission)
		return true
	})
	return err
}

// Begin sets the auth revision of a new database to 1, as etcd does when it first starts.
func (us *Users) Begin(rows *store.Batch) {
	if us.current.revision == 0 {
		us.commit(rows)
	}
}

// Now returns a live view that reflects later changes. Only the goroutine that modifies Users may
// use it.
func (us *Users) Now() *View { return &us.current }

// View returns an immutable snapshot of the users and roles.
func (us *Users) View() *View {
	if us.lastView == nil {
		view := us.current
		view.users = us.current.users.Copy()
		view.roles = us.current.roles.Copy()
		view.limits = us.userLimits()
		us.lastView = &view
	}
	return us.lastView
}

// commit increments the auth revision after a change.
func (us *Users) commit(rows *store.Batch) {
	us.lastView = nil
	us.current.revision++
	rows.Put(store.Auth, []byte(revisionKey), binary.BigEndian.AppendUint64(nil, us.current.revision))
}

// Enable enables authentication. The root user must exist and have the root role; the
// role itself need not exist.
func (us *Users) Enable(rows *store.Batch) error {
	if us.current.enabled {
		return nil
	}
	u, ok := us.current.users.Get(Root)
	switch {
	case !ok:
		return ErrRootUserMissing
	case !u.admin:
		return ErrRootRoleMissing
	}
	us.current.enabled = true
	us.current.wasEnabled = true
	us.lastView = nil
	rows.Put(store.Auth, []byte(enabledKey), []byte{1})
	return nil
}

// Disable disables authentication. It reports whether it was enabled.
func (us *Users) Disable(rows *store.Batch) bool {
	if !us.current.enabled {
		return false
	}
	us.current.enabled = false
	rows.Put(store.Auth, []byte(enabledKey), []byte{0})
	us.dropKeys(rows)
	us.commit(rows)
	us.current.since = us.current.revision
	us.current.disabledAt = us.current.revision
	return true
}

// Enabled reports whether authentication is enabled.
func (v *View) Enabled() bool { return v.enabled }

// WasEnabled reports whether authentication is enabled or has ever been.
func (v *View) WasEnabled() bool { return v.wasEnabled }

// Revision returns the auth revision, which counts the changes to users and roles. It is 0 in a new
// database.
func (v *View) Revision() uint64 { return v.revision }
