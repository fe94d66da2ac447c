package compat

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const leasedBelow = "leases/"

// leasingProxy is a proxy that leases keys, before a member.
func leasingProxy(t *testing.T, m *oracle.Member, name string, more ...string) (*oracle.Member, *clientv3.Client) {
	t.Helper()
	p := proxyBefore(t, m, oracle.Options{Name: name, Args: append([]string{"--proxy-leasing-prefix=" + leasedBelow}, more...)})
	return p, connect(t, p.ClientURL)
}

// owner asks a member for the lease that owns a key. It returns 0 if the key has no owner.
func owner(t *testing.T, direct *clientv3.Client, key string) int64 {
	t.Helper()
	r := testkit.Value(direct.Get(testContext(t), leasedBelow+key))(t)
	if len(r.Kvs) == 0 {
		return 0
	}
	return r.Kvs[0].Lease
}

// readUntilLeased reads a key until it has an owner.
func readUntilLeased(t *testing.T, kv clientv3.KV, direct *clientv3.Client, key string) {
	t.Helper()
	testkit.Eventually(t, key+" is owned", func() bool {
		testkit.Value(kv.Get(testContext(t), key))(t)
		return owner(t, direct, key) != 0
	})
}

// postJSON is what the JSON gateway of a server answers.
func postJSON(t *testing.T, m *oracle.Member, path, body string) string {
	t.Helper()
	r, err := http.NewRequestWithContext(testContext(t), http.MethodPost, m.ClientURL+path, strings.NewReader(body))
	testkit.Must(t, err)
	answer := testkit.Value(http.DefaultClient.Do(r))(t)
	defer answer.Body.Close()
	text := testkit.Value(io.ReadAll(answer.Body))(t)
	return string(text)
}

func forKvdAndEtcd(t *testing.T, run func(t *testing.T, m *oracle.Member)) {
	t.Helper()
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)} {
		t.Run("before "+bin.Name, func(t *testing.T) {
			t.Parallel()
			run(t, oracle.Start(t, bin, oracle.Options{}))
		})
	}
}

// TestLeasingProxyServesReadsWithoutTheMember stops the member while the proxy owns a
// key that is there and one that is not.
func TestLeasingProxyServesReadsWithoutTheMember(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		p, c := leasingProxy(t, m, "proxy", "--proxy-leasing-ttl=600s")
		direct := connect(t, m.ClientURL)
		put := mustPut(t, c, "k", "v")
		for _, key := range []string{"k", "absent"} {
			readUntilLeased(t, c, direct, key)
		}
		wantValue(t, c, "k", "v")
		want := testkit.Value(direct.Get(testContext(t), "k"))(t)
		testkit.Must(t, m.Pause())
		for _, o := range [][]clientv3.OpOption{nil, {clientv3.WithKeysOnly()}, {clientv3.WithCountOnly()}, {clientv3.WithSerializable()}, {clientv3.WithLimit(1)}} {
			got := testkit.Value(c.Get(testContext(t), "k", o...))(t)
			keysOnly, countOnly := len(o) > 0 && clientv3.OpGet("k", o...).IsKeysOnly(), len(o) > 0 && clientv3.OpGet("k", o...).IsCountOnly()
			switch {
			case got.Count != 1 || got.More || (len(got.Kvs) == 1) == countOnly:
				t.Errorf("%v: %v", o, got)
			case got.Header.ClusterId != want.Header.ClusterId || got.Header.MemberId != want.Header.MemberId ||
				got.Header.RaftTerm != want.Header.RaftTerm || got.Header.Revision < put.Header.Revision || got.Header.Revision > want.Header.Revision:
				t.Errorf("%v: the header is %v, a member's %v", o, got.Header, want.Header)
			case countOnly:
			case string(got.Kvs[0].Key) != "k" || got.Kvs[0].ModRevision != put.Header.Revision || (string(got.Kvs[0].Value) == "v") == keysOnly:
				t.Errorf("%v: %v", o, got.Kvs)
			}
		}
		wantValue(t, c, "absent", "")
		for _, one := range leasedTxns(put.Header.Revision) {
			got, err := one.do(c.Txn(testContext(t))).Commit()
			if err != nil {
				t.Fatal(one.what, err)
			}
			if got.Succeeded != one.succeeded || len(got.Responses) != 1 || got.Responses[0].GetResponseRange().Count != one.count ||
				got.Header.MemberId != want.Header.MemberId || got.Header.Revision < put.Header.Revision {
				t.Errorf("%s: %v", one.what, got)
			}
		}
		if n := int(p.Metric(t, "kvd_proxy_leased_txns_total")); n != len(leasedTxns(0)) {
			t.Errorf("%d transactions are counted", n)
		}
		if text := postJSON(t, p, "/v3/kv/range", `{"key":"aw=="}`); !strings.Contains(text, `"value":"dg=="`) {
			t.Errorf("over JSON: %s", text)
		}
		// A request with a token is not served from the cache, and a read of a past revision needs the
		// member.
		soon, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "token", "alice.7"), 200*time.Millisecond)
		defer cancel()
		if r, err := pb.NewKVClient(p.Dial()).Range(soon, &pb.RangeRequest{Key: []byte("k")}); err == nil {
			t.Errorf("with a token: %v", r)
		}
		testkit.Must(t, m.Resume())
		for _, one := range leasedTxns(put.Header.Revision) { // a member says the same
			if got, err := one.do(direct.Txn(testContext(t))).Commit(); err != nil || got.Succeeded != one.succeeded || got.Responses[0].GetResponseRange().Count != one.count {
				t.Errorf("a member, %s: %v, %v", one.what, got, err)
			}
		}
		mustPut(t, c, "k", "w")
		wantValue(t, direct, "k", "w")
		wantValue(t, c, "k", "w")
	})
}

// leasedTxn is a transaction that reads k, which holds v since a revision, and absent.
type leasedTxn struct {
	what      string
	do        func(t clientv3.Txn) clientv3.Txn
	succeeded bool
	count     int64 // of the one range in the branch
}

func leasedTxns(revision int64) []leasedTxn {
	all := []leasedTxn{{
		"without a compare", func(t clientv3.Txn) clientv3.Txn { return t.Then(clientv3.OpGet("k")) }, true, 1,
	}}
	for _, c := range []struct {
		what  string
		holds bool
		cmp   clientv3.Cmp
	}{
		{"mod =", true, clientv3.Compare(clientv3.ModRevision("k"), "=", revision)},
		{"mod >", false, clientv3.Compare(clientv3.ModRevision("k"), ">", revision)},
		{"create <", true, clientv3.Compare(clientv3.CreateRevision("k"), "<", revision+1)},
		{"version !=", false, clientv3.Compare(clientv3.Version("k"), "!=", 1)},
		{"value =", true, clientv3.Compare(clientv3.Value("k"), "=", "v")},
		{"value <", false, clientv3.Compare(clientv3.Value("k"), "<", "a")},
		{"lease =", true, clientv3.Compare(clientv3.LeaseValue("k"), "=", 0)},
		{"create = 0 of what is not there", true, clientv3.Compare(clientv3.CreateRevision("absent"), "=", 0)},
		{"value != of what is not there", false, clientv3.Compare(clientv3.Value("absent"), "!=", "v")},
	} {
		all = append(all, leasedTxn{c.what, func(t clientv3.Txn) clientv3.Txn {
			return t.If(c.cmp).Then(clientv3.OpGet("k")).Else(clientv3.OpGet("absent"))
		}, c.holds, map[bool]int64{true: 1}[c.holds]})
	}
	return all
}

// A kvd proxy and etcd's leasing client take keys from each other with every kind of write.
func TestLeasingMatchesEtcd(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		_, ours := leasingProxy(t, m, "proxy")
		direct := connect(t, m.ClientURL)
		etcds := leasingKV(t, connect(t, m.ClientURL), leasedBelow)
		_, second := leasingProxy(t, m, "second")
		takeTurns(t, direct, map[string]clientv3.KV{"our proxy": ours, "etcd's client": etcds, "another proxy": second})
	})
}

// TestLeasingMatchesTheGRPCProxy does the same with etcd's gRPC proxy.
func TestLeasingMatchesTheGRPCProxy(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	address := testkit.FreeAddress(t)
	theirs := exec.Command(oracle.Etcd(t).Path, "grpc-proxy", "start", "--endpoints="+m.Address(), "--listen-addr="+address,
		"--advertise-client-url="+address, "--data-dir="+t.TempDir(), "--experimental-leasing-prefix="+leasedBelow)
	testkit.Must(t, theirs.Start())
	t.Cleanup(func() { theirs.Process.Kill(); theirs.Wait() })
	_, ours := leasingProxy(t, m, "proxy")
	etcds := connect(t, "http://"+address)
	testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { _, err := etcds.Get(testContext(t), "k"); return err }))
	takeTurns(t, connect(t, m.ClientURL), map[string]clientv3.KV{"our proxy": ours, "etcd's proxy": etcds})
}

// takeTurns has each own keys that the others write.
func takeTurns(t *testing.T, direct *clientv3.Client, all map[string]clientv3.KV) {
	t.Helper()
	ctx := testContext(t)
	n := 0
	for holder, owning := range all {
		for writer, writing := range all {
			if holder == writer && holder != "our proxy" {
				continue
			}
			n++
			p := fmt.Sprintf("t%d/", n)
			say := holder + " owns, " + writer + " writes: "
			see := func(what, key, want string) {
				t.Helper()
				for who, kv := range all {
					r, err := kv.Get(ctx, key)
					if err != nil {
						t.Fatal(say, what, err)
					}
					got := ""
					if len(r.Kvs) > 0 {
						got = string(r.Kvs[0].Value)
					}
					if got != want {
						t.Errorf("%s%s: %s reads %q of %s, want %q", say, what, who, got, key, want)
					}
				}
			}
			for _, key := range []string{"absent", "a", "b", "c", "d", "e"} {
				if key != "absent" {
					mustPut(t, writing, p+key, "1")
				}
				readUntilLeased(t, owning, direct, p+key)
			}
			mustPut(t, writing, p+"absent", "1")
			see("a put of what was not there", p+"absent", "1")
			// etcd's library does what it writes to keys that it does not own twice.
			r, err := writing.Delete(ctx, p+"a", clientv3.WithPrevKV())
			if err != nil || r.Header.Revision == 0 || !strings.HasPrefix(writer, "etcd's") && (r.Deleted != 1 || len(r.PrevKvs) != 1) {
				t.Errorf("%sdelete: %v, %v", say, r, err)
			}
			see("a delete", p+"a", "")
			before := testkit.Value(direct.Get(ctx, p+"b"))(t)
			txn, err := writing.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(p+"b"), "=", before.Kvs[0].ModRevision)).
				Then(clientv3.OpPut(p+"b", "2"), clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(p+"c", "2"), clientv3.OpDelete(p + "d")}, nil)).
				Else(clientv3.OpPut(p+"e", "2")).Commit()
			if err != nil || !txn.Succeeded || len(txn.Responses) != 2 {
				t.Fatalf("%sa transaction: %v, %v", say, txn, err)
			}
			for key, want := range map[string]string{"b": "2", "c": "2", "d": "", "e": "1"} {
				see("a transaction", p+key, want)
			}
			for key := range map[string]bool{"b": true, "c": true, "e": true} {
				readUntilLeased(t, owning, direct, p+key)
			}
			if r, err := writing.Delete(ctx, p, clientv3.WithPrefix()); err != nil || r.Deleted != 4 {
				t.Errorf("%sdelete of a range: %v, %v", say, r, err)
			}
			for _, key := range []string{"absent", "b", "c", "e"} {
				see("a delete of a range", p+key, "")
			}
			for i := range 5 {
				mustPut(t, writing, p+"n", fmt.Sprint(i))
				see("puts", p+"n", fmt.Sprint(i))
			}
		}
	}
}

// A proxy does not own keys that have a lease or that are read only once, and a stopped proxy leaves nothing
// behind.
func TestLeasingProxyReleasesKeysThatItCannotKeep(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	p, c := leasingProxy(t, m, "proxy", "--proxy-namespace=ns/")
	outside := connect(t, m.ClientURL)
	ctx := testContext(t)
	lease := testkit.Value(c.Grant(ctx, 60))(t)
	mustPut(t, c, "k", "v")
	testkit.Eventually(t, "k is owned, inside the namespace", func() bool {
		wantValue(t, c, "k", "v")
		r, err := outside.Get(ctx, "ns/"+leasedBelow+"k")
		return err == nil && len(r.Kvs) == 1 && r.Kvs[0].Lease != 0
	})
	mustPut(t, c, "k", "v", clientv3.WithLease(lease.ID))
	wantValue(t, c, "k", "v")
	testkit.Value(c.Revoke(ctx, lease.ID))(t)
	wantValue(t, c, "k", "")
	wantValue(t, c, "once", "")
	if r, err := outside.Get(ctx, "ns/"+leasedBelow+"once"); err != nil || len(r.Kvs) != 0 {
		t.Errorf("what is read once is owned: %v, %v", r, err)
	}
	// All, the ownership keys too.
	testkit.Value(c.Delete(ctx, "", clientv3.WithFromKey()))(t)
	if r, err := outside.Get(ctx, "", clientv3.WithFromKey()); err != nil || len(r.Kvs) != 0 {
		t.Errorf("after all is deleted there are %v, %v", r, err)
	}
	testkit.Eventually(t, "another is owned", func() bool {
		wantValue(t, c, "j", "")
		r, err := outside.Get(ctx, "ns/"+leasedBelow, clientv3.WithPrefix())
		return err == nil && len(r.Kvs) > 0
	})
	if status, body, err := p.Get(ctx, "/metrics"); err != nil || status != http.StatusOK || !strings.Contains(body, "kvd_proxy_leased_ranges_total") {
		t.Errorf("%d, %v", status, err)
	}
	p.Stop()
	if r, err := outside.Get(ctx, "", clientv3.WithFromKey()); err != nil || len(r.Kvs) != 0 {
		t.Errorf("a stopped proxy leaves %v, %v", r, err)
	}
}

// Once authentication is enabled, a client without a token can no longer read, and a client with a token can
// write what its permissions allow.
func TestLeasingProxyEnforcesAuthentication(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		p, c := leasingProxy(t, m, "proxy")
		direct := connect(t, m.ClientURL)
		ctx := testContext(t)
		mustPut(t, c, "k", "v")
		readUntilLeased(t, c, direct, "k")
		wantValue(t, c, "k", "v")
		for _, err := range []error{
			func() error { _, err := c.UserAdd(ctx, "root", "root"); return err }(),
			func() error { _, err := c.UserGrantRole(ctx, "root", "root"); return err }(),
			func() error { _, err := c.AuthEnable(ctx); return err }(),
		} {
			testkit.Must(t, err)
		}
		plain := pb.NewKVClient(p.Dial())
		testkit.Eventually(t, "a client without a token is rejected", func() bool {
			_, err := plain.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
			return status.Code(err) == codes.InvalidArgument
		})
		token, err := pb.NewAuthClient(p.Dial()).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "root"})
		testkit.Must(t, err)
		as := metadata.AppendToOutgoingContext(ctx, "token", token.Token)
		testkit.Value(plain.Put(as, &pb.PutRequest{Key: []byte("k"), Value: []byte("w")}))(t)
		r, err := plain.Range(as, &pb.RangeRequest{Key: []byte("k")})
		if err != nil || string(r.Kvs[0].Value) != "w" {
			t.Errorf("root reads %v, %v", r, err)
		}
		testkit.Value(pb.NewAuthClient(p.Dial()).AuthDisable(as, &pb.AuthDisableRequest{}))(t)
		readUntilLeased(t, c, direct, "k")
		wantValue(t, c, "k", "w")
	})
}
