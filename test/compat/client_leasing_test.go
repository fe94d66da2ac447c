package compat

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// leasingKV is a client whose reads are cached for as long as it holds leases on
// keys.
func leasingKV(t *testing.T, c *clientv3.Client, prefix string, opts ...concurrency.SessionOption) clientv3.KV {
	t.Helper()
	kv, end, err := leasing.NewKV(c, prefix, opts...)
	testkit.Must(t, err)
	t.Cleanup(end)
	return kv
}

func TestLeasingClientWorks(t *testing.T) {
	oracle.AlsoViaProxy(t)
	oracle.AlsoViaLeasingProxy(t)
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{})
	shared := &oracle.Cluster{Members: []*oracle.Member{m}}
	for _, c := range []struct {
		name string
		run  func(t *testing.T, shared *oracle.Cluster, p string)
	}{
		{"what one puts another gets", leasingPutGet},
		{"ranges are of now", leasingRanges},
		{"a put ends another's lease on a key", leasingInvalidates},
		{"a cached answer is what the cluster would give", leasingCached},
		{"an owner reads without the server, and no further than its key", leasingDisconnected},
		{"an owner and others delete", leasingDeletes},
		{"transactions of an owner", leasingTxns},
		{"transactions of others end leases", leasingOtherTxns},
		{"transactions are as without leases", leasingRandom},
		{"calls that cannot be made fail", leasingErrors},
		{"puts, gets and deletes at once", leasingAtOnce},
		{"any operation", leasingDo},
		{"an owner whose session ends asks again", leasingSessionEnds},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			c.run(t, shared, strings.ReplaceAll(c.name, " ", "-"))
		})
	}
}

func leasingPutGet(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	one, two := leasingKV(t, c, "leases/"+p), leasingKV(t, shared.Client(t, 0), "leases/"+p)
	wantValue(t, one, p+"k", "")
	mustPut(t, two, p+"k", "def")
	r, err := one.Get(testContext(t), p+"k")
	if err != nil || string(r.Kvs[0].Value) != "def" || string(r.Kvs[0].Key) != p+"k" {
		t.Fatalf("got %v, %v", r, err)
	}
}

func leasingRanges(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	kv := leasingKV(t, c, "leases/"+p)
	for i := range 5 {
		mustPut(t, c, fmt.Sprintf("%s%d", p, i), "x")
		wantValue(t, kv, fmt.Sprintf("%s%d", p, i), "x")
	}
	for _, o := range [][]clientv3.OpOption{
		{clientv3.WithPrefix()},
		{clientv3.WithPrefix(), clientv3.WithLimit(2), clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)},
		{clientv3.WithPrefix(), clientv3.WithCountOnly()},
		{clientv3.WithPrefix(), clientv3.WithKeysOnly()},
	} {
		want, errWant := c.Get(testContext(t), p, o...)
		got, errGot := kv.Get(testContext(t), p, o...)
		if errWant != nil || errGot != nil || fmt.Sprint(want.Kvs) != fmt.Sprint(got.Kvs) || want.Count != got.Count || want.More != got.More {
			t.Errorf("got %v, %v\nwant %v, %v", got, errGot, want, errWant)
		}
	}
}

func leasingInvalidates(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	owner, other := leasingKV(t, c, "leases/"+p), leasingKV(t, shared.Client(t, 0), "leases/"+p)
	wantValue(t, owner, p+"new", "") // a key that is not there is leased, too
	mustPut(t, other, p+"new", "1")
	wantValue(t, owner, p+"new", "1")
	mustPut(t, other, p+"new", "2")
	wantValue(t, owner, p+"new", "2")
	// Concurrently, the owner never sees a value go back.
	ctx := testContext(t)
	done := make(chan error, 1)
	go func() {
		for i := range 20 {
			if _, err := other.Put(ctx, p+"count", fmt.Sprintf("%04d", i)); err != nil {
				done <- err
				return
			}
		}
		done <- nil
	}()
	for last := ""; last != "0019"; {
		r := testkit.Value(owner.Get(ctx, p+"count"))(t)
		if len(r.Kvs) == 0 {
			continue
		}
		if now := string(r.Kvs[0].Value); now < last {
			t.Fatalf("%s after %s", now, last)
		} else {
			last = now
		}
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func leasingCached(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	kv := leasingKV(t, c, "leases/"+p)
	mustPut(t, kv, p+"k", "abc")
	mustPut(t, kv, p+"k", "def")
	for _, o := range [][]clientv3.OpOption{
		{},
		{clientv3.WithKeysOnly()},
		{clientv3.WithCountOnly()},
		{clientv3.WithLimit(1)},
		{clientv3.WithMinCreateRev(1)},
		{clientv3.WithSerializable()},
		{clientv3.WithSort(clientv3.SortByKey, clientv3.SortAscend)},
		{clientv3.WithMaxModRev(1)},
		{clientv3.WithMinModRev(1 << 40)},
		{clientv3.WithMaxCreateRev(1 << 40)},
	} {
		want, errWant := c.Get(testContext(t), p+"k", o...)
		got, errGot := kv.Get(testContext(t), p+"k", o...)
		if errWant != nil || errGot != nil || fmt.Sprint(want.Kvs) != fmt.Sprint(got.Kvs) {
			t.Errorf("got %v, %v\nwant %v, %v", got, errGot, want, errWant)
		}
	}
	put := mustPut(t, kv, p+"k", "ghi", clientv3.WithPrevKV())
	if put.PrevKv == nil || string(put.PrevKv.Value) != "def" {
		t.Errorf("the value before is %v", put.PrevKv)
	}
	if r, err := kv.Get(testContext(t), p+"k", clientv3.WithRev(put.Header.Revision-1)); err != nil || string(r.Kvs[0].Value) != "def" {
		t.Errorf("at the revision before: %v, %v", r, err)
	}
	if r, err := kv.Get(testContext(t), p+"k"); err != nil || string(r.Kvs[0].Value) != "ghi" {
		t.Errorf("now: %v, %v", r, err)
	}
}

func leasingDisconnected(t *testing.T, shared *oracle.Cluster, p string) {
	own := oracle.Start(t, shared.Members[0].Binary, oracle.Options{}) // it is stopped for a while
	c := connect(t, own.ClientURL)
	kv := leasingKV(t, c, "leases/"+p)
	mustPut(t, c, p+"k", "abc")
	wantValue(t, kv, p+"k", "abc")
	testkit.Must(t, own.Pause())
	wantValue(t, kv, p+"k", "abc")
	testkit.Must(t, own.Resume())
	mustPut(t, kv, p+"k", "def")
	wantValue(t, c, p+"k", "def")
}

func leasingDeletes(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	owner, other := leasingKV(t, c, "leases/"+p), leasingKV(t, shared.Client(t, 0), "leases/"+p)
	mustPut(t, c, p+"k", "abc")
	wantValue(t, owner, p+"k", "abc")
	r, err := owner.Delete(testContext(t), p+"k", clientv3.WithPrevKV())
	if err != nil || r.Deleted != 1 || string(r.PrevKvs[0].Value) != "abc" {
		t.Errorf("the owner's: %v, %v", r, err)
	}
	wantValue(t, owner, p+"k", "")
	if r, err := owner.Delete(testContext(t), p+"k"); err != nil || r.Deleted != 0 {
		t.Errorf("the second: %v, %v", r, err)
	}
	mustPut(t, other, p+"k", "def") // not past the leases, which the owner holds still
	wantValue(t, owner, p+"k", "def")
	testkit.Value(other.Delete(testContext(t), p+"k"))(t)
	wantValue(t, owner, p+"k", "")
	for _, o := range []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRange(p + "s9")} {
		for i := range 5 {
			mustPut(t, other, fmt.Sprintf("%ss%d", p, i), "x")
			wantValue(t, owner, fmt.Sprintf("%ss%d", p, i), "x")
		}
		if r, err := other.Delete(testContext(t), p+"s", o); err != nil || r.Deleted != 5 {
			t.Errorf("of a range: %v, %v", r, err)
		}
		for i := range 5 {
			wantValue(t, owner, fmt.Sprintf("%ss%d", p, i), "")
		}
	}
}

func leasingTxns(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	kv := leasingKV(t, c, "leases/"+p)
	ctx := testContext(t)
	mustPut(t, c, p+"k", "abc")
	wantValue(t, kv, p+"k", "abc")
	for _, one := range []struct {
		compare []clientv3.Cmp
		want    bool
	}{
		{nil, true},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.Value(p+"k"), "=", "abc")}, true},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.Value(p+"k"), ">", "abc")}, false},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.Version(p+"k"), "=", 1)}, true},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(p+"k"), ">", 0), clientv3.Compare(clientv3.ModRevision(p+"k"), "<", 1)}, false},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.LeaseValue(p+"k"), "=", 0)}, true},
		{[]clientv3.Cmp{clientv3.Compare(clientv3.Value(p), ">", "abb").WithPrefix()}, true},
	} {
		r, err := kv.Txn(ctx).If(one.compare...).Then(clientv3.OpGet(p + "k")).Else(clientv3.OpGet(p+"k", clientv3.WithKeysOnly())).Commit()
		if err != nil || r.Succeeded != one.want || len(r.Responses) != 1 {
			t.Errorf("%v: %v, %v", one.compare, r, err)
		}
	}
	r, err := kv.Txn(ctx).Then(clientv3.OpPut(p+"k", "def"), clientv3.OpPut(p+"new", "1")).Commit()
	if err != nil || !r.Succeeded {
		t.Fatal(r, err)
	}
	wantValue(t, kv, p+"k", "def")
	wantValue(t, kv, p+"new", "1")
	r, err = kv.Txn(ctx).Then(clientv3.OpDelete(p+"k"), clientv3.OpGet(p+"new")).Commit()
	if err != nil || r.Responses[0].GetResponseDeleteRange().Deleted != 1 {
		t.Fatal(r, err)
	}
	wantValue(t, kv, p+"k", "")
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := kv.Txn(ended).Then(clientv3.OpPut(p+"k", "x")).Commit(); err == nil {
		t.Error("a transaction whose context has ended is committed")
	}
}

func leasingOtherTxns(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	owner, other := leasingKV(t, c, "leases/"+p), leasingKV(t, shared.Client(t, 0), "leases/"+p)
	for i := range 5 {
		mustPut(t, c, fmt.Sprintf("%s%d", p, i), "a")
		wantValue(t, owner, fmt.Sprintf("%s%d", p, i), "a")
	}
	r, err := other.Txn(testContext(t)).
		If(clientv3.Compare(clientv3.Value(p+"0"), "=", "a")).
		Then(clientv3.OpPut(p+"0", "b"), clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(p+"1", "b")}, nil), clientv3.OpDelete(p+"2", clientv3.WithRange(p+"4"))).
		Commit()
	if err != nil || !r.Succeeded {
		t.Fatal(r, err)
	}
	for i, want := range []string{"b", "b", "", "", "a"} {
		wantValue(t, owner, fmt.Sprintf("%s%d", p, i), want)
	}
}

// leasingRandom has an owner and another client run random transactions, and
// looks whether the owner sees what is there.
func leasingRandom(t *testing.T, shared *oracle.Cluster, p string) {
	c := shared.Client(t, 0)
	owner, other := leasingKV(t, c, "leases/"+p), leasingKV(t, shared.Client(t, 0), "leases/"+p)
	const keys = 6
	key := func(i int) string { return fmt.Sprintf("%s%d", p, i) }
	for i := range keys {
		mustPut(t, c, key(i), "0")
	}
	ctx := testContext(t)
	for _, err := range concurrently(4, func(who int) error {
		rng := rand.New(rand.NewPCG(7, uint64(who)))
		kv := owner
		if who%2 == 1 {
			kv = other
		}
		for round := range 10 {
			var then, otherwise []clientv3.Op
			for i := range keys {
				switch rng.IntN(3) {
				case 0:
					then = append(then, clientv3.OpGet(key(i)))
				case 1:
					then = append(then, clientv3.OpPut(key(i), fmt.Sprint(who, round)))
				case 2:
					otherwise = append(otherwise, clientv3.OpPut(key(i), fmt.Sprint(who, round)))
				}
			}
			compare := clientv3.Compare(clientv3.Version(key(rng.IntN(keys))), ">", int64(rng.IntN(10)))
			if _, err := kv.Txn(ctx).If(compare).Then(then...).Else(otherwise...).Commit(); err != nil {
				return err
			}
		}
		return nil
	}) {
		if err != nil {
			t.Error(err)
		}
	}
	for i := range keys {
		want := testkit.Value(c.Get(ctx, key(i)))(t)
		for _, kv := range []clientv3.KV{owner, other} {
			if got, err := kv.Get(ctx, key(i)); err != nil || fmt.Sprint(got.Kvs) != fmt.Sprint(want.Kvs) {
				t.Errorf("%s: got %v, %v; want %v", key(i), got, err, want.Kvs)
			}
		}
	}
}

func leasingErrors(t *testing.T, shared *oracle.Cluster, p string) {
	kv := leasingKV(t, shared.Client(t, 0), "leases/"+p)
	wantValue(t, kv, p+"k", "")
	ended, cancel := context.WithCancel(testContext(t))
	cancel()
	if _, err := kv.Put(ended, p+"k", "v"); !errors.Is(err, context.Canceled) {
		t.Errorf("put: %v", err)
	}
	if _, err := kv.Delete(ended, p+"k"); !errors.Is(err, context.Canceled) {
		t.Errorf("delete: %v", err)
	}
	if _, err := kv.Get(ended, p+"not leased"); !errors.Is(err, context.Canceled) {
		t.Errorf("get: %v", err)
	}
}

func leasingAtOnce(t *testing.T, shared *oracle.Cluster, p string) {
	ctx := testContext(t)
	kvs := make([]clientv3.KV, 4)
	for i := range kvs {
		kvs[i] = leasingKV(t, shared.Client(t, 0), "leases/"+p)
	}
	for _, err := range concurrently(len(kvs), func(i int) error {
		for range 10 {
			if _, err := kvs[i].Put(ctx, p+"k", "abc"); err != nil {
				return err
			}
			if _, err := kvs[i].Get(ctx, p+"k"); err != nil {
				return err
			}
			if _, err := kvs[i].Delete(ctx, p+"k"); err != nil {
				return err
			}
		}
		return nil
	}) {
		if err != nil {
			t.Error(err)
		}
	}
	wantValue(t, kvs[0], p+"k", "")
}

func leasingDo(t *testing.T, shared *oracle.Cluster, p string) {
	ctx := testContext(t)
	kv := leasingKV(t, shared.Client(t, 0), "leases/"+p)
	r, err := kv.Do(ctx, clientv3.OpTxn(
		[]clientv3.Cmp{clientv3.Compare(clientv3.Version(p+"k"), "=", 0)},
		[]clientv3.Op{clientv3.OpPut(p+"k", "1"), clientv3.OpGet(p + "k")}, nil))
	if err != nil || len(r.Txn().Responses) != 2 {
		t.Fatal(r, err)
	}
	if r, err := kv.Do(ctx, clientv3.OpGet(p+"k")); err != nil || len(r.Get().Kvs) != 1 {
		t.Error(r, err)
	}
	if r, err := kv.Do(ctx, clientv3.OpDelete(p+"k")); err != nil || r.Del().Deleted != 1 {
		t.Error(r, err)
	}
	if r, err := kv.Do(ctx, clientv3.OpPut(p+"k", "2")); err != nil || r.Put() == nil {
		t.Error(r, err)
	}
	wantValue(t, kv, p+"k", "2")
}

func leasingSessionEnds(t *testing.T, shared *oracle.Cluster, p string) {
	ctx := testContext(t)
	c := shared.Client(t, 0)
	owner := leasingKV(t, c, "leases/"+p, concurrency.WithTTL(3))
	other := leasingKV(t, shared.Client(t, 0), "leases/"+p)
	testkit.Eventually(t, "the end of a session that owns", func() bool { // on a busy machine it may have expired
		wantValue(t, owner, p+"k", "")
		leased, err := c.Get(ctx, "leases/"+p, clientv3.WithPrefix())
		testkit.Must(t, err)
		if len(leased.Kvs) != 1 {
			return false
		}
		_, err = c.Revoke(ctx, clientv3.LeaseID(leased.Kvs[0].Lease))
		if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			t.Fatal(err)
		}
		return err == nil
	})
	mustPut(t, other, p+"k", "1") // no client owns the key any more
	testkit.Eventually(t, "the owner's new session", func() bool {
		r, err := owner.Get(ctx, p+"k")
		return err == nil && len(r.Kvs) == 1 && string(r.Kvs[0].Value) == "1"
	})
}
