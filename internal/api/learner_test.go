package api

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestLearnerRejectsMostRPCs(t *testing.T) {
	s := newUnknownMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	s.add(member.Member{ID: fakeMemberID, Name: "solo", Learner: true})
	conn, a := serving(t, s, Options{})
	const text = "etcdserver: rpc not supported for learner"
	served := map[string]bool{
		"/etcdserverpb.Maintenance/Status":   true,
		"/etcdserverpb.Maintenance/Snapshot": true,
		"/kvd.Usage/Report":                  true,
		"/grpc.health.v1.Health/Check":       true, // Otherwise clients that check this RPC would never connect.
		"/grpc.health.v1.Health/List":        true,
		"/grpc.health.v1.Health/Watch":       true,
	}
	for name, h := range a.dispatcher.handlers {
		err := callEmpty(t.Context(), conn, name, h.Stream != nil)
		if served[name] {
			if err != nil {
				t.Errorf("%s: %v", name, err)
			}
			continue
		}
		if st := status.Convert(err); st.Code() != codes.FailedPrecondition || st.Message() != text {
			t.Errorf("%s: %v", name, err)
		}
	}
	kv := pb.NewKVClient(conn)
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true}))(t)
	_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
	expectError(t, err, codes.FailedPrecondition, text)
	if st := testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}))(t); !st.IsLearner {
		t.Errorf("its status is %v", st)
	}
}

// callEmpty calls an RPC with an empty request.
func callEmpty(ctx context.Context, conn *grpc.ClientConn, name string, streams bool) error {
	if !streams {
		return conn.Invoke(ctx, name, &emptypb.Empty{}, &emptypb.Empty{})
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, name)
	if err != nil {
		return err
	}
	// Errors of sending are returned by receiving.
	_ = stream.SendMsg(&emptypb.Empty{})
	_ = stream.CloseSend()
	err = stream.RecvMsg(&emptypb.Empty{})
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func TestUnknownMemberIsNotTreatedAsALearner(t *testing.T) {
	kv := pb.NewKVClient(serve(t, newUnknownMember(t), Options{}))
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}))(t)
}

func TestCorruptMemberRejectsReads(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{Election: time.Millisecond})
	kv, maintenance := pb.NewKVClient(conn), pb.NewMaintenanceClient(conn)
	put(t, kv, "k", "v")
	w := newWatchClient(t, conn)
	w.create(&pb.WatchCreateRequest{Key: []byte("k")})
	testkit.Value(w.stream.Recv())(t)
	get := &pb.RangeRequest{Key: []byte("k")}
	stale := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
	lookup := &pb.TxnRequest{Success: []*pb.RequestOp{opGet("k")}}
	alarm := func(action pb.AlarmRequest_AlarmAction, id uint64) {
		t.Helper()
		testkit.Value(maintenance.Alarm(t.Context(), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT}))(t)
	}
	const text = "etcdserver: corrupt cluster"

	// As in etcd, only writes are rejected if the corrupt member is another one or is unknown.
	for _, id := range []uint64{0, 77} {
		alarm(pb.AlarmRequest_ACTIVATE, id)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		expectError(t, err, codes.DataLoss, text)
		testkit.Value(kv.Range(t.Context(), get))(t)
		testkit.Value(kv.Txn(t.Context(), lookup))(t)
		alarm(pb.AlarmRequest_DEACTIVATE, id)
	}
	put(t, kv, "k", "w")
	testkit.Value(w.stream.Recv())(t)

	alarm(pb.AlarmRequest_ACTIVATE, fakeMemberID)
	_, err := w.stream.Recv()
	expectError(t, err, codes.DataLoss, text)
	for _, r := range []*pb.RangeRequest{get, stale} {
		_, err = kv.Range(t.Context(), r)
		expectError(t, err, codes.DataLoss, text)
	}
	_, err = kv.Txn(t.Context(), lookup)
	expectError(t, err, codes.DataLoss, text)
	_, err = testkit.Value(kv.RangeStream(t.Context(), get))(t).Recv()
	expectError(t, err, codes.DataLoss, text)
	_, err = testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t).Recv()
	expectError(t, err, codes.DataLoss, text)

	// The RPCs that an operator needs for diagnosis and repair are still served.
	testkit.Value(maintenance.HashKV(t.Context(), &pb.HashKVRequest{}))(t)
	testkit.Value(maintenance.Hash(t.Context(), &pb.HashRequest{}))(t)
	testkit.Value(testkit.Value(maintenance.Snapshot(t.Context(), &pb.SnapshotRequest{}))(t).Recv())(t)
	testkit.Value(pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true}))(t)
	if st := testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t); len(st.Errors) != 1 {
		t.Errorf("its status is %v", st)
	}
	alarm(pb.AlarmRequest_DEACTIVATE, fakeMemberID)
	if got := testkit.Value(kv.Range(t.Context(), get))(t); string(got.Kvs[0].Value) != "w" {
		t.Errorf("after all, there is %v", got)
	}
}
