package api

import (
	"context"
	"log/slog"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	"kvd/internal/replica"
	"kvd/internal/testkit"
)

func (*fakeMember) StartBarrier(*replica.Read, replica.Proposer) error {
	panic("a member that is current needs no barrier")
}

// readIndexMember lets the test complete each barrier.
type readIndexMember struct {
	*fakeMember
	barriers chan replica.Proposer
}

func (readIndexMember) Current() bool { return false }

func (readIndexMember) Barrier(context.Context) error { panic("a goroutine waits for the barrier") }

func (m readIndexMember) StartBarrier(_ *replica.Read, to replica.Proposer) error {
	m.barriers <- to
	return nil
}

func TestKeyIsReadWhenItsBarrierEnds(t *testing.T) {
	s := newFakeMember(t)
	m := readIndexMember{s, make(chan replica.Proposer, 1)}
	conn, _ := servingMember(t, s, m, Options{}, slog.New(slog.DiscardHandler))
	kv := pb.NewKVClient(conn)
	get := func(r *pb.RangeRequest, value string, barrier error) (*pb.RangeResponse, error) {
		done := make(chan struct{})
		defer func() { <-done }()
		go func() {
			defer close(done)
			to := <-m.barriers
			if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: r.Key, Value: []byte(value)}); err != nil { // on the same connection
				t.Error(err)
			}
			to.Answer(nil, barrier)
			to.Flush()
		}()
		return kv.Range(t.Context(), r)
	}
	for _, value := range []string{"short", string(make([]byte, 1<<20))} {
		if got := testkit.Value(get(&pb.RangeRequest{Key: []byte("k")}, value, nil))(t); len(got.Kvs) != 1 || string(got.Kvs[0].Value) != value {
			t.Errorf("the value of %d bytes that came before the end of the barrier was not read", len(value))
		}
	}
	_, err := get(&pb.RangeRequest{Key: []byte("k")}, "v", replica.ErrLeaderChanged)
	expectError(t, err, codes.Unavailable, "etcdserver: leader changed")
	_, err = get(&pb.RangeRequest{Key: []byte("k"), Revision: 99}, "v", nil)
	expectError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
}
