package state

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// A compaction may remove the key that a comparison reads. The wrong branch is then chosen, and its
// error must not reach the caller.
func TestOutdatedViewHidesErrorOfWrongBranch(t *testing.T) {
	c := newSession(t)
	key := []byte("k")
	c.apply(&Request{Put: &pb.PutRequest{Key: key}})
	outdated := c.machine.View()
	c.apply(&Request{DeleteRange: &pb.DeleteRangeRequest{Key: key}})
	c.apply(&Request{Put: &pb.PutRequest{Key: []byte("other")}})
	c.apply(&Request{Compaction: &pb.CompactionRequest{Revision: c.machine.Revision()}})
	c.flush()
	get := func(rev int64) []*pb.RequestOp {
		return []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, Revision: rev}}}}
	}
	_, err := outdated.ReadTxn(&pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}},
		Success: get(0),
		Failure: get(1000),
	})
	if !errors.Is(err, mvcc.ErrViewTooOld) {
		t.Errorf("%v, want ErrViewTooOld", err)
	}
}

// randomOps returns writes of a few keys, and ranges of them in between.
func randomOps(rng *rand.Rand, rev int64) (ops []*pb.RequestOp) {
	key := func() string { return string(rune('a' + rng.IntN(5))) }
	for range 1 + rng.IntN(8) {
		switch rng.IntN(5) {
		case 0, 1:
			ops = append(ops, opPut(key(), []byte(key())))
		case 2:
			op := opDelete(key(), key())
			op.GetRequestDeleteRange().PrevKv = true
			ops = append(ops, op)
		default:
			op := opRange(key(), []string{"", "f"}[rng.IntN(2)])
			r := op.GetRequestRange()
			r.Revision, r.KeysOnly, r.SortTarget = rev*rng.Int64N(2), rng.IntN(3) == 0, pb.RangeRequest_SortTarget(rng.IntN(5))
			ops = append(ops, op)
		}
	}
	return ops
}

// Each transaction runs on two machines. On one it starts with a large range, so that all its
// ranges are deferred. They are read only after further writes and a compaction.
func TestDeferredRangesSeeStateAtTheirPositionInTxn(t *testing.T) {
	testkit.Slow(t)
	rng := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	inline, deferring := newSession(t), newSessionWith(t, mvcc.Options{BulkKeys: 1, PackAbove: 1})
	both := func(r *Request) { inline.apply(r); deferring.apply(r) }
	both(&Request{Txn: txnOf(puts("z", inlineKeys+1)...)})
	for round := range 200 {
		ops := randomOps(rng, inline.machine.Revision())
		want := inline.apply(&Request{Txn: txnOf(ops...)}).Reply.(*TxnReply)
		got := deferring.apply(&Request{Txn: txnOf(slices.Insert(ops, 0, opRange("z", "\x00"))...)}).Reply.(*TxnReply)
		if want.Incomplete() || !got.Incomplete() {
			t.Fatalf("incomplete: with small ranges %t, with a big one %t", want.Incomplete(), got.Incomplete())
		}
		later := rng.IntN(4)
		if round%20 == 0 {
			later = 1000 // The records move to the history.
		}
		for range later {
			both(&Request{Txn: txnOf(randomOps(rng, 0)...)})
		}
		both(&Request{Put: &pb.PutRequest{Key: []byte("other")}})
		both(&Request{Compaction: &pb.CompactionRequest{Revision: inline.machine.Revision()}})
		if deferring.flushAndSweep(); deferring.machine.View().Swept == deferring.machine.Revision() {
			t.Fatal("the compaction has not waited")
		}
		testkit.Must(t, got.Complete(nil))
		if n := len(got.Responses[0].(*RangeReply).KVs); n != inlineKeys+1 {
			t.Fatalf("the big range has %d keys", n)
		}
		if got.Responses = got.Responses[1:]; !bytes.Equal(got.AppendTo(nil, Header{}), want.AppendTo(nil, Header{})) {
			t.Fatalf("the replies differ for %v", txnOf(ops...))
		}
		deferring.flush() // flush returns when the compaction is done.
	}
}

// flushAndSweep commits all rows, and does as much of a compaction as can be done.
func (c *session) flushAndSweep() {
	c.commit()
	c.machine.Sweep(1<<20, 1<<20)
}

type rejectingMeter struct{ err error }

func (m rejectingMeter) Gathered(int) error { return m.err }
func (m rejectingMeter) Visited(int) error  { return m.err }

func TestLargeValuesAreDeferredAndFailedReadBlocksNoCompaction(t *testing.T) {
	c := newSession(t)
	c.apply(&Request{Txn: txnOf(opPut("a", make([]byte, inlineBytes/4)))})
	reply := c.apply(&Request{Txn: txnOf(append(times(5, opRange("a", "")), opPut("a", nil))...)}).Reply.(*TxnReply)
	if !reply.Incomplete() {
		t.Fatal("the applier has read all values")
	}
	refused := errors.New("refused")
	if err := reply.Complete(rejectingMeter{refused}); !errors.Is(err, refused) {
		t.Fatal(err)
	}
	c.apply(&Request{Compaction: &pb.CompactionRequest{Revision: c.machine.Revision()}})
	if c.flushAndSweep(); c.machine.View().Swept != c.machine.Revision() {
		t.Error("the compaction waits")
	}
}

// countedReader counts the open readers of a store.
type countedReader struct {
	store.Reader
	open *int
}

func (r countedReader) Close() error {
	*r.open--
	return r.Reader.Close()
}

func TestDeferredRangesSurviveSnapshotInstall(t *testing.T) {
	c, open := newSession(t), 0
	read := func() (store.Reader, error) {
		r, err := c.disk.Read()
		open++
		return countedReader{r, &open}, err
	}
	empty := testkit.Value(c.disk.Read())(t)
	defer empty.Close()
	c.machine = testkit.Value(Load(empty, read, Options{Keys: mvcc.Options{CacheBytes: -1}}))(t)
	c.apply(&Request{Txn: txnOf(puts("z", inlineKeys+1)...)})
	c.flush()
	reply := c.apply(&Request{Txn: txnOf(opRange("z", "\x00"), opPut("a", nil), opRange("z", "\x00"))}).Reply.(*TxnReply)
	c.flush()

	c.machine.InvalidateViews()
	c.disk = memstore.New() // The snapshot has compacted all rows.
	testkit.Must(t, reply.Complete(nil))
	for _, i := range []int{0, 2} {
		if n := len(reply.Responses[i].(*RangeReply).KVs); n != inlineKeys+1 {
			t.Errorf("range %d has %d keys", i, n)
		}
	}
	if open != 0 {
		t.Errorf("%d readers are still open", open)
	}
}

func TestWritingTxnComparesEveryLiveKeyOfARange(t *testing.T) {
	c := newSession(t)
	for _, key := range []string{"a", "b", "c", "d", "d", "e"} {
		c.apply(&Request{Put: &pb.PutRequest{Key: []byte(key)}})
	}
	c.apply(&Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("b")}})
	for _, r := range []struct {
		from, to string
		version  int64
		want     bool
	}{
		{"a", "d", 1, true},
		{"a", "d", 0, false},
		{"a", "f", 1, false},
		{"b", "c", 0, true},
		{"b", "c", 1, false},
		{"d", "e", 2, true},
	} {
		equal := &pb.Compare{Key: []byte(r.from), RangeEnd: []byte(r.to), TargetUnion: &pb.Compare_Version{Version: r.version}}
		write := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("z")}}}
		before := c.machine.Revision()
		testkit.Must(t, c.apply(&Request{Txn: &pb.TxnRequest{Compare: []*pb.Compare{equal}, Success: []*pb.RequestOp{write}}}).Err)
		if wrote := c.machine.Revision() > before; wrote != r.want {
			t.Errorf("all keys in [%s, %s) have version %d: got %t", r.from, r.to, r.version, wrote)
		}
	}
}
