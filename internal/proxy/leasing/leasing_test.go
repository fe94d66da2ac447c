package leasing

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/proxy/keyrange"
	"kvd/internal/testkit"
)

// limitedMembers is a Members that accepts every transaction within the limits on size and operations.
type limitedMembers struct{ Members }

func (limitedMembers) Invoke(_ context.Context, _ string, request, resp proto.Message) error {
	if proto.Size(request) > 3<<19 { // a member's default limit
		return status.Error(codes.InvalidArgument, "etcdserver: request is too large")
	}
	if !fits(request.(*pb.TxnRequest), 128) {
		return status.Error(codes.InvalidArgument, "etcdserver: too many operations in txn request")
	}
	done := &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 2}, Succeeded: true}
	for range request.(*pb.TxnRequest).Success {
		done.Responses = append(done.Responses, &pb.ResponseOp{})
	}
	proto.Merge(resp, done)
	return nil
}

// fits reports whether a transaction is within a member's limit on operations. Its operations count
// against the limit of the transactions nested in it.
func fits(r *pb.TxnRequest, most int) bool {
	most -= max(len(r.Compare), len(r.Success), len(r.Failure))
	for _, op := range slices.Concat(r.Success, r.Failure) {
		if t := op.GetRequestTxn(); t != nil && !fits(t, most) {
			return false
		}
	}
	return most >= 0
}

// The added guards must not push a transaction over the limit.
func TestGuardsKeepATransactionWithinTheOperationLimit(t *testing.T) {
	l := New(Options{Prefix: "l/", Members: limitedMembers{}})
	r := &pb.TxnRequest{}
	for i := range 128 {
		r.Success = append(r.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: fmt.Append(nil, i)}}})
	}
	done := testkit.Value(l.Write(t.Context(), &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}))(t)
	if got, ok := done.(*pb.TxnResponse); !ok || !got.Succeeded || len(got.Responses) != 128 || got.Header.GetRevision() != 2 {
		t.Errorf("served %v", done)
	}
}

// If members rejected the release as too large, clients that want to write the keys would wait in
// vain.
func TestReleaseOfLongKeysFitsInOneRequest(t *testing.T) {
	for _, length := range []int{100, 4 << 10, 16 << 10} {
		l := New(Options{Prefix: "l/", Members: limitedMembers{}})
		l.keys.setWatching(true)
		l.keys.startSession(ourSession, leaseValidity{time.Now(), time.Hour})
		for i := range maxDeletes {
			request := testkit.Value(proto.Marshal(&pb.RangeRequest{Key: fmt.Appendf(nil, "%0*d", length, i)}))(t)
			l.Read(t.Context(), request)
			l.Read(t.Context(), request)
		}
		if owned, _ := l.keys.counts(); owned == 0 && length == 100 {
			t.Error("no key is owned")
		}
		l.keys.beginWrite("l/", []keyrange.Range{{Key: "0", End: "\x00"}})
		if err := l.deleteBatch(t.Context(), l.keys.toDelete(maxDeletes)); err != nil {
			t.Errorf("keys of %d bytes stay owned: %v", length, err)
		}
	}
}

// Clients watch from the revision after the header's, so this must hold however the response was
// split into buffers.
func TestLearnedValueIsNotNewerThanItsHeader(t *testing.T) {
	l := New(Options{})
	l.keys = newTableOwning(t, time.Hour, "k") // at revision 20
	l.keys.beginWrite("l/", []keyrange.Range{{Key: "k"}}).end(nil)
	_, _, token := l.keys.read("k", &pb.RangeRequest{})
	data, err := proto.Marshal(&pb.RangeResponse{
		Header: &pb.ResponseHeader{ClusterId: 3, Revision: 31}, Kvs: []*mvccpb.KeyValue{{Key: []byte("k"), ModRevision: 31}},
	})
	testkit.Must(t, err)
	l.Learn(token, mem.BufferSlice{mem.SliceBuffer(data[:4]), mem.SliceBuffer(data[4:])})
	if r := localResponse(t, l.keys, "k"); r == nil || r.Header.Revision < r.Kvs[0].ModRevision {
		t.Errorf("served %v", r)
	}
}
