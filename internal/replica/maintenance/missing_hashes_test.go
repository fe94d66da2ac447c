package maintenance

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health"
	"kvd/internal/state"
	"kvd/internal/testkit"
)

// compactTwice begins a compaction before the previous one has finished, so neither leaves a hash.
func (c *cluster) compactTwice() {
	c.put("a", "1")
	c.put("a", "2")
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, f := range c.members {
		var out state.Outcome
		for i := range int64(2) {
			request := &state.Request{Compaction: &pb.CompactionRequest{Revision: f.machine.Revision() - 1 + i}}
			out = f.machine.Apply(state.Entry{Index: c.index + 1 + uint64(i), Term: c.term, Request: request})
		}
		f.done(out)
	}
	c.index += 2
	c.log = append(c.log, entry{}, entry{})
}

func TestRepeatedCompactionsWithoutAHashAreReported(t *testing.T) {
	for size, want := range map[int]bool{1: false, 3: true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, size)
			log := new(testkit.Log)
			u := c.newManager(c.members[size-1].id, compactionsEveryMinute, func(d *Dependencies) {
				d.Logger = slog.New(slog.NewTextHandler(log, nil))
			})
			defer run(t, u)()
			expect := func(when string, want bool) {
				t.Helper()
				if got := u.Problems().Has(health.HashesMissing); got != want {
					t.Errorf("%d members, %s: the symptom is %t, want %t", size, when, got, want)
				}
			}
			time.Sleep(time.Second)
			for range 10 {
				c.compactTwice()
			}
			time.Sleep(time.Hour)
			expect("after a burst", false)
			for range minMissingHashes + 2 {
				c.compactTwice()
				time.Sleep(time.Minute)
			}
			expect("after several checks", want)
			if n := strings.Count(log.String(), health.New(health.HashesMissing).WithRemedy()); (n == 1) != want {
				t.Errorf("%d members: the remedy was logged %d times", size, n)
			}
			c.put("a", "3")
			c.compact(c.members[0].View().Keys.Revision())
			time.Sleep(time.Minute)
			expect("after a hash", false)
		})
	}
}
