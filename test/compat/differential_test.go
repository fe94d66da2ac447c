package compat

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const opsOfASequence = 1_000

// variants are the flags that sequences start their servers with, in turn.
var variants = []struct {
	name   string
	flags  []string
	limits limits
}{
	{"defaults", nil, limits{txnOps: 128, requestBytes: 1_572_864}},
	{"small limits", []string{"--max-txn-ops=8", "--max-request-bytes=20000"}, limits{txnOps: 8, requestBytes: 20_000}},
	{"often a snapshot", []string{"--snapshot-count=50", "--snapshot-catchup-entries=20"}, limits{txnOps: 128, requestBytes: 1_572_864}},
}

// TestEveryAnswerMatchesEtcd sends generated sequences to etcd and to kvd in lockstep and compares every
// response. KVD_COMPAT_SEED replays only the sequence of that seed. KVD_COMPAT_OPS sets the total number of
// operations, KVD_COMPAT_TARGET the binary under test, KVD_COMPAT_DIFFERENCES how many differences stop a
// sequence, and KVD_COMPAT_SCRIPT how many operations before a difference are shown. KVD_COMPAT_SHRINK=1
// searches for a shorter sequence that causes the first difference.
func TestEveryAnswerMatchesEtcd(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	reference, underTest := oracle.Etcd(t), oracle.UnderTest(t)
	if text := os.Getenv("KVD_COMPAT_SEED"); text != "" {
		seed := testkit.Value(strconv.ParseUint(text, 10, 64))(t)
		runSequence(t, reference, underTest, seed, min(testkit.Number(t, "KVD_COMPAT_OPS", opsOfASequence), opsOfASequence))
		return
	}
	total := testkit.Number(t, "KVD_COMPAT_OPS", testkit.Repetitions(6, 21)*opsOfASequence)
	first := testkit.FirstSeed()
	for i := 0; total > 0; i++ {
		seed, n := first+uint64(i), min(total, opsOfASequence)
		total -= n
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			t.Parallel()
			runSequence(t, reference, underTest, seed, n)
		})
	}
}

// runSequence sends the n operations that follow from a seed.
func runSequence(t *testing.T, reference, underTest oracle.Binary, seed uint64, n int) {
	t.Helper()
	variant := variants[seed%uint64(len(variants))]
	s := newSession(t, reference, underTest, variant.flags)
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0)), model: s.model, limits: variant.limits}
	restartAt := g.IntN(2 * n) // one sequence in two is interrupted
	began := time.Now()
	var ops []op
	differences := 0
	for len(ops) < n {
		o := g.next()
		if s.mayBeAnsweredLate(o) {
			continue
		}
		if len(ops) == restartAt {
			o = op{method: methodRestart, kill: g.one(2)}
		}
		ops = append(ops, o)
		d := s.do(o)
		if d == nil && len(ops)%25 == 0 {
			d = s.settleWatchers()
		}
		if d == nil && len(ops) == n {
			d = s.finish()
		}
		if d != nil {
			t.Errorf("seed %d (%s), operation %d: %v\nafter\n%sreplay with KVD_COMPAT_SEED=%d",
				seed, variant.name, len(ops)-1, d, script(ops, testkit.Number(t, "KVD_COMPAT_SCRIPT", 12)), seed)
			if os.Getenv("KVD_COMPAT_SHRINK") == "1" {
				ops = shrink(t, reference, underTest, variant.flags, ops)
				t.Fatalf("%d operations are enough:\n%s", len(ops), script(ops, len(ops)))
			}
			if differences++; differences >= testkit.Number(t, "KVD_COMPAT_DIFFERENCES", 1) {
				return
			}
		}
	}
	t.Logf("seed %d (%s): %d operations, revision %d, %d events, %s", seed, variant.name, n,
		s.model.revision, len(s.model.history), time.Since(began).Round(time.Millisecond))
}
