package state

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// randomRequest returns a write, a grant or a revoke among 40 keys and 3 leases.
func randomRequest(rng *rand.Rand) *Request {
	key := func() string { return fmt.Sprintf("%02d", rng.IntN(40)) }
	var ops []*pb.RequestOp
	for range 1 + rng.IntN(12) {
		op := opPut(key(), []byte(key()))
		switch rng.IntN(16) {
		case 0:
			op = opDelete(key(), []string{"", "\x00", key(), key()}[rng.IntN(4)])
			op.GetRequestDeleteRange().PrevKv = rng.IntN(2) == 0
		case 1:
			op = opRange(key(), key())
			op.GetRequestRange().Limit = rng.Int64N(4)
		default:
			op.GetRequestPut().Lease = rng.Int64N(4) * rng.Int64N(2)
		}
		ops = append(ops, op)
	}
	switch rng.IntN(12) {
	case 0:
		return &Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1 + rng.Int64N(3)}}
	case 1, 2, 3, 4:
		return &Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 1 + rng.Int64N(3), TTL: 10}}
	case 5:
		return &Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key()), RangeEnd: []byte(key()), PrevKv: true}}
	}
	return &Request{Txn: txnOf(ops...)}
}

// describeEvents returns what a watcher of all keys with prev_kv gets.
func describeEvents(t testing.TB, v *mvcc.View, events []*mvcc.Event) (lines []string) {
	values := v.PreviousReader()
	defer values.Close()
	for _, many := range events {
		for e := range many.Within(mvcc.AllKeys()) {
			previous, _, err := values.Previous(e)
			testkit.Must(t, err)
			lines = append(lines, fmt.Sprintf("%v %q", e.Revision(), e.Append(nil, previous)))
		}
	}
	return lines
}

func describeOutcome(c *session, out Outcome) []string {
	lines := append(describeEvents(c.t, c.machine.View().Keys, out.Events), fmt.Sprint(out.Err))
	if reply, ok := out.Reply.(interface{ AppendTo([]byte, Header) []byte }); ok {
		lines = append(lines, fmt.Sprintf("%q", reply.AppendTo(nil, Header{})))
	}
	return lines
}

// describeView returns what clients can read at revision rev, and of the revisions after it.
func describeView(t *testing.T, v *View, rev int64) (lines []string) {
	for _, limit := range []int64{0, 2} {
		result := testkit.Value(v.Keys.Range(mvcc.Query{Span: mvcc.AllKeys(), Revision: rev, Limit: limit}))(t)
		lines = append(lines, fmt.Sprintf("%d %q", result.Count, result.KVs))
	}
	result, err := v.Keys.Events(mvcc.EventQuery{
		Span: mvcc.Span{Key: []byte("1"), End: []byte("3")}, From: mvcc.Revision{Main: rev + 1},
		Revisions: 10, Bytes: 1 << 20,
	})
	groups := result.Groups
	testkit.Must(t, err)
	for _, g := range groups {
		lines = append(lines, describeEvents(t, v.Keys, g.Events)...)
	}
	for id := range lease.ID(4) {
		lines = append(lines, fmt.Sprint(id, slices.Collect(v.LeaseKeys(id))))
	}
	return append(lines, fmt.Sprint(v.Keys.LiveKeys(), v.Keys.CompactionHashes()))
}

// describeStore finishes all work, and returns the rows and what is left in memory.
func describeStore(c *session) (lines []string) {
	for c.flush(); c.machine.keys.Unsettled(); {
		c.flush()
	}
	testkit.Must(c.t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}))
	r := testkit.Value(c.disk.Read())(c.t)
	defer r.Close()
	for _, bucket := range []store.Bucket{store.Key, store.Lease, store.Meta} {
		r.Scan(bucket, nil, nil, func(key, value []byte) bool { lines = append(lines, fmt.Sprintf("%q %q", key, value)); return true })
	}
	v := c.machine.View()
	for id := range lease.ID(4) {
		for key := range v.Leases.Attached(id) {
			lines = append(lines, fmt.Sprint(id, key.Name()))
		}
	}
	return append(lines, fmt.Sprint(v.Keys.IndexedKeys()))
}

// Two machines apply the same entries. One deletes key by key. The other deletes in bulk, settles
// at random times, and packs keys.
func TestBulkDeletionsMatchPlainDeletions(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	first := testkit.Seed(t)
	for seed := first; seed < first+10; seed++ {
		rng := rand.New(rand.NewPCG(seed, 0))
		plain := newSessionWith(t, mvcc.Options{BulkKeys: -1})
		bulk := newSessionWith(t, mvcc.Options{
			BulkKeys: 1 + rng.IntN(4), RecentRevisions: 1 + rng.IntN(8), CacheBytes: 1 + rng.Int64N(2000), PackAbove: 1,
			RecentBytes: rng.IntN(2), // the default, or no revision stays in memory
		})
		same := func(what string, describe func(*session) []string) {
			t.Helper()
			if got, want := describe(bulk), describe(plain); !slices.Equal(got, want) {
				for len(got) > 0 && len(want) > 0 && got[0] == want[0] {
					got, want = got[1:], want[1:]
				}
				t.Fatalf("seed %d, entry %d, %s, from the first difference:\n got %v\nwant %v", seed, plain.index, what, got, want)
			}
		}
		apply := func(r *Request) {
			same(r.String(), func(c *session) []string { return describeOutcome(c, c.apply(r)) })
		}
		for range 500 {
			oldest := max(plain.machine.View().Keys.Compacted(), 1)
			rev := max(plain.machine.Revision()-rng.Int64N(15), oldest)
			switch n := rng.IntN(100); {
			case n < 65:
				apply(randomRequest(rng))
			case n < 75:
				plain.commit()
				bulk.commit()
			case n < 92:
				bulk.machine.Sweep(1+rng.IntN(20), 1+rng.IntN(20))
			case n < 95:
				plain.flush() // Whether a compaction is hashed depends on the previous one.
				bulk.flush()
				apply(&Request{Compaction: &pb.CompactionRequest{Revision: rev}})
			case n < 97:
				same("hash", func(c *session) []string {
					c.commit()
					return []string{fmt.Sprint(c.machine.View().Keys.HashKV(rev))}
				})
			case n < 99:
				if same("store", describeStore); rev > oldest {
					apply(&Request{Compaction: &pb.CompactionRequest{Revision: rev}})
					same("index", describeStore)
				}
			default: // a crash, possibly during a compaction
				for _, c := range []*session{plain, bulk} {
					c.commit()
					testkit.Must(t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}))
					c.load()
				}
			}
			same("view", func(c *session) []string { return describeView(t, c.machine.View(), rev) })
		}
	}
}

// workers provides n goroutines, as a member does.
func workers(n int) mvcc.Workers {
	return mvcc.Workers{Count: n, Run: func(n int, work func(int)) {
		var all sync.WaitGroup
		for i := range n {
			all.Go(func() { work(i) })
		}
		all.Wait()
	}}
}

func TestWorkersDeleteEveryKeyOfALargeDeletion(t *testing.T) {
	const keys = 3500
	c := newSessionWith(t, mvcc.Options{BulkKeys: 1, Workers: workers(3)})
	ops := puts("k", keys)
	c.apply(&Request{Txn: txnOf(ops...)})
	c.apply(&Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}})
	v := c.machine.View().Keys
	for _, op := range ops {
		span := mvcc.Span{Key: op.GetRequestPut().Key}
		before := testkit.Value(v.Range(mvcc.Query{Span: span, Revision: v.Revision() - 1}))(t)
		if after := testkit.Value(v.Range(mvcc.Query{Span: span}))(t); before.Count != 1 || after.Count != 0 {
			t.Fatalf("%s is found %d times before, and %d times after", span.Key, before.Count, after.Count)
		}
	}
}

// newFilledSession returns a machine with n keys that begin with "k", all attached to lease 7.
func newFilledSession(t *testing.T, n int) *session {
	c := newSession(t)
	c.apply(&Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 100}})
	ops := puts("k", n)
	for _, op := range ops {
		op.GetRequestPut().Lease = 7
	}
	c.apply(&Request{Txn: txnOf(ops...)})
	c.commit()
	c.machine.View()
	return c
}

// allocated returns how many objects and bytes f allocates.
func allocated(f func()) (objects, bytes uint64) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.Mallocs - before.Mallocs, after.TotalAlloc - before.TotalAlloc
}

func TestBulkDeletionAllocatesNothingPerKey(t *testing.T) {
	testkit.Slow(t)
	const keys = 50_000
	all := &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true}
	var tenths []*pb.RequestOp
	for digit := '0'; digit <= '9'; digit++ {
		tenths = append(tenths, opDelete("k"+string(digit), "k"+string(digit+1)))
	}
	for name, r := range map[string]*Request{
		"range": {DeleteRange: all}, "transaction": {Txn: txnOf(tenths...)}, "revoke": {LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}},
	} {
		c := newFilledSession(t, keys)
		var out Outcome
		if objects, bytes := allocated(func() { out = c.apply(r) }); objects > keys/10 || bytes > keys*100 {
			t.Errorf("%s: %d objects, %d bytes", name, objects, bytes)
		}
		if left := c.machine.View().Keys.LiveKeys(); left != 0 || c.machine.batch.Bytes() > 1000 {
			t.Errorf("%s: %d keys are left, %d bytes wait for the store", name, left, c.machine.batch.Bytes())
		}
		if reply, ok := out.Reply.(*DeleteReply); ok {
			if testkit.Must(t, reply.Complete(nil)); reply.Deleted != keys || len(reply.Previous) != keys {
				t.Errorf("%d keys are deleted, and %d returned", reply.Deleted, len(reply.Previous))
			}
		}
	}
}

// As in etcd, keys whose lease was missing at the start do not belong to a new lease with its ID.
func TestRevokeLeavesKeysThatWereNeverAttached(t *testing.T) {
	c := newFilledSession(t, 10)
	var rows store.Batch
	rows.Delete(store.Lease, binary.BigEndian.AppendUint64(nil, 7))
	testkit.Must(t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}, &rows))
	c.load()
	c.apply(&Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 100}})
	for _, op := range append(puts("a", 100), puts("z", 100)...) {
		op.GetRequestPut().Lease = 7
		c.apply(&Request{Put: op.GetRequestPut()})
	}
	c.apply(&Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}})
	if left := c.machine.View().Keys.LiveKeys(); left != 10 {
		t.Errorf("%d keys are left, want 10", left)
	}
}

func TestLeasePermissionCoversExistingKeysWithoutVisitingEach(t *testing.T) {
	c := newFilledSession(t, 5000)
	for _, name := range []string{auth.Root, "ann"} {
		c.apply(&Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: name, Options: &authpb.UserAddOptions{NoPassword: true}}})
		c.apply(&Request{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: name}})
		c.apply(&Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: name, Role: name}})
	}
	c.apply(&Request{AuthRoleGrantPermission: &pb.AuthRoleGrantPermissionRequest{
		Name: "ann", Perm: &authpb.Permission{PermType: authpb.Permission_WRITE, Key: []byte("j"), RangeEnd: []byte("k")},
	}})
	c.apply(&Request{AuthEnable: &pb.AuthEnableRequest{}})
	as := func(user string, r *Request) error {
		r.Header = &pb.RequestHeader{Username: user, AuthRevision: c.machine.View().Users.Revision()}
		return c.apply(r).Err
	}
	put := func(user string) error { return as(user, &Request{Put: &pb.PutRequest{Key: []byte("j"), Lease: 7}}) }
	if err := put("ann"); !errors.Is(err, auth.ErrDenied) {
		t.Errorf("with the keys of others: %v", err)
	}
	testkit.Must(t, as(auth.Root, &Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}}))
	if err := put("ann"); err != nil || !c.machine.keys.Unsettled() {
		t.Errorf("when they are deleted but still attached: %v", err)
	}
	if objects, _ := allocated(func() { testkit.Must(t, as(auth.Root, &Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}})) }); objects > 500 {
		t.Errorf("%d allocations for a revoke", objects)
	}
}

// The index's counts suggest that only the lease's keys lie between its first and last key. That is
// wrong if some deleted keys are still attached.
func TestRevokeKeepsUnleasedKeyBetweenLeasedKeys(t *testing.T) {
	for _, settled := range []bool{false, true} {
		c := newFilledSession(t, 1000)
		gone := c.apply(&Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k5"), RangeEnd: []byte("k6")}}).Reply.(*DeleteReply).Deleted
		c.apply(&Request{Txn: txnOf(puts("k5-", int(gone))...)})
		if settled {
			describeStore(c)
		}
		c.apply(&Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}})
		if left := c.machine.View().Keys.LiveKeys(); int64(left) != gone {
			t.Errorf("settled %t: %d keys are left, want %d", settled, left, gone)
		}
	}
}
