package api

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/base/wire"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// lockClient calls Election and Lock with encoded messages, because their descriptions
// are in a module that is not imported.
type lockClient struct {
	t      *testing.T
	member *fakeMember
	conn   *grpc.ClientConn
}

func newLockClient(t *testing.T) *lockClient {
	s := newFakeMember(t)
	return &lockClient{t, s, serve(t, s, Options{})}
}

func (c *lockClient) call(ctx context.Context, method string, in []byte) ([]byte, error) {
	var out []byte
	err := c.conn.Invoke(ctx, method, &in, &out, grpc.ForceCodecV2(rawCodec{}))
	return out, err
}

// rawCodec sends and receives encoded messages unchanged.
type rawCodec struct{ bytesCodec }

func (rawCodec) Unmarshal(data mem.BufferSlice, v any) error {
	*v.(*[]byte) = data.Materialize()
	return nil
}

func lockBytes(name string, lease int64) []byte {
	return wire.AppendInt(wire.AppendNonEmpty(nil, 1, []byte(name)), 2, uint64(lease))
}

func campaignBytes(name string, lease int64, value string) []byte {
	return wire.AppendNonEmpty(lockBytes(name, lease), 3, []byte(value))
}

func leaderBytes(k leaderKey) []byte {
	r := campaignReply{k}.AppendTo(nil, state.Header{})
	var leader []byte
	if err := decodeFields(r, nil, &leader); err != nil {
		panic(err)
	}
	return protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), leader)
}

// bytesFieldOf returns the field with this number.
func bytesFieldOf(t *testing.T, message []byte, num int) (b []byte) {
	t.Helper()
	fields := make([]any, num)
	fields[num-1] = &b
	testkit.Must(t, decodeFields(message, fields...))
	return b
}

func (c *lockClient) lock(ctx context.Context, name string, lease int64) (key string, err error) {
	out, err := c.call(ctx, "/v3lockpb.Lock/Lock", lockBytes(name, lease))
	return string(bytesFieldOf(c.t, out, 2)), err
}

func (c *lockClient) unlock(key string) {
	c.t.Helper()
	if _, err := c.call(c.t.Context(), "/v3lockpb.Lock/Unlock", wire.AppendNonEmpty(nil, 1, []byte(key))); err != nil {
		c.t.Fatal(err)
	}
}

func (c *lockClient) lease() int64 {
	c.t.Helper()
	r, err := pb.NewLeaseClient(c.conn).LeaseGrant(c.t.Context(), &pb.LeaseGrantRequest{TTL: 600})
	testkit.Must(c.t, err)
	return r.ID
}

// keys returns the keys with a prefix, in the order in which they were created.
func (c *lockClient) keys(prefix string) (all []string) {
	page, err := c.member.View().Range(&pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: prefixSpan(prefix).End, SortOrder: pb.RangeRequest_ASCEND, SortTarget: pb.RangeRequest_CREATE,
	})
	testkit.Must(c.t, err)
	for _, b := range page.KVs {
		kv, err := mvcc.Parse(b)
		testkit.Must(c.t, err)
		all = append(all, string(kv.Key))
	}
	return all
}

func TestLockWakesWaitersInOrder(t *testing.T) {
	c := newLockClient(t)
	first, err := c.lock(t.Context(), "l", c.lease())
	testkit.Must(t, err)
	got := make(chan string, 3)
	var running sync.WaitGroup
	for i := range 3 {
		lease := c.lease()
		running.Go(func() {
			key, err := c.lock(t.Context(), "l", lease)
			if err != nil {
				t.Error(err)
			}
			got <- key
		})
		testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("l/")) == i+2 })
	}
	places := c.keys("l/")
	if places[0] != first {
		t.Fatalf("%s holds the lock, and %s is first", first, places[0])
	}
	for i, place := range places[:3] {
		c.unlock(place)
		if next := <-got; next != places[i+1] {
			t.Errorf("after %s comes %s, want %s", place, next, places[i+1])
		}
		if len(got) > 0 {
			t.Errorf("two hold the lock after %s", place)
		}
	}
	running.Wait()
}

func TestLockCancelledWhileWaitingDeletesKey(t *testing.T) {
	for _, method := range []string{"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"} {
		c := newLockClient(t)
		if _, err := c.call(t.Context(), method, lockBytes("n", c.lease())); err != nil {
			t.Fatal(err)
		}
		for _, own := range []bool{true, false} {
			lease, leases := int64(0), len(testkit.Value(c.member.Leases(t.Context()))(t))
			if own {
				lease = c.lease()
				leases++
			}
			ctx, cancel := context.WithCancel(t.Context())
			ended := make(chan error)
			go func() {
				_, err := c.call(ctx, method, campaignBytes("n", lease, "x"))
				ended <- err
			}()
			testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("n/")) == 2 })
			cancel()
			if err := <-ended; status.Code(err) != codes.Canceled {
				t.Errorf("%s: got %v", method, err)
			}
			testkit.Eventually(t, "the waiter's key to go", func() bool { return len(c.keys("n/")) == 1 })
			testkit.Eventually(t, "only leases of clients", func() bool { return len(testkit.Value(c.member.Leases(t.Context()))(t)) == leases })
		}
	}
}

// blockingTxns is a member whose transactions block until the test releases them.
type blockingTxns struct {
	*fakeMember
	concerns func(*pb.TxnRequest) bool // selects the transactions that block; each signals begun
	begun    chan struct{}
	goOn     chan struct{} // closed to release them
}

func (m blockingTxns) Start(ctx context.Context, _ *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error {
	return startBy(m.Propose, ctx, req, raw, to)
}

func (m blockingTxns) Propose(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	if req.Txn != nil && m.concerns(req.Txn) {
		m.begun <- struct{}{}
		<-m.goOn
	}
	return m.fakeMember.Propose(ctx, req, raw)
}

func putsFirst(r *pb.TxnRequest) bool { return r.Success[0].GetRequestPut() != nil }

func TestLockCancelledWhileKeyIsPutDeletesKey(t *testing.T) {
	s := newFakeMember(t)
	h := blockingTxns{s, putsFirst, make(chan struct{}, 1), make(chan struct{})}
	conn, a := servingMember(t, s, h, Options{}, nil)
	c := &lockClient{t, s, conn}
	lease := c.lease()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 2)
	go func() {
		_, err := a.locks.lock(ctx, lockRequest{name: []byte("l"), lease: lease}, nil)
		ended <- err
	}()
	go func() {
		_, err := a.locks.campaign(ctx, campaignRequest{name: []byte("e"), lease: lease}, nil)
		ended <- err
	}()
	<-h.begun
	<-h.begun
	cancel()
	close(h.goOn)
	for range 2 {
		if err := <-ended; !errors.Is(err, context.Canceled) {
			t.Errorf("got %v", err)
		}
	}
	if keys := append(c.keys("l/"), c.keys("e/")...); len(keys) > 0 || s.View().Keys.Revision() == 1 {
		t.Errorf("%q are left", keys)
	}
}

func deletesFirst(r *pb.TxnRequest) bool { return r.Success[0].GetRequestDeleteRange() != nil }

// The client stops waiting, and retries with the same lease.
func TestLockRetrySurvivesCancellationOfTheFirstRequest(t *testing.T) {
	s := newFakeMember(t)
	h := blockingTxns{s, deletesFirst, make(chan struct{}, 1), make(chan struct{})}
	conn, a := servingMember(t, s, h, Options{}, nil)
	c := &lockClient{t, s, conn}
	first := testkit.Value(c.lock(t.Context(), "l", c.lease()))(t)
	lease := c.lease()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() {
		_, err := a.locks.lock(ctx, lockRequest{name: []byte("l"), lease: lease}, nil)
		ended <- err
	}()
	testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("l/")) == 2 })
	cancel()
	<-h.begun // The member is about to delete the key.
	c.unlock(first)
	again := make(chan string, 1)
	go func() {
		key, err := c.lock(t.Context(), "l", lease)
		if err != nil {
			t.Error(err)
		}
		again <- key
	}()
	select {
	case key := <-again: // The client has the lock while the key's deletion is pending.
		again <- key
	case <-time.After(100 * time.Millisecond):
	}
	close(h.goOn)
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	if key, keys := <-again, c.keys("l/"); len(keys) != 1 || keys[0] != key {
		t.Errorf("%s holds the lock, and its keys are %q", key, keys)
	}
}

// The client sends requests with the same lease to two members. One request is canceled, and its
// member deletes the key only after the other member has granted the lock.
func TestLockAtTwoMembersWithOneLease(t *testing.T) {
	for name, ask := range map[string]func(a *Server, ctx context.Context, lease int64) error{
		"lock": func(a *Server, ctx context.Context, lease int64) error {
			_, err := a.locks.lock(ctx, lockRequest{name: []byte("n"), lease: lease}, nil)
			return err
		},
		"campaign": func(a *Server, ctx context.Context, lease int64) error {
			_, err := a.locks.campaign(ctx, campaignRequest{name: []byte("n"), lease: lease, value: []byte("x")}, nil)
			return err
		},
	} {
		for _, stallsFirst := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, the first call ends: %v", name, stallsFirst), func(t *testing.T) {
				s := newFakeMember(t)
				h := blockingTxns{s, deletesFirst, make(chan struct{}, 1), make(chan struct{})}
				stalling := s.services(h, Options{}, slog.New(slog.DiscardHandler))
				conn, sound := servingMember(t, s, s, Options{}, nil)
				c := &lockClient{t, s, conn}
				first := testkit.Value(c.lock(t.Context(), "n", c.lease()))(t)
				lease := c.lease()
				ctx, cancel := context.WithCancel(t.Context())
				ended, answered := make(chan error, 1), make(chan error, 1)
				calls := []func(){
					func() { ended <- ask(stalling, ctx, lease) },
					func() { answered <- ask(sound, t.Context(), lease) },
				}
				if !stallsFirst {
					slices.Reverse(calls)
				}
				for _, call := range calls {
					rev := s.View().Keys.Revision()
					go call()
					testkit.Eventually(t, "the key is put", func() bool { return s.View().Keys.Revision() > rev })
				}
				cancel()
				<-h.begun // The member is about to delete the key.
				c.unlock(first)
				testkit.Must(t, <-answered)
				close(h.goOn)
				if err := <-ended; !errors.Is(err, context.Canceled) {
					t.Errorf("got %v", err)
				}
				if keys := c.keys("n/"); len(keys) != 1 || keys[0] != fmt.Sprintf("n/%x", lease) {
					t.Errorf("the holder's key is gone: %q are there", keys)
				}
			})
		}
	}
}

// A denied request that uses the lease of a waiting caller must not keep that caller's key alive.
func TestLockKeyDeletedAfterDeniedCallWithSameLease(t *testing.T) {
	c := newLockClient(t)
	held, lease := c.lease(), c.lease()
	enableAuth(t, c.conn)
	root, ann := logIn(t, c.conn, "root"), logIn(t, c.conn, "ann")
	testkit.Value(c.lock(root, "l", held))(t)
	ctx, cancel := context.WithCancel(root)
	ended := make(chan error, 1)
	go func() {
		_, err := c.lock(ctx, "l", lease)
		ended <- err
	}()
	testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("l/")) == 2 })
	if _, err := c.lock(ann, "l", lease); err == nil {
		t.Fatal("ann may not have it")
	}
	cancel()
	<-ended
	testkit.Eventually(t, "the waiter's key to go", func() bool { return len(c.keys("l/")) == 1 })
}

// cancellingMember is a member that cancels the request that puts a certain value.
type cancellingMember struct {
	*fakeMember
	value string
	leave func()
}

func (m cancellingMember) Start(ctx context.Context, _ *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error {
	return startBy(m.Propose, ctx, req, raw, to)
}

func (m cancellingMember) Propose(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	if req.Txn != nil && string(req.Txn.Success[0].GetRequestPut().GetValue()) == m.value {
		m.leave()
	}
	return m.fakeMember.Propose(ctx, req, raw)
}

func TestCanceledCampaignRetryKeepsTheLeader(t *testing.T) {
	s := newFakeMember(t)
	ctx, cancel := context.WithCancel(t.Context())
	conn, a := servingMember(t, s, cancellingMember{s, "other", cancel}, Options{}, nil)
	c := &lockClient{t, s, conn}
	r := campaignRequest{name: []byte("e"), lease: c.lease(), value: []byte("one")}
	testkit.Value(a.locks.campaign(t.Context(), r, nil))(t)
	r.value = []byte("other")
	if _, err := a.locks.campaign(ctx, r, nil); err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	if keys := c.keys("e/"); len(keys) != 1 {
		t.Errorf("the leader has lost its key: %q", keys)
	}
}

// The test revokes the role of a waiting caller. If its key remained, all later callers would wait
// forever.
func TestLockKeyDeletedAfterPermissionIsRevoked(t *testing.T) {
	c := newLockClient(t)
	enableAuth(t, c.conn)
	root, ann := logIn(t, c.conn, "root"), logIn(t, c.conn, "ann")
	testkit.Value(c.lock(root, "a", 0))(t)
	ctx, cancel := context.WithCancel(ann)
	lease := testkit.Value(pb.NewLeaseClient(c.conn).LeaseGrant(ann, &pb.LeaseGrantRequest{TTL: 600}))(t).ID
	ended := make(chan error, 1)
	go func() {
		_, err := c.lock(ctx, "a", lease)
		ended <- err
	}()
	testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("a/")) == 2 })
	testkit.Value(pb.NewAuthClient(c.conn).UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(t)
	cancel()
	if err := <-ended; status.Code(err) != codes.Canceled {
		t.Error(err)
	}
	testkit.Eventually(t, "the waiter's key to go", func() bool { return len(c.keys("a/")) == 1 })
}

func TestLockFailsWhenLeaseEnds(t *testing.T) {
	for method, text := range map[string]string{
		"/v3lockpb.Lock/Lock":             "mutex: session is expired",
		"/v3electionpb.Election/Campaign": "election: not leader",
	} {
		c := newLockClient(t)
		if _, err := c.call(t.Context(), method, lockBytes("n", c.lease())); err != nil {
			t.Fatal(err)
		}
		lease, ended := c.lease(), make(chan error)
		go func() {
			_, err := c.call(t.Context(), method, campaignBytes("n", lease, "x"))
			ended <- err
		}()
		testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("n/")) == 2 })
		if _, err := pb.NewLeaseClient(c.conn).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: lease}); err != nil {
			t.Fatal(err)
		}
		expectError(t, <-ended, codes.Unknown, text)
	}
}

func TestLockTwiceWithOneLeaseHasOneKey(t *testing.T) {
	c := newLockClient(t)
	lease := c.lease()
	first, err := c.lock(t.Context(), "l", lease)
	testkit.Must(t, err)
	again, err := c.lock(t.Context(), "l", lease)
	if err != nil || again != first || first != fmt.Sprintf("l/%x", lease) {
		t.Errorf("first %q, then %q, %v", first, again, err)
	}
}

func TestLockWaitsThroughCompaction(t *testing.T) {
	c := newLockClient(t)
	first, err := c.lock(t.Context(), "l", c.lease())
	testkit.Must(t, err)
	lease, got := c.lease(), make(chan error)
	go func() {
		_, err := c.lock(t.Context(), "l", lease)
		got <- err
	}()
	testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("l/")) == 2 })
	kv := pb.NewKVClient(c.conn)
	for range 10 {
		put(t, kv, "other", "x")
	}
	if _, err := kv.Compact(t.Context(), &pb.CompactionRequest{Revision: c.member.View().Keys.Revision()}); err != nil {
		t.Fatal(err)
	}
	c.unlock(first)
	if err := <-got; err != nil {
		t.Error(err)
	}
}

func TestObserveSendsLeaders(t *testing.T) {
	c := newLockClient(t)
	s, err := c.conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, "/v3electionpb.Election/Observe", grpc.ForceCodecV2(rawCodec{}))
	testkit.Must(t, err)
	in := wire.AppendNonEmpty(nil, 1, []byte("e"))
	testkit.Must(t, s.SendMsg(&in))
	testkit.Must(t, s.CloseSend())
	hears := func(value string) {
		t.Helper()
		var out []byte
		testkit.Must(t, s.RecvMsg(&out))
		kv, err := mvcc.Parse(bytesFieldOf(t, out, 2))
		if err != nil || string(kv.Value) != value {
			t.Fatalf("hears %q, want %q (%v)", kv.Value, value, err)
		}
	}
	campaign := func(value string) leaderKey {
		t.Helper()
		out, err := c.call(t.Context(), "/v3electionpb.Election/Campaign", campaignBytes("e", c.lease(), value))
		testkit.Must(t, err)
		var k *leaderKey
		testkit.Must(t, decodeFields(out, nil, &k))
		return *k
	}
	first := campaign("one")
	hears("one")
	in = wire.AppendNonEmpty(leaderBytes(first), 2, []byte("more"))
	if _, err := c.call(t.Context(), "/v3electionpb.Election/Proclaim", in); err != nil {
		t.Fatal(err)
	}
	hears("more")
	if _, err := c.call(t.Context(), "/v3electionpb.Election/Resign", leaderBytes(first)); err != nil {
		t.Fatal(err)
	}
	_, err = c.call(t.Context(), "/v3electionpb.Election/Leader", wire.AppendNonEmpty(nil, 1, []byte("e")))
	expectError(t, err, codes.Unknown, "election: no leader")
	_, err = c.call(t.Context(), "/v3electionpb.Election/Proclaim", in)
	expectError(t, err, codes.Unknown, "election: not leader")
	second := campaign("two")
	hears("two")
	out, err := c.call(t.Context(), "/v3electionpb.Election/Leader", wire.AppendNonEmpty(nil, 1, []byte("e")))
	if err != nil || !bytes.Contains(out, second.key) {
		t.Errorf("got %q, %v", out, err)
	}
}

func TestStopEndsWaitingLocks(t *testing.T) {
	s := newFakeMember(t)
	ended := make(chan error, 1)
	t.Cleanup(func() { // runs after the server has stopped
		if err := <-ended; err == nil {
			t.Error("the waiter has got the lock")
		}
	})
	c := &lockClient{t, s, serve(t, s, Options{})}
	if _, err := c.lock(t.Context(), "l", c.lease()); err != nil {
		t.Fatal(err)
	}
	lease := c.lease()
	go func() {
		_, err := c.lock(context.WithoutCancel(t.Context()), "l", lease)
		ended <- err
	}()
	testkit.Eventually(t, "a waiter", func() bool { return len(c.keys("l/")) == 2 })
}

// FuzzLockRequests decodes its input as each Election and Lock request, and expects an error
// whenever package proto returns one.
func FuzzLockRequests(f *testing.F) {
	f.Add(campaignBytes("name", 7, "value"))
	f.Add(leaderBytes(leaderKey{name: []byte("n"), key: []byte("n/7"), rev: 3, lease: 7}))
	f.Add([]byte{0x0a, 0x80})
	f.Add([]byte{0x0b, 0x0c})
	f.Add([]byte{0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f})
	f.Fuzz(func(t *testing.T, b []byte) {
		sound := proto.Unmarshal(b, &emptypb.Empty{}) == nil
		for name, decode := range map[string]func() error{
			"lock":     func() error { _, err := decodeLock(b); return err },
			"unlock":   func() error { _, err := decodeUnlock(b); return err },
			"campaign": func() error { _, err := decodeCampaign(b); return err },
			"leader":   func() error { _, err := decodeLeader(b); return err },
		} {
			if err := decode(); (err == nil) != sound {
				t.Errorf("%s of %x: %v, and package proto takes it: %v", name, b, err, sound)
			}
		}
		r, err := decodeResign(b)
		if err == nil && !sound {
			t.Errorf("resign of %x is taken", b)
		}
		if err == nil && r.leader != nil {
			again, err := decodeResign(leaderBytes(*r.leader))
			if err != nil || !bytes.Equal(again.leader.key, r.leader.key) || again.leader.rev != r.leader.rev {
				t.Errorf("%x is read as %+v, and written and read as %+v, %v", b, r.leader, again.leader, err)
			}
		}
		if _, err := decodeProclaim(b); err == nil && !sound {
			t.Errorf("proclaim of %x is taken", b)
		}
	})
}
