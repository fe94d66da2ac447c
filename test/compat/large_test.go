package compat

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/threshold"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	largeRounds = 24 // each ends with a restart of kvd
	largeSteps  = 60 // in a round
)

// TestLargeDataPathsMatchEtcd plays a seeded history on etcd, and on a kvd whose thresholds are so low that
// it takes its paths for large data all the time. Only kvd is stopped and killed in between. The test compares
// responses, errors, watch events and hashes. KVD_TEST_SEED replays a history.
func TestLargeDataPathsMatchEtcd(t *testing.T) {
	if os.Getenv("KVD_TEST_PROXY") != "" {
		testkit.SkipExpected(t, "it runs without a proxy")
	}
	t.Parallel()
	h := newLargeHistory(t, testkit.Seed(t))
	ends := []func(){h.stop, h.killAfterWrite, h.stop, h.killDuringDeletion, h.stop, h.killDuringCompaction}
	for round := range largeRounds {
		for range largeSteps {
			h.step()
		}
		ends[round%len(ends)]()
		h.compareState()
	}
	h.compareState()

	h.log.WriteString(h.target.member.Log())
	want := []string{`"saved-index":true`, `"saved-index":false`}
	for _, path := range []threshold.Path{
		threshold.BulkDeletion, threshold.ParallelDeletion, threshold.PackedKeys,
		threshold.DeferredRange, threshold.StoredEvents, threshold.SharedScan, threshold.LargeRevision, threshold.RebuiltFreelist,
	} {
		want = append(want, threshold.Prefix+string(path))
	}
	for _, text := range want {
		n := strings.Count(h.log.String(), text)
		t.Logf("%s: %d times", text, n)
		if n < 2 {
			t.Errorf("kvd has logged %q %d times: the history misses a path", text, n)
		}
	}
	t.Logf("revision %d, %d events, %d fragments", h.model.revision, len(h.model.history), h.fragments)
	if h.fragments == 0 {
		t.Error("no revision was sent in fragments")
	}
}

// A largeHistory is a session in which only kvd restarts. It ends the test at the first difference.
type largeHistory struct {
	*session
	g         *largeGenerator
	ops       []op
	log       strings.Builder // of the kvd processes that have ended
	fragments int
}

func newLargeHistory(t *testing.T, seed uint64) *largeHistory {
	s := &session{t: t, model: newModel()}
	h := &largeHistory{session: s, g: &largeGenerator{rand.New(rand.NewPCG(seed, 0)), s.model}}
	bin := oracle.KvdWithLowThresholds(t)
	s.oracle = newSide(t, oracle.Start(t, oracle.Etcd(t), oracle.Options{
		Args: []string{fmt.Sprint("--max-txn-ops=", largeTxnOps), "--unsafe-no-fsync"}, Env: []string{oracle.OneProcessor},
	}))
	// Only under a memory limit is a revision large, and only with several processors a deletion parallel.
	s.target = newSide(t, oracle.Start(t, bin, oracle.Options{Args: h.flags(), Env: []string{"GOMEMLIMIT=1GiB", "GOMAXPROCS=2"}}))
	testkit.Must(t, s.watchAll(2))
	return h
}

// flags returns the flags for one start of kvd.
func (h *largeHistory) flags() []string {
	oneOf := func(values ...string) string { return values[h.g.IntN(len(values))] }
	return []string{
		fmt.Sprint("--max-txn-ops=", largeTxnOps), "--log-format=json",
		"--value-cache-bytes=" + oneOf("0", "0", "16KiB", "64MiB"),
		"--flush-interval=" + oneOf("1ms", "10ms", "100ms"),
		"--compaction-batch-limit=" + oneOf("100", "1000"),
		"--compaction-sleep-interval=1ms",
	}
}

func (h *largeHistory) check(d *difference) {
	h.t.Helper()
	if d != nil {
		h.t.Fatalf("operation %d: %v\nafter\n%s", len(h.ops)-1, d, script(h.ops, testkit.Number(h.t, "KVD_COMPAT_SCRIPT", 6)))
	}
}

func (h *largeHistory) play(o op) {
	h.t.Helper()
	h.ops = append(h.ops, o)
	h.check(h.do(o))
}

func (h *largeHistory) step() {
	switch n := h.g.IntN(100); {
	case n < 3:
		h.compact()
	case n < 7:
		h.replay()
	case n < 10:
		h.compareLease(h.g.leaseID())
	default:
		h.play(h.g.next())
	}
}

// compact compacts both, and compares the hashes that they have stored for it.
func (h *largeHistory) compact() {
	before := h.model.compacted
	h.play(kv("Compact", &pb.CompactionRequest{Revision: h.g.pastRevision(), Physical: true}))
	if h.model.compacted != before {
		h.play(maintenance("HashKV", &pb.HashKVRequest{Revision: h.model.compacted}))
	}
}

func (h *largeHistory) compareState() {
	h.check(h.settleWatchers())
	h.play(kv("Range", &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
	h.play(maintenance("HashKV", &pb.HashKVRequest{}))
	for id := range int64(largeLeases) {
		h.compareLease(id + 1)
	}
	h.replay()
}

// compareLease compares the keys of a lease, but not its remaining time, which a restart renews.
func (h *largeHistory) compareLease(id int64) {
	o := lease("LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	h.ops = append(h.ops, o)
	a, b := h.both(func(one *side) answer {
		a := one.send(o)
		if r, ok := a.msg.(*pb.LeaseTimeToLiveResponse); ok {
			r.TTL = min(r.TTL, 1)
		}
		return a
	})
	h.check(h.compare(o, a, b))
}

// replay watches a span on kvd from a past revision, and compares the events with those that etcd has sent.
func (h *largeHistory) replay() {
	h.check(h.settleWatchers())
	r := &pb.WatchCreateRequest{StartRevision: max(h.g.pastRevision(), h.model.compacted+1), PrevKv: true, Fragment: h.g.IntN(3) > 0}
	r.Key, r.RangeEnd = h.g.span()
	w := &watcher{key: r.Key, end: r.RangeEnd, from: r.StartRevision, put: h.g.IntN(4) == 0}
	if w.put {
		r.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
	}
	o := watchCreate(0, r)
	h.ops = append(h.ops, o)
	want := h.model.due(w)
	got, err := h.receive(r, len(want))
	if err != nil {
		h.check(&difference{what: o.String(), oracle: fmt.Sprint(len(want), " events"), target: fmt.Sprint(len(got), " events, then ", err)})
	}
	h.check(compareEvents(o.String(), want, got))
}

// receive watches on kvd until it has whole revisions with at least n events.
func (h *largeHistory) receive(r *pb.WatchCreateRequest, n int) (events []event, err error) {
	ctx, cancel := context.WithTimeout(h.target.ctx, answerWithin)
	defer cancel()
	stream, err := pb.NewWatchClient(h.target.conn).Watch(ctx)
	if err != nil {
		return nil, err
	}
	if err := stream.Send(oracle.Watch(r)); err != nil {
		return nil, err
	}
	for open := false; open || len(events) < n; {
		resp, err := stream.Recv()
		switch {
		case err != nil:
			return events, err
		case resp.Canceled, resp.Fragment && !r.Fragment:
			return events, errors.New(text(resp))
		case !open && len(events) > 0 && len(resp.Events) > 0 && resp.Events[0].Kv.ModRevision == events[len(events)-1].Kv.ModRevision:
			return events, errors.New("a revision is split without fragments")
		}
		events, open = append(events, resp.Events...), resp.Fragment
		if open {
			h.fragments++
		}
	}
	return events, nil
}

// restartKvd ends kvd and starts it with other flags. Its watcher of everything resumes after the last
// revision that was compared.
func (h *largeHistory) restartKvd(kill bool) {
	h.ops = append(h.ops, op{method: methodRestart, kill: kill})
	old := h.target.member
	old.Args = h.flags()
	h.target = h.target.restart(h.t, kill)
	h.log.WriteString(old.Log())
	from := int64(2)
	if n := len(h.model.history); n > 0 {
		from = h.model.history[n-1].Kv.ModRevision + 1
	}
	w := testkit.Value(h.target.open(nil))(h.t)
	testkit.Must(h.t, w.stream.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from, PrevKv: true})))
	h.target.history = w
	h.check(h.settleWatchers())
}

func (h *largeHistory) stop() {
	h.check(h.settleWatchers())
	h.play(kv("DeleteRange", h.g.deletion()))
	h.restartKvd(false)
}

// killAfterWrite kills kvd when it has acknowledged a write, whose rows are then rarely stored.
func (h *largeHistory) killAfterWrite() {
	h.check(h.settleWatchers())
	h.play(h.g.mixedTxn())
	h.restartKvd(true)
}

// killDuringDeletion kills kvd while a deletion is on its way. That must be applied whole or not at all,
// and then it is sent again: timing does not change the history.
func (h *largeHistory) killDuringDeletion() {
	h.check(h.settleWatchers())
	deletion := h.g.deletion()
	o := kv("DeleteRange", deletion)
	h.ops = append(h.ops, o)
	sent, target := make(chan answer, 1), h.target
	go func() { sent <- target.send(o) }()
	time.Sleep(time.Duration(h.g.IntN(3000)) * time.Microsecond)
	target.member.Kill()
	h.restartKvd(true)
	acknowledged := (<-sent).msg != nil

	count := kv("Range", &pb.RangeRequest{Key: deletion.Key, RangeEnd: deletion.RangeEnd, CountOnly: true})
	if r, _ := h.target.send(count).msg.(*pb.RangeResponse); r.GetCount() > 0 && !acknowledged {
		h.check(h.compare(count, h.oracle.send(count), answer{msg: r}))
		h.check(h.do(o))
		return
	}
	h.model.learn(o, h.oracle.send(o))
}

// killDuringCompaction kills kvd when it has accepted a compaction, and waits until its successor has finished that.
func (h *largeHistory) killDuringCompaction() {
	h.play(h.g.fill())
	h.play(kv("DeleteRange", h.g.deletion()))
	h.check(h.settleWatchers())
	rev := h.model.spared(h.model.revision)
	o := kv("Compact", &pb.CompactionRequest{Revision: rev})
	h.ops = append(h.ops, o)
	a, b := h.oracle.send(o), h.target.send(o)
	time.Sleep(time.Duration(h.g.IntN(20)) * time.Millisecond)
	h.restartKvd(true)
	h.check(h.compare(o, a, b))
	h.model.learn(o, a)
	h.check(h.drain(rev))
}
