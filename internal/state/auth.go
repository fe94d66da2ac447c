package state

import (
	"encoding/base64"
	"errors"
	"fmt"
	"iter"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/credential"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

// accesses yields the key ranges that a command reads or writes, in the order in which etcd checks
// them. It is the only code that determines which ranges a command touches. For a transaction it
// yields the ranges of both branches, at every nesting level. keysOf returns the keys of a lease.
func accesses(r *Request, keysOf func(lease.ID) iter.Seq[string]) iter.Seq[auth.Access] {
	return func(yield func(auth.Access) bool) {
		w := accessWalker{keysOf: keysOf, yield: yield}
		switch {
		case r.Put != nil:
			w.put(r.Put)
		case r.Txn != nil:
			w.txn(r.Txn)
		case r.DeleteRange != nil:
			d := r.DeleteRange
			_ = w.write(d.Key, d.RangeEnd) && (!d.PrevKv || w.read(d.Key, d.RangeEnd))
		case r.Range != nil:
			w.read(r.Range.Key, r.Range.RangeEnd)
		case r.LeaseRevoke != nil:
			w.lease(r.LeaseRevoke.ID)
		}
	}
}

// accessWalker passes accesses to yield. Its methods return false once yield has returned false.
type accessWalker struct {
	keysOf func(lease.ID) iter.Seq[string]
	yield  func(auth.Access) bool
	first  int64          // the first lease that was visited
	others map[int64]bool // the other visited leases; nil for most commands
}

func (w *accessWalker) read(key, end []byte) bool { return w.yield(auth.Access{Key: key, End: end}) }

func (w *accessWalker) write(key, end []byte) bool {
	return w.yield(auth.Access{Key: key, End: end, Write: true})
}

// lease yields a write access for each key of a lease, because revoking the lease deletes them.
// Each lease is visited only once, however many puts refer to it.
func (w *accessWalker) lease(id int64) bool {
	switch {
	case id == 0, id == w.first, w.others[id]:
		return true
	case w.first == 0:
		w.first = id
	case w.others == nil:
		w.others = map[int64]bool{id: true}
	default:
		w.others[id] = true
	}
	for key := range w.keysOf(lease.ID(id)) {
		if !w.yield(auth.Access{Key: []byte(key), Write: true, OfLease: true}) {
			return false
		}
	}
	return true
}

func (w *accessWalker) put(r *pb.PutRequest) bool {
	return w.write(r.Key, nil) && w.lease(r.Lease) && (!r.PrevKv || w.read(r.Key, nil))
}

func (w *accessWalker) txn(r *pb.TxnRequest) bool {
	for _, c := range r.Compare {
		if !w.read(c.Key, c.RangeEnd) {
			return false
		}
	}
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			if !w.op(op) {
				return false
			}
		}
	}
	return true
}

func (w *accessWalker) op(op *pb.RequestOp) bool {
	switch o := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return o.RequestRange == nil || w.read(o.RequestRange.Key, o.RequestRange.RangeEnd)
	case *pb.RequestOp_RequestPut:
		return o.RequestPut == nil || w.put(o.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		d := o.RequestDeleteRange
		return d == nil || (!d.PrevKv || w.read(d.Key, d.RangeEnd)) && w.write(d.Key, d.RangeEnd)
	case *pb.RequestOp_RequestTxn:
		return o.RequestTxn == nil || w.txn(o.RequestTxn)
	}
	return true
}

// Permit returns an error if the permissions in this view do not allow the caller to make the
// request.
func (v *View) Permit(c auth.Caller, r *Request) error {
	if !v.Users.Enabled() {
		return nil
	}
	return v.Users.Permit(c, accesses(r, func(id lease.ID) iter.Seq[string] {
		return keysToCheck(v.Users, c, v.Leases, v.Keys, id)
	}))
}

// PermitLeases returns an error unless the caller may read all keys of the given leases or, if
// write is set, write them.
func (v *View) PermitLeases(c auth.Caller, write bool, ids ...lease.ID) error {
	if v.Users.Admin(c) == nil {
		return nil // skip the keys, which may be numerous
	}
	return v.Users.Permit(c, func(yield func(auth.Access) bool) {
		for _, id := range ids {
			for key := range v.LeaseKeys(id) {
				if !yield(auth.Access{Key: []byte(key), Write: write, OfLease: true}) {
					return
				}
			}
		}
	})
}

// checkPermission is the authoritative permission check. It runs when a command is applied, for the
// user named in the entry. An entry without a user is rejected if it requires a permission.
func (m *Machine) checkPermission(r *Request) error {
	users := m.users.Now()
	if !users.Enabled() {
		return nil
	}
	c := auth.Caller{Name: r.Header.GetUsername(), Revision: r.Header.GetAuthRevision()}
	if needsAdmin(r) {
		return users.Admin(c)
	}
	switch {
	case r.AuthUserGet != nil:
		if err := users.Admin(c); err != nil && r.AuthUserGet.Name != c.Name {
			return err
		}
	case r.AuthRoleGet != nil:
		if err := users.Admin(c); err != nil && !users.Has(c.Name, r.AuthRoleGet.Role) {
			return err
		}
	}
	return users.Permit(c, accesses(r, func(id lease.ID) iter.Seq[string] {
		var keys *mvcc.View
		if m.keys.Unsettled() {
			keys = m.keys.View()
		}
		return keysToCheck(users, c, m.leases.Now(), keys, id)
	}))
}

// keysToCheck returns the keys of a lease whose write permission has to be checked individually. A
// lease may have millions of keys. As a shortcut, keysToCheck returns no keys if c may write the
// whole range from the lease's first key to its last.
func keysToCheck(users *auth.View, c auth.Caller, leases lease.View, keys *mvcc.View, id lease.ID) iter.Seq[string] {
	for first := range leases.Attached(id) {
		all := auth.Access{Key: []byte(first.Name()), End: []byte(leases.LastAttached(id).Name() + "\x00"), Write: true, OfLease: true}
		if users.Permit(c, slices.Values([]auth.Access{all})) != nil {
			return leaseKeys(leases, keys, id)
		}
		break
	}
	return func(func(string) bool) {}
}

// needsAdmin reports whether only an administrator may run a command.
func needsAdmin(r *Request) bool {
	return r.AuthEnable != nil || r.AuthDisable != nil ||
		r.AuthUserAdd != nil || r.AuthUserDelete != nil || r.AuthUserChangePassword != nil ||
		r.AuthUserGrantRole != nil || r.AuthUserRevokeRole != nil ||
		r.AuthRoleAdd != nil || r.AuthRoleDelete != nil ||
		r.AuthRoleGrantPermission != nil || r.AuthRoleRevokePermission != nil ||
		r.AuthUserList != nil || r.AuthRoleList != nil
}

// authenticate issues a token for a user whose password has already been verified. The request goes
// through the Raft log so that every member learns the token.
func (m *Machine) authenticate(index uint64, r *pb.InternalAuthenticateRequest) Outcome {
	users := m.users.Now()
	if !users.Enabled() {
		return Outcome{Err: auth.ErrNotEnabled}
	}
	if _, err := users.Password(r.Name); err != nil {
		return Outcome{Err: auth.ErrFailed}
	}
	if key, ok := TokenKeyOf(r); ok {
		m.users.OfferKey(key, m.batch)
	}
	// As in etcd, the token contains the index of the previous entry.
	token := fmt.Sprintf("%s.%d", r.SimpleToken, index-1)
	return Outcome{
		Reply:  &TokenReply{Revision: m.keys.Revision(), Token: token, AuthRevision: users.Revision()},
		Tokens: []TokenChange{{User: r.Name, Token: token}},
	}
}

// fieldTokenKey is a kvd extension field of InternalAuthenticateRequest. etcd ignores it, so etcd
// and kvd members can apply the same entry.
const fieldTokenKey = 52379

// SetTokenKey adds a token key to an authentication request.
func SetTokenKey(r *pb.InternalAuthenticateRequest, key auth.TokenKey) {
	r.ProtoReflect().SetUnknown(wire.AppendBytes(nil, fieldTokenKey, key.Encode()))
}

// TokenKeyOf returns the token key in a request. Requests from etcd have none.
func TokenKeyOf(r *pb.InternalAuthenticateRequest) (key auth.TokenKey, ok bool) {
	for unknown := wire.Read(r.ProtoReflect().GetUnknown()); unknown.Next(); {
		if unknown.IsBytes(fieldTokenKey) {
			return auth.DecodeTokenKey(unknown.Bytes)
		}
	}
	return key, false
}

// runAuthCommand runs a command that changes users or roles. It returns false for any other
// command.
func (m *Machine) runAuthCommand(r *Request) (out Outcome, known bool) {
	u := m.users
	rows := m.batch
	var err error
	switch {
	case r.AuthEnable != nil:
		err = u.Enable(rows)
	case r.AuthDisable != nil:
		if u.Disable(rows) {
			out.Tokens = []TokenChange{{}}
		}
	case r.AuthUserAdd != nil:
		err = m.addUser(r.AuthUserAdd)
	case r.AuthUserDelete != nil:
		err = u.DeleteUser(r.AuthUserDelete.Name, rows)
		out.Tokens = []TokenChange{{User: r.AuthUserDelete.Name}}
	case r.AuthUserChangePassword != nil:
		err = m.setPassword(r.AuthUserChangePassword)
		out.Tokens = []TokenChange{{User: r.AuthUserChangePassword.Name}}
	case r.AuthUserGrantRole != nil:
		err = u.GrantRole(r.AuthUserGrantRole.User, r.AuthUserGrantRole.Role, rows)
	case r.AuthUserRevokeRole != nil:
		err = u.RevokeRole(r.AuthUserRevokeRole.Name, r.AuthUserRevokeRole.Role, rows)
	case r.AuthRoleAdd != nil:
		err = u.AddRole(r.AuthRoleAdd.Name, rows)
	case r.AuthRoleDelete != nil:
		err = u.DeleteRole(r.AuthRoleDelete.Role, rows)
	case r.AuthRoleGrantPermission != nil:
		err = u.Grant(r.AuthRoleGrantPermission.Name, r.AuthRoleGrantPermission.Perm, rows)
	case r.AuthRoleRevokePermission != nil:
		p := r.AuthRoleRevokePermission
		err = u.Revoke(p.Role, p.Key, p.RangeEnd, rows)
	case r.AuthStatus != nil, r.AuthUserGet != nil, r.AuthRoleGet != nil, r.AuthUserList != nil, r.AuthRoleList != nil:
		// etcd members send these reads through the Raft log. They change nothing.
	default:
		return out, false
	}
	if err != nil {
		return Outcome{Err: err}, true
	}
	out.Reply = m.emptyReply()
	return out, true
}

func (m *Machine) addUser(r *pb.AuthUserAddRequest) error {
	var password []byte
	if r.Name != "" && !r.Options.GetNoPassword() {
		var err error
		if password, err = m.password(r.Password, r.HashedPassword); err != nil {
			return err
		}
	}
	return m.users.AddUser(r.Name, password, r.Options, m.batch)
}

func (m *Machine) setPassword(r *pb.AuthUserChangePasswordRequest) error {
	if _, known := m.users.Now().RolesOf(r.Name); !known {
		return auth.ErrUserNotFound
	}
	var password []byte
	if _, err := m.users.Now().Password(r.Name); !errors.Is(err, auth.ErrNoPassword) {
		if password, err = m.password(r.Password, r.HashedPassword); err != nil {
			return err
		}
	}
	return m.users.SetPassword(r.Name, password, m.batch)
}

// password returns the password hash to store. etcd before 3.5 writes the plaintext password to the
// Raft log, and each member hashes it with its own salt. As in etcd, such hashes differ between
// members, but they accept the same password.
func (m *Machine) password(plain, hashed string) ([]byte, error) {
	if plain != "" && hashed == "" {
		return credential.HashLegacyPassword(plain)
	}
	hash, err := base64.StdEncoding.DecodeString(hashed)
	if err != nil {
		return nil, auth.ErrNoPassword
	}
	return hash, nil
}
