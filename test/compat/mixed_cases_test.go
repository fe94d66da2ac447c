package compat

import (
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func txnOfRequests(requests ...proto.Message) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for _, request := range requests {
		r.Success = append(r.Success, oracle.Op(request))
	}
	return r
}

// This test backs the table in "Mixed clusters with etcd 3.5 and 3.6" of the compatibility reference.
func TestOlderEtcdDivergesOnlyAsDocumented(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	activate := func(kind pb.AlarmType) op {
		return maintenance("Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 77, Alarm: kind})
	}
	noSpace, corrupt := activate(pb.AlarmType_NOSPACE), activate(pb.AlarmType_CORRUPT)
	txn := func(requests ...proto.Message) op { return kv("Txn", txnOfRequests(requests...)) }
	// ann may read and write a, may only write c, and has no permission for z.
	a, c, z := []byte("a"), []byte("c"), []byte("z")
	deleteZ := kv("DeleteRange", &pb.DeleteRangeRequest{Key: z})
	for name, tc := range map[string]struct {
		before    []op
		user      string
		request   op
		appliedBy string // a prefix of the names of the releases that apply the request
	}{
		"a range at a future revision":    {nil, "root", txn(&pb.PutRequest{Key: a}, &pb.RangeRequest{Key: a, Revision: 1000}), "3."},
		"a range without permission":      {nil, "ann", txn(&pb.PutRequest{Key: a}, &pb.RangeRequest{Key: z}), "3."},
		"two types of alarm":              {[]op{corrupt, noSpace}, "root", deleteZ, "3.5"},
		"prev_kv without permission":      {nil, "ann", txn(&pb.PutRequest{Key: c, PrevKv: true}), "3.5.16"},
		"a lease without permission":      {nil, "ann", txn(&pb.PutRequest{Key: a, Lease: 1}), "3.5.16"},
		"a nested put without permission": {nil, "ann", txn(txnOfRequests(&pb.PutRequest{Key: z})), "3.5.16"},
		"a nested put without space":      {[]op{noSpace}, "root", txn(txnOfRequests(&pb.PutRequest{Key: a})), "3.5.16"},
		"no permission during an alarm":   {[]op{noSpace}, "ann", deleteZ, "3.5.16"},
	} {
		for _, old := range oracle.OlderEtcds() {
			t.Run(name+"/"+old.Name, func(t *testing.T) {
				t.Parallel()
				p := newMixedPair(t, old)
				p.setUp(lease("LeaseGrant", &pb.LeaseGrantRequest{ID: 1, TTL: 3600}))
				p.setUp(kv("Put", &pb.PutRequest{Key: z, Lease: 1}))
				for _, o := range tc.before {
					p.setUp(o)
				}
				if a := p.send(mixedOp{tc.request, viaKvd, tc.user}); a.msg != nil {
					t.Fatalf("kvd accepted the request: %s", a)
				}
				if d, want := p.compare(keysQuery()), strings.HasPrefix(old.Name, tc.appliedBy); (d != nil) != want {
					t.Errorf("etcd applied the request: %t, want %t; %v", d != nil, want, d)
				}
			})
		}
	}
}

// etcd 3.5 and 3.6 accept names that are not valid UTF-8, and write them to the Raft log.
func TestKvdAppliesNamesThatAreNotUTF8(t *testing.T) {
	t.Parallel()
	const latin1 = "J\xf6rg"
	withStrings := func(method string, values ...string) op {
		o := op{method: "/etcdserverpb.Auth/" + method}
		for i, value := range values {
			o.raw = protowire.AppendString(protowire.AppendTag(o.raw, protowire.Number(i+1), protowire.BytesType), value)
		}
		return o
	}
	p := newMixedPair(t, oracle.OlderEtcds()[1])
	p.setUp(authOp("AuthDisable", &pb.AuthDisableRequest{})) // A raw request has no token.
	for _, o := range []op{
		withStrings("UserGet", latin1),
		withStrings("UserAdd", latin1, "secret"),
		withStrings("RoleAdd", latin1),
		withStrings("UserGrantRole", latin1, latin1),
		withStrings("UserGrantRole", "ann", latin1),
		withStrings("UserGrantRole", "ann", "bob"),
		withStrings("UserChangePassword", latin1, "another secret"),
	} {
		p.sides[viaEtcd].send(o)
	}
	p.restart(viaKvd)
	if d := p.compare(allQueries()...); d != nil {
		t.Error(d)
	}
	p.compareRows()
	rows := p.sides[viaKvd].member.AuthRows(t)
	if slices.ContainsFunc([]string{"authUsers " + latin1, "authRoles " + latin1}, func(key string) bool { return rows[key] == "" }) {
		t.Errorf("the user or the role is missing: %q", rows)
	}
}
