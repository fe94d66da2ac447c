package compat

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// keyOp is what a client did to one key.
type keyOp struct {
	key    int
	write  bool
	value  string // written, or read
	failed bool   // a write with an unknown outcome
}

// register is a key that is written and read; of a write that failed it is open
// whether and when it is done.
var register = porcupine.Model{
	Partition: func(all []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[int][]porcupine.Operation{}
		for _, o := range all {
			key := o.Input.(keyOp).key
			byKey[key] = append(byKey[key], o)
		}
		var parts [][]porcupine.Operation
		for _, part := range byKey {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return "" },
	Step: func(state, in, _ any) (bool, any) {
		if o := in.(keyOp); o.write {
			return true, o.value
		} else {
			return o.value == state, state
		}
	},
	DescribeOperation: func(in, _ any) string { return fmt.Sprintf("%+v", in) },
}

// Clients of two leasing proxies read and write the same keys, while a proxy is paused for longer than its
// session's TTL, and the leader is paused for as long. etcd's leasing library does not take part, because it
// applies some writes twice.
func TestLeasedReadsAreLinearizable(t *testing.T) {
	t.Parallel()
	const keys, clients, ttl = 3, 3, 2 * time.Second
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 3})
	var proxies []*oracle.Member
	var kvs []clientv3.KV
	for i := range 2 {
		p, _ := leasingProxy(t, c.Members[i], fmt.Sprintf("proxy%d", i), "--proxy-leasing-ttl=2s", "--proxy-failure-wait=300ms")
		proxies = append(proxies, p)
		for range clients {
			kvs = append(kvs, connect(t, p.ClientURL))
		}
	}
	running, stop := context.WithCancel(t.Context())
	defer stop()
	var mu sync.Mutex
	var history []porcupine.Operation
	begin := time.Now()
	reads := 0
	var work sync.WaitGroup
	for who, kv := range kvs {
		work.Go(func() {
			rng := rand.New(rand.NewPCG(11, uint64(who)))
			for n := 0; running.Err() == nil; n++ {
				o := keyOp{key: rng.IntN(keys), write: rng.IntN(40) == 0, value: fmt.Sprintf("%d.%d", who, n)}
				ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
				at := time.Since(begin)
				var err error
				if name := fmt.Sprintf("stress/%d", o.key); o.write {
					_, err = kv.Put(ctx, name, o.value)
				} else {
					read := readRange
					if rng.IntN(3) == 0 {
						read = readTxn
					}
					o.value, err = read(ctx, kv, name)
				}
				cancel()
				done := porcupine.Operation{ClientId: who, Input: o, Call: int64(at), Return: int64(time.Since(begin))}
				if err != nil && o.write { // it may be done at any time from now on
					o.failed = true
					done.Input, done.Return = o, int64(time.Hour)
				}
				if errors.Is(err, errTorn) {
					t.Error(err)
				}
				mu.Lock()
				if err == nil || o.write {
					history = append(history, done)
				}
				if err == nil && !o.write {
					reads++
				}
				mu.Unlock()
				time.Sleep(time.Duration(rng.IntN(4)) * time.Millisecond) // a checker has to think about all of it
			}
		})
	}
	pause := func(m *oracle.Member, long time.Duration) {
		if err := m.Pause(); err != nil {
			t.Error(err)
		}
		time.Sleep(long)
		if err := m.Resume(); err != nil {
			t.Error(err)
		}
		time.Sleep(ttl / 2)
	}
	time.Sleep(ttl / 2)
	pause(proxies[0], ttl+ttl/2) // its session ends, and it does not know
	pause(c.Leader(), ttl)
	pause(proxies[1], ttl+ttl/2)
	leased := func() (ranges, txns, read int) {
		for _, p := range proxies {
			ranges += int(p.Metric(t, "kvd_proxy_leased_ranges_total"))
			txns += int(p.Metric(t, "kvd_proxy_leased_txns_total"))
		}
		mu.Lock()
		defer mu.Unlock()
		return ranges, txns, reads
	}
	enough := func(ranges, txns, read int) bool { return ranges >= read/30 && txns >= read/60 }
	for late := time.Now().Add(time.Minute); !enough(leased()) && time.Now().Before(late); {
		time.Sleep(100 * time.Millisecond) // a busy machine may have given the proxies no time to own anything
	}
	stop()
	work.Wait()
	verdict := porcupine.CheckOperationsTimeout(register, history, 5*time.Minute)
	if verdict != porcupine.Ok {
		t.Errorf("%d calls are not linearizable: %s", len(history), verdict)
	}
	ranges, txns, _ := leased()
	t.Logf("%d calls, %d reads, %d of them and %d as transactions answered by a proxy", len(history), reads, ranges, txns)
	if !enough(ranges, txns, reads) {
		t.Errorf("the proxies have answered %d and %d of %d reads: this was no test of leasing", ranges, txns, reads)
	}
}

var errTorn = errors.New("a transaction is torn")

func readRange(ctx context.Context, kv clientv3.KV, key string) (value string, err error) {
	r, err := kv.Get(ctx, key)
	if err == nil && len(r.Kvs) > 0 {
		value = string(r.Kvs[0].Value)
	}
	return value, err
}

// readTxn reads a key in the branch that is for it.
func readTxn(ctx context.Context, kv clientv3.KV, key string) (value string, err error) {
	r, err := kv.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), ">", 0)).
		Then(clientv3.OpGet(key)).Else(clientv3.OpGet(key), clientv3.OpGet(key)).Commit()
	if err != nil {
		return "", err
	}
	found := r.Responses[0].GetResponseRange()
	if len(found.Kvs) > 0 {
		value = string(found.Kvs[0].Value)
	}
	if r.Succeeded != (found.Count == 1) || r.Succeeded != (len(r.Responses) == 1) {
		return "", fmt.Errorf("%w: %v", errTorn, r)
	}
	return value, nil
}

// TestPausedProxyServesNoStaleReads pauses a proxy until another has written the keys that it owned, sends it
// reads of those keys, and resumes it.
func TestPausedProxyServesNoStaleReads(t *testing.T) {
	t.Parallel()
	forKvdAndEtcd(t, func(t *testing.T, m *oracle.Member) {
		owner, c := leasingProxy(t, m, "owner", "--proxy-leasing-ttl=2s")
		_, other := leasingProxy(t, m, "other")
		direct := connect(t, m.ClientURL)
		mustPut(t, other, "k", "old")
		readUntilLeased(t, c, direct, "k")
		testkit.Eventually(t, "the owner answers", func() bool {
			wantValue(t, c, "k", "old")
			return owner.Metric(t, "kvd_proxy_leased_ranges_total") > 0
		})
		testkit.Must(t, owner.Pause())
		mustPut(t, other, "k", "new") // once the session has ended
		const asked = 200
		ctx := testContext(t)
		sent := make(chan struct{}, asked)
		answers := make(chan error, asked)
		for range asked {
			go func() {
				sent <- struct{}{}
				r, err := c.Get(ctx, "k")
				if err == nil && string(r.Kvs[0].Value) != "new" {
					err = fmt.Errorf("the answer is %s", r.Kvs[0].Value)
				}
				answers <- err
			}()
		}
		for range asked {
			<-sent
		}
		testkit.Must(t, owner.Resume())
		for range asked {
			if err := <-answers; err != nil {
				t.Error(err)
				break
			}
		}
	})
}
