package compat

import (
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/test/oracle"
)

func grantPermission(role string, kind authpb.Permission_Type, key, end string) op {
	return authOp("RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{
		Name: role, Perm: &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)},
	})
}

// A mixedGenerator makes requests that go through the Raft log, for a mixedPair.
type mixedGenerator struct {
	generator
	old        oracle.OlderEtcd
	learnerURL string // no member is ever started there
	learner    uint64 // the ID of the last learner that was added
}

func (g *mixedGenerator) next() mixedOp {
	o := mixedOp{via: g.IntN(2), user: []string{"root", "root", "root", "ann", "ann", "ann", "bob", "bob", "bob", ""}[g.IntN(10)]}
	admin := !g.one(6)
	switch n := g.IntN(100); {
	case len(g.model.alarms) > 0 && g.one(8):
		o.op = g.silence()
	case n < 20:
		o.op, admin = kv("Put", g.put()), false
	case n < 28:
		o.op, admin = kv("DeleteRange", g.deleteRange()), false
	case n < 65:
		o.op, admin = kv("Txn", g.txn(2)), false
	case n < 71:
		o.op, admin = g.leaseGrant(), false
	case n < 75:
		o.op, admin = lease("LeaseRevoke", &pb.LeaseRevokeRequest{ID: g.lease()}), false
	case n < 78:
		o.op = g.compact()
	case n < 80:
		o.op = g.activateAlarm()
	case n < 82:
		o.op = g.changeMembers()
	default:
		o.op = g.changeAuth()
	}
	if admin {
		o.user = "root"
	}
	g.avoidKnownDifferences(&o)
	if g.one(8) {
		g.encodeUnusually(o.req)
	}
	return o
}

// learn updates the model. An alarm counts as active even if its activation has no response.
func (g *mixedGenerator) learn(o op, a answer) {
	g.model.learn(o, a)
	if r, ok := o.req.(*pb.AlarmRequest); ok {
		if key := (alarm{r.MemberID, r.Alarm}); r.Action == pb.AlarmRequest_ACTIVATE {
			g.model.alarms[key] = true
		} else if a.msg != nil {
			delete(g.model.alarms, key)
		}
	}
	if r, ok := a.msg.(*pb.MemberAddResponse); ok {
		g.learner = r.Member.ID
	}
}

// activateAlarm never names a real member, because kvd would then reject reads.
func (g *mixedGenerator) activateAlarm() op {
	r := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 77 + g.Uint64N(2), Alarm: pb.AlarmType_NOSPACE}
	if g.one(3) {
		r.Alarm = pb.AlarmType_CORRUPT
	}
	for active := range g.model.alarms {
		if g.old.Line == "3.5" { // It enforces only one type of alarm at a time, so all have the same type.
			r.Alarm = active.kind
		}
	}
	return maintenance("Alarm", r)
}

func (g *mixedGenerator) changeMembers() op {
	switch g.IntN(5) {
	case 0:
		return cluster("MemberPromote", &pb.MemberPromoteRequest{ID: 5})
	case 1, 2:
		return cluster("MemberRemove", &pb.MemberRemoveRequest{ID: g.learner})
	default:
		return cluster("MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{g.learnerURL}, IsLearner: true})
	}
}

// changeAuth changes or reads users and roles. The user root keeps its password and its role.
func (g *mixedGenerator) changeAuth() op {
	names := []string{"ann", "bob", "eve", "eve", "eve", ""}
	user, role := names[g.IntN(len(names))], names[g.IntN(len(names))]
	key, end := g.interval()
	switch g.IntN(16) {
	case 0, 1:
		r := &pb.AuthUserAddRequest{Name: user, Password: passwordOf(user)}
		if g.one(3) {
			r.Options = &authpb.UserAddOptions{NoPassword: user == "eve"}
		}
		return authOp("UserAdd", r)
	case 2:
		return authOp("UserDelete", &pb.AuthUserDeleteRequest{Name: names[2+g.IntN(len(names)-2)]})
	case 3:
		return authOp("UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: user, Password: passwordOf(user)})
	case 4, 5:
		return authOp("UserGrantRole", &pb.AuthUserGrantRoleRequest{User: user, Role: role})
	case 6:
		return authOp("UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: user, Role: role})
	case 7, 8:
		return authOp("RoleAdd", &pb.AuthRoleAddRequest{Name: role})
	case 9:
		return authOp("RoleDelete", &pb.AuthRoleDeleteRequest{Role: names[2+g.IntN(len(names)-2)]})
	case 10, 11:
		return grantPermission(role, authpb.Permission_Type(g.IntN(4)), string(key), string(end))
	case 12:
		return authOp("RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: role, Key: key, RangeEnd: end})
	case 13:
		return authOp("UserGet", &pb.AuthUserGetRequest{Name: user})
	default:
		if g.one(4) {
			return authOp("AuthDisable", &pb.AuthDisableRequest{})
		}
		return authOp("AuthEnable", &pb.AuthEnableRequest{})
	}
}

// avoidKnownDifferences changes a request that etcd is known to apply differently.
func (g *mixedGenerator) avoidKnownDifferences(o *mixedOp) {
	unpatched := g.old.Name == "3.5.16"
	if unpatched && len(g.model.alarms) > 0 {
		o.user = "root"
	}
	if r, ok := o.req.(*pb.CompactionRequest); ok && r.Revision <= 0 {
		r.Revision = 1 // etcd would respond to HashKV with the hash of revision 0 from then on.
	}
	if _, ok := o.req.(*pb.MemberPromoteRequest); ok && unpatched {
		o.via = viaKvd // etcd would forward it without the token, and retry until it times out.
	}
	r, ok := o.req.(*pb.TxnRequest)
	if !ok {
		return
	}
	if unpatched {
		o.user = "root"
	}
	for _, branch := range []*[]*pb.RequestOp{&r.Success, &r.Failure} {
		*branch = slices.DeleteFunc(*branch, func(one *pb.RequestOp) bool {
			read := one.GetRequestRange()
			return read != nil && (o.user != "root" || read.Revision != 0) || unpatched && len(g.model.alarms) > 0 && one.GetRequestTxn() != nil
		})
	}
	// etcd crashes after a compaction if a transaction deleted an open-ended range and put a key in it.
	eachOp(r, func(one *pb.RequestOp) {
		if d := one.GetRequestDeleteRange(); string(d.GetRangeEnd()) == "\x00" {
			d.RangeEnd = []byte("z")
		}
		// etcd 3.5 proposes an invalid sort target without checking it, and crashes when it applies the entry.
		_, validTarget := pb.RangeRequest_SortTarget_name[int32(one.GetRequestRange().GetSortTarget())]
		if !validTarget && g.old.Line == "3.5" && o.via == viaEtcd {
			one.GetRequestRange().SortTarget = pb.RangeRequest_KEY
		}
	})
}

// eachOp visits the operations of a transaction at all levels.
func eachOp(r *pb.TxnRequest, visit func(*pb.RequestOp)) {
	for _, one := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
		visit(one)
		eachOp(one.GetRequestTxn(), visit)
	}
}

// encodeUnusually appends fields that Go's encoder never writes, but that other encoders may.
func (g *mixedGenerator) encodeUnusually(req proto.Message) {
	switch r := req.(type) {
	case *pb.DeleteRangeRequest:
		if len(r.RangeEnd) == 0 {
			appendField(r, 2, nil)
			return
		}
	case *pb.TxnRequest:
		for _, c := range r.Compare {
			if len(c.RangeEnd) == 0 {
				appendField(c, 64, nil)
			}
		}
		eachOp(r, func(one *pb.RequestOp) {
			if d := one.GetRequestDeleteRange(); d != nil && len(d.RangeEnd) == 0 {
				appendField(d, 2, nil)
			}
			if one.GetRequestPut() != nil && g.one(3) { // The operation repeats its request with another key.
				appendField(one, 2, protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), "b/again"))
			}
		})
		return
	}
	// No request has a fixed32 field. Field 1 thus has the wrong type, and field 99 is unknown.
	number := []protowire.Number{1, 99}[g.IntN(2)]
	req.ProtoReflect().SetUnknown(protowire.AppendFixed32(protowire.AppendTag(nil, number, protowire.Fixed32Type), 7))
}

// appendField makes the encoding of m end with a length-delimited field, even an empty one.
func appendField(m proto.Message, number protowire.Number, value []byte) {
	m.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value))
}
