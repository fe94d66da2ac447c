package apiclient

import (
	"context"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// compactingMember cancels every watch as compacted. Only the first read finds the key.
type compactingMember struct {
	fakeetcd.Unimplemented
	reads atomic.Int32
}

func (m *compactingMember) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 9}}
	if m.reads.Add(1) == 1 {
		resp.Kvs = []*mvccpb.KeyValue{{Key: []byte("k")}}
	}
	return resp, nil
}

func (*compactingMember) Watch(s pb.Watch_WatchServer) error {
	for {
		r, err := s.Recv()
		if err != nil {
			return err
		}
		if r.GetCreateRequest() == nil {
			continue
		}
		for _, resp := range []*pb.WatchResponse{{Created: true}, {Canceled: true, CompactRevision: 8}} {
			resp.Header = &pb.ResponseHeader{Revision: 9}
			if err := s.Send(resp); err != nil {
				return err
			}
		}
	}
}

func TestACanceledWatchNeitherCountsAsADeletionNorHidesOne(t *testing.T) {
	t.Parallel()
	m := &compactingMember{}
	c := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{fakeetcd.Start(t, m).Addr}, Logger: zap.NewNop()}))(t)
	defer c.Close()
	result := make(chan bool, 1)
	go func() { result <- AwaitDeletion(t.Context(), c, "k", 2) }()
	if isDeleted := testkit.Receive(t, "the deletion", result); !isDeleted || m.reads.Load() != 2 {
		t.Errorf("got %v after %d reads, want true after 2", isDeleted, m.reads.Load())
	}
}
