package api

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/usage"
	"kvd/internal/testkit"
)

// addTenant adds a user, with a role of the same name that may write ten keys below "a".
func (u *withUsers) addTenant(name string) {
	t := u.t
	testkit.Value(u.users.UserAdd(u.root, &pb.AuthUserAddRequest{Name: name, Password: name + "pw"}))(t)
	testkit.Value(u.users.RoleAdd(u.root, &pb.AuthRoleAddRequest{Name: name}))(t)
	role := testkit.Value(u.users.RoleGet(u.root, &pb.AuthRoleGetRequest{Role: "r"}))(t)
	testkit.Value(u.users.RoleGrantPermission(u.root, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: role.Perm[0]}))(t)
	testkit.Value(u.users.UserGrantRole(u.root, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))(t)
	u.limit(name, usage.Keys, 10, "a")
}

func TestALimitedRoleCannotFillAQuotaWithHistory(t *testing.T) {
	const valueBytes = 100_000
	longKey := func(i int) []byte { return fmt.Append(nil, "a/", i, strings.Repeat("k", 2000)) }
	for name, c := range map[string]struct {
		o      Options
		option string
		write  func(u *withUsers, kv pb.KVClient, i int) error
	}{
		"rewrites": {Options{QuotaBytes: 8 << 20}, "quota-backend-bytes (8388608)", func(u *withUsers, _ pb.KVClient, _ int) error {
			return u.put(u.ann, "a/state", valueBytes)
		}},
		"rewrites without a value": {Options{QuotaBytes: 8 << 20}, "quota-backend-bytes (8388608)", func(u *withUsers, kv pb.KVClient, _ int) error {
			_, err := kv.Put(u.ann, &pb.PutRequest{Key: []byte("a/state"), IgnoreValue: true})
			testkit.Must(u.t, u.member.Flush(u.ann)) // The fake estimates pending bytes from the request.
			return err
		}},
		"keys that come and go": {Options{Index: IndexLimits{Quota: 256 << 10}}, "quota-index-bytes (262144)", func(u *withUsers, kv pb.KVClient, i int) error {
			_, err := kv.Put(u.ann, &pb.PutRequest{Key: longKey(i)})
			testkit.Value(kv.DeleteRange(u.ann, &pb.DeleteRangeRequest{Key: longKey(i)}))(u.t)
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			u := serveUsers(t, c.o)
			kv := pb.NewKVClient(u.conn)
			u.addTenant("bob")
			u.limit("r", usage.Keys, 10, "a/")
			u.limit("r", usage.Bytes, 1<<20, "a/")
			testkit.Must(t, u.put(u.ann, "a/state", valueBytes))
			var err error
			writes := 0
			for ; err == nil && writes < 500; writes++ {
				err = c.write(u, kv, writes)
			}
			testkit.Contains(t, fmt.Sprint(err), "the limit history=", `of role "r"`, c.option, "in use: ")
			if status.Code(err) != codes.ResourceExhausted || writes < 50 {
				t.Errorf("after %d writes: %v", writes, err)
			}

			bob := logIn(t, u.conn, "bob")
			for range 100 {
				testkit.Must(t, u.put(bob, "a-small", 100))
			}
			testkit.Value(kv.Compact(u.root, &pb.CompactionRequest{Revision: u.member.View().Keys.Revision()}))(t)
			testkit.Must(t, u.member.Flush(t.Context()))
			testkit.Must(t, c.write(u, kv, writes))
		})
	}
}

func TestOnlyTheBranchThatRanCountsAsHistory(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 10, "a/")
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{putOp("a/1", make([]byte, 1000), 0)}, Failure: []*pb.RequestOp{putOp("a/1", make([]byte, 50_000), 0)}}
	testkit.Value(pb.NewKVClient(u.conn).Txn(u.ann, txn))(t)
	if got := u.limitUsage(usage.History); got.Used/1000 != 1 {
		t.Errorf("%+v", got)
	}
}

func TestALedgerIsSmallAndFollowsCompactions(t *testing.T) {
	testkit.Slow(t)
	const writes = 1_000_000
	var l writeLedger
	for revision := range int64(writes) {
		l.record(revision+1, footprint{100, 1})
	}
	if len(l.batches) > 1000 {
		t.Errorf("%d batches", len(l.batches))
	}
	l.compact(writes / 2)
	if left := l.total[indexQuota]; left < writes/2 || left > writes/2+writes/ledgerPrecision {
		t.Errorf("%d writes are left", left)
	}
	l.compact(writes)
	if l.total != (footprint{}) {
		t.Errorf("%v are left", l.total)
	}
}
