package leasing

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/proxy/keyrange"
	"kvd/internal/testkit"
)

const ourSession = 7

// newTableOwning returns a table whose session is valid for the given time, and that has acquired the keys
// at revisions from 10 on.
func newTableOwning(t *testing.T, long time.Duration, keys ...string) *ownedKeys {
	t.Helper()
	o := newOwnedKeys()
	o.setWatching(true)
	o.startSession(ourSession, leaseValidity{time.Now(), long})
	head := testkit.Value(proto.Marshal(&pb.ResponseHeader{Revision: 20, ClusterId: 3}))(t)
	o.noteHeader(head)
	for i, key := range keys {
		o.acquired(startAcquisition(t, o, key), int64(10+i), &mvccpb.KeyValue{Key: []byte(key), Value: []byte("v"), ModRevision: 5})
	}
	return o
}

func startAcquisition(t *testing.T, o *ownedKeys, key string) *acquisition {
	t.Helper()
	if o.tryAcquire(key) != nil {
		t.Fatalf("%s is acquired on its first read", key)
	}
	a := o.tryAcquire(key)
	if a == nil {
		t.Fatalf("%s is not acquired", key)
	}
	return a
}

// localResponse returns the table's response for a key, or nil if it has none.
func localResponse(t *testing.T, o *ownedKeys, key string) *pb.RangeResponse {
	t.Helper()
	data, _, _ := o.read(key, &pb.RangeRequest{Key: []byte(key)})
	if data == nil {
		return nil
	}
	var r pb.RangeResponse
	testkit.Must(t, proto.Unmarshal(data, &r))
	return &r
}

func TestOwnedKeyIsServedOnlyWhileItsSessionIsValid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newTableOwning(t, 5*time.Second, "k")
		time.Sleep(5*time.Second - 1)
		if r := localResponse(t, o, "k"); r == nil || r.Count != 1 || string(r.Kvs[0].Value) != "v" || r.Header.Revision != 20 || r.Header.ClusterId != 3 {
			t.Errorf("served %v", r)
		}
		time.Sleep(1 * time.Nanosecond)
		if r := localResponse(t, o, "k"); r != nil {
			t.Errorf("when it is not trusted: %v", r)
		}
		if o.tryAcquire("j"); o.tryAcquire("j") != nil {
			t.Error("an invalid session acquires keys")
		}
		o.renewSession(ourSession, leaseValidity{time.Now(), 5 * time.Second})
		if localResponse(t, o, "k") == nil {
			t.Error("a session that is renewed has lost its keys")
		}
		o.renewSession(ourSession+1, leaseValidity{time.Now(), time.Hour})
		time.Sleep(5 * time.Second)
		if localResponse(t, o, "k") != nil {
			t.Error("it was renewed by another session")
		}
		o.endSession()
		o.startSession(ourSession+1, leaseValidity{time.Now(), time.Hour})
		if localResponse(t, o, "k") != nil {
			t.Error("a key has outlived its session")
		}
	})
}

// Either clock can be wrong, because one may stop and the other may be set.
func TestElapsedUsesTheLargerOfBothClocks(t *testing.T) {
	now := time.Now()
	if got := elapsed(now.Round(0).Add(-time.Hour), now); got != time.Hour { // by the wall clock
		t.Errorf("%s have passed", got)
	}
	if got := elapsed(now.Add(-time.Minute), now); got != time.Minute {
		t.Errorf("%s have passed", got)
	}
}

func TestKeyIsNotServedDuringAWrite(t *testing.T) {
	o := newTableOwning(t, time.Hour, "k", "j")
	read := func() (bool, *ReadToken) {
		resp, _, token := o.read("k", &pb.RangeRequest{Key: []byte("k")})
		return resp != nil, token
	}
	first := o.beginWrite("l/", []keyrange.Range{{Key: "k"}})
	second := o.beginWrite("l/", []keyrange.Range{{Key: "k"}})
	if g := first.guards; len(g) != 1 || g[0].keys.Key != "l/k" || g[0].created != 10 {
		t.Errorf("the guards are %v", g)
	}
	if resp, token := read(); resp || token != nil {
		t.Error("the key is served or learned during a write")
	}
	first.end(nil)
	if resp, token := read(); resp || token != nil {
		t.Error("the key is served or learned during another write")
	}
	second.end(nil)
	_, early := read()
	if early == nil {
		t.Fatal("it cannot be learned")
	}
	third := o.beginWrite("l/", []keyrange.Range{{Key: "k"}})
	third.end(status.Error(codes.InvalidArgument, "no such lease"))
	o.learn(early, &mvccpb.KeyValue{Key: []byte("k"), Value: []byte("old")})
	if r := localResponse(t, o, "k"); r != nil {
		t.Errorf("a value from before the write is served: %v", r)
	}
	_, late := read()
	o.learn(late, nil)
	if r := localResponse(t, o, "k"); r == nil || r.Count != 0 || len(r.Kvs) != 0 {
		t.Errorf("a key that is not there: %v", r)
	}
	if localResponse(t, o, "j") == nil {
		t.Error("a write has cost another key")
	}
}

func TestWriteWithUnknownOutcomeReleasesTheKey(t *testing.T) {
	for _, code := range []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unknown, codes.Internal, codes.Aborted} {
		o := newTableOwning(t, time.Hour, "k")
		o.beginWrite("l/", []keyrange.Range{{Key: "k"}}).end(status.Error(code, "it may have been done"))
		if _, _, token := o.read("k", &pb.RangeRequest{}); token != nil || localResponse(t, o, "k") != nil || o.toDelete(9)["k"] != 10 {
			t.Errorf("%s: it is owned still", code)
		}
	}
}

// A proxy that is asked to release a key must not own it, whatever the order of events.
func TestRevokedKeyIsNeverOwned(t *testing.T) {
	for what, c := range map[string]struct {
		before, after func(o *ownedKeys)
		owned         bool
	}{
		"no revocation":                               {owned: true},
		"revoked during the acquisition":              {before: func(o *ownedKeys) { o.revokeRequested("k", 30, 31, ourSession) }},
		"revoked after the acquisition":               {after: func(o *ownedKeys) { o.revokeRequested("k", 30, 31, ourSession) }},
		"revoked from the previous owner":             {before: func(o *ownedKeys) { o.revokeRequested("k", 28, 29, 5) }, owned: true},
		"the owner before has left":                   {before: func(o *ownedKeys) { o.ownershipDeleted("k", 29) }, owned: true},
		"the ownership is deleted before it is known": {before: func(o *ownedKeys) { o.ownershipDeleted("k", 31) }},
		"the ownership is deleted":                    {after: func(o *ownedKeys) { o.ownershipDeleted("k", 31) }},
		"an earlier ownership of ours is found":       {before: func(o *ownedKeys) { o.disown("k", 28) }, owned: true},
		"a writer finds this one before it is known":  {before: func(o *ownedKeys) { o.disown("k", 30) }},
		"a writer finds an earlier one":               {after: func(o *ownedKeys) { o.disown("k", 28) }, owned: true},
		"the session ends":                            {before: func(o *ownedKeys) { o.endSession(); o.startSession(ourSession+1, leaseValidity{time.Now(), time.Hour}) }},
		"a range is written":                          {after: func(o *ownedKeys) { o.beginWrite("l/", []keyrange.Range{{Key: "a", End: "\x00"}}) }},
		"the ownership keys are deleted":              {after: func(o *ownedKeys) { o.beginWrite("l/", []keyrange.Range{{Key: "l/", End: "l0"}}) }},
	} {
		o := newTableOwning(t, time.Hour)
		a := startAcquisition(t, o, "k")
		if c.before != nil {
			c.before(o)
		}
		o.acquired(a, 30, nil)
		if c.after != nil {
			c.after(o)
		}
		if got := localResponse(t, o, "k") != nil; got != c.owned {
			t.Errorf("%s: it is owned: %t", what, got)
		}
		if o.tryAcquire("k"); !c.owned && o.session == ourSession && o.tryAcquire("k") != nil {
			t.Errorf("%s: the key is acquired again immediately", what)
		}
	}
}

func TestOwnedKeysStayWithinTheirLimits(t *testing.T) {
	o := newTableOwning(t, time.Hour)
	for i := range maxOwned + 200 {
		key := fmt.Sprint(i)
		o.tryAcquire(key)
		if a := o.tryAcquire(key); a != nil {
			o.acquired(a, int64(i+1), nil)
		}
		if held, leaving := o.counts(); held+leaving > maxOwned {
			t.Fatalf("%d keys are owned and %d left", held, leaving)
		}
		o.markDeleted(o.toDelete(1))
	}
	if held, _ := o.counts(); held < maxOwned/2 {
		t.Errorf("only %d keys are owned", held)
	}
	o = newTableOwning(t, time.Hour)
	value := bytes.Repeat([]byte("x"), 4<<20)
	for i := range 30 {
		key := fmt.Sprint(i)
		o.acquired(startAcquisition(t, o, key), int64(i+1), &mvccpb.KeyValue{Key: []byte(key), Value: value})
		if o.bytes > ownedBytes {
			t.Fatalf("%d bytes are kept", o.bytes)
		}
	}
	if localResponse(t, o, "29") == nil || localResponse(t, o, "0") != nil {
		t.Error("what was read last is not kept, or what was read first is")
	}
	o.acquired(startAcquisition(t, o, "huge"), 99, &mvccpb.KeyValue{Value: bytes.Repeat(value, 5)})
	if localResponse(t, o, "huge") != nil || localResponse(t, o, "29") == nil {
		t.Error("one key takes all")
	}
	for key := range o.all {
		o.ownershipDeleted(key, 1000)
	}
	if o.bytes != 0 || o.order.Len() != 0 {
		t.Errorf("of no keys %d bytes are kept", o.bytes)
	}
}

// The guards must detect an owner of any written key, and any ownership key inside a written range.
func TestGuardsCoverTheWrittenKeys(t *testing.T) {
	testkit.Slow(t)
	rng := rand.New(rand.NewPCG(3, 4))
	letters := []string{"", "a", "k", "l", "l/", "l/a", "l0", "m", "\xff"}
	word := func() string { return letters[rng.IntN(len(letters))] + letters[rng.IntN(len(letters))] }
	for range 20000 {
		var ranges []keyrange.Range
		for range 1 + rng.IntN(3)*rng.IntN(30) {
			r := keyrange.Range{Key: word()}
			switch rng.IntN(4) {
			case 0:
				r.End = word()
			case 1:
				r.End = "\x00"
			}
			ranges = append(ranges, r)
		}
		prefix := []string{"l/", "\xff", "a"}[rng.IntN(3)]
		narrowed := narrow(prefix, ranges)
		if len(narrowed) > maxGuards {
			t.Fatalf("%d ranges", len(narrowed))
		}
		guards := newOwnedKeys().beginWrite(prefix, narrowed).guards
		for range 20 {
			key := word()
			written := false
			for _, r := range ranges {
				plays := r.End == "" && len(r.Key) >= len(prefix) && r.Key[:len(prefix)] == prefix
				written = written || r.Contains(key) && !plays || r.End != "" && r.Contains(prefix+key)
			}
			guarded := false
			for _, g := range guards {
				guarded = guarded || g.keys.Contains(prefix+key)
			}
			if written && !guarded {
				t.Fatalf("%q of %q is written by %q, and guarded by none of %v", key, prefix, ranges, guards)
			}
		}
	}
}

func get(key string) *pb.RequestOp { return rangeOp(&pb.RangeRequest{Key: []byte(key)}) }

// since returns a comparison that a key was modified at or after a revision.
func since(key string, revision int64) *pb.Compare {
	return &pb.Compare{
		Key: []byte(key), Target: pb.Compare_MOD, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision - 1},
	}
}

func TestTransactionOnOwnedKeysIsServedLocally(t *testing.T) {
	o := newTableOwning(t, time.Hour, "k", "j") // modified at revision 5
	o.acquired(startAcquisition(t, o, "absent"), 15, nil)
	r := &pb.TxnRequest{
		Compare: []*pb.Compare{since("k", 5), since("absent", 5)},
		Success: []*pb.RequestOp{get("k")},
		Failure: []*pb.RequestOp{get("j"), get("absent"), rangeOp(&pb.RangeRequest{Key: []byte("k"), KeysOnly: true}), rangeOp(&pb.RangeRequest{Key: []byte("k"), CountOnly: true})},
	}
	pair := func(count int64, kvs ...*mvccpb.KeyValue) *pb.ResponseOp {
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 20}, Count: count, Kvs: kvs,
		}}}
	}
	j := &mvccpb.KeyValue{Key: []byte("j"), Value: []byte("v"), ModRevision: 5}
	k := &mvccpb.KeyValue{Key: []byte("k"), Value: []byte("v"), ModRevision: 5}
	bare := &mvccpb.KeyValue{Key: []byte("k"), ModRevision: 5}
	header := &pb.ResponseHeader{Revision: 20, ClusterId: 3}
	want := &pb.TxnResponse{Header: header, Responses: []*pb.ResponseOp{pair(1, j), pair(0), pair(1, bare), pair(1)}}
	if got := o.evaluate(r); !proto.Equal(got, want) {
		t.Errorf("served %v, want %v", got, want)
	}
	r.Compare = r.Compare[:1]
	want = &pb.TxnResponse{Header: header, Succeeded: true, Responses: []*pb.ResponseOp{pair(1, k)}}
	if got := o.evaluate(r); !proto.Equal(got, want) {
		t.Errorf("served %v, want %v", got, want)
	}
	w := o.beginWrite("l/", []keyrange.Range{{Key: "k"}})
	if got := o.evaluate(r); got != nil {
		t.Errorf("while a key is written: %v", got)
	}
	w.end(nil)
	if got := o.evaluate(r); got != nil {
		t.Errorf("before it is known what was written: %v", got)
	}
	if got := o.evaluate(&pb.TxnRequest{Success: []*pb.RequestOp{get("j")}}); got == nil {
		t.Error("another key is not served")
	}
	if got := o.evaluate(&pb.TxnRequest{Success: []*pb.RequestOp{get("j"), get("other")}}); got != nil {
		t.Errorf("with a key that is not owned: %v", got)
	}
	if got := o.evaluate(&pb.TxnRequest{Compare: []*pb.Compare{since("other", 0)}, Success: []*pb.RequestOp{get("j")}}); got != nil {
		t.Errorf("compared with a key that is not owned: %v", got)
	}
	o.renewSession(ourSession, leaseValidity{time.Now().Add(-time.Hour), time.Minute})
	if got := o.evaluate(&pb.TxnRequest{Success: []*pb.RequestOp{get("j")}}); got != nil {
		t.Errorf("when the session is not trusted: %v", got)
	}
}

func TestTransactionWithALargeResponseIsForwarded(t *testing.T) {
	o := newTableOwning(t, time.Hour)
	o.acquired(startAcquisition(t, o, "long"), 15, &mvccpb.KeyValue{Key: []byte("long"), Value: bytes.Repeat([]byte("x"), evaluatedBytes/2)})
	if got := o.evaluate(&pb.TxnRequest{Success: []*pb.RequestOp{get("long")}}); got == nil {
		t.Error("a response of half the limit is not served")
	}
	if got := o.evaluate(&pb.TxnRequest{Success: []*pb.RequestOp{get("long"), get("long")}}); got != nil {
		t.Errorf("%d bytes are served", proto.Size(got))
	}
}

// Transactions that write, or that a member might reject, must go to a member.
func TestOnlyTransactionsThatReadSingleKeysAreEvaluated(t *testing.T) {
	l := New(Options{Prefix: "l/"})
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k")}}}
	for what, r := range map[string]*pb.TxnRequest{
		"nothing":                {},
		"a put":                  {Success: []*pb.RequestOp{get("k"), put}},
		"a put if it fails":      {Success: []*pb.RequestOp{get("k")}, Failure: []*pb.RequestOp{put}},
		"a delete":               {Success: []*pb.RequestOp{deleteOp([]byte("k"))}},
		"a nested one":           {Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}}},
		"an empty operation":     {Success: []*pb.RequestOp{{}}},
		"an empty key":           {Success: []*pb.RequestOp{get("")}},
		"a range":                {Success: []*pb.RequestOp{rangeOp(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})}},
		"the past":               {Success: []*pb.RequestOp{rangeOp(&pb.RangeRequest{Key: []byte("k"), Revision: 3})}},
		"an ownership key":       {Success: []*pb.RequestOp{get("l/k")}},
		"a compare of an end":    {Compare: []*pb.Compare{{Key: []byte("k"), RangeEnd: []byte("l")}}, Success: []*pb.RequestOp{get("k")}},
		"a compare of no key":    {Compare: []*pb.Compare{{}}, Success: []*pb.RequestOp{get("k")}},
		"more than members take": {Compare: slices.Repeat([]*pb.Compare{since("k", 1)}, maxEvaluated), Success: []*pb.RequestOp{get("k")}},
	} {
		if l.readOnly(r) {
			t.Errorf("%s is evaluated", what)
		}
	}
	if !l.readOnly(&pb.TxnRequest{Compare: []*pb.Compare{since("k", 1)}, Success: []*pb.RequestOp{get("k")}}) {
		t.Error("one that reads is not evaluated")
	}
}

// An unknown comparison goes to a member, which may support it.
func TestUnknownComparisonIsForwarded(t *testing.T) {
	for _, c := range []*pb.Compare{{Target: 77}, {Result: 77}} {
		if _, ok := compare(c, nil); ok {
			t.Errorf("%v is known", c)
		}
	}
}
