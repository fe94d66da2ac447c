package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/testkit/fakeetcd"
)

// fake is a member whose responses depend only on the request. It records kvctl's requests, and can
// send responses that no healthy cluster would.
type fake struct {
	fakeetcd.Member // If it has Keys, ranges are served from them.

	name string // "A" is a healthy leader, and "B" an unhealthy learner.
	addr string
	ends []string // the client URLs of the member list
	full bool     // whether the NOSPACE alarm is active
	size int64    // database size; 0 means 25 MB
	late bool     // It lags, and knows the others' revisions only after it has asked the leader.

	rejects error // if not nil, the error for alarm requests

	pause chan struct{} // If not nil, a snapshot or defragmentation sends on it halfway through, and then waits on it.

	renewals atomic.Int32 // number of streams that have renewed lease 2

	mu    sync.Mutex
	asked []string
}

func newFakes(t *testing.T) (a, b *fake) {
	t.Helper()
	a, b = &fake{name: "A"}, &fake{name: "B"}
	a.addr, b.addr = fakeetcd.Start(t, a).Addr, fakeetcd.Start(t, b).Addr
	a.ends = []string{"http://" + a.addr, "http://" + b.addr}
	b.ends = a.ends
	return a, b
}

func (f *fake) record(method string, req any) {
	text, err := json.Marshal(req)
	if err != nil {
		panic(err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.asked = append(f.asked, fmt.Sprintf("%s.%s %s", f.name, method, text))
}

// takeCalls returns the requests received since its previous call.
func (f *fake) takeCalls() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	asked := f.asked
	f.asked = nil
	return asked
}

func (f *fake) header(rev int64) *pb.ResponseHeader {
	id := uint64(0xa11ce)
	if f.name == "B" {
		id = 0xb0bb1e5deadbeef
	}
	return &pb.ResponseHeader{ClusterId: 0xcdf818194e3a8c32, MemberId: id, Revision: rev, RaftTerm: 3}
}

func pair(key string) *mvccpb.KeyValue {
	kv := &mvccpb.KeyValue{
		Key: []byte(key), Value: []byte("value of " + key),
		CreateRevision: 2, ModRevision: 7, Version: 3, Lease: 0x32695410dcc0ca0,
	}
	switch key {
	case "bin":
		kv.Key, kv.Value = []byte("b\x00\xff\n"), []byte("\x80\"<&>é\\")
	case "empty":
		kv.Value, kv.Lease = nil, 0
	}
	return kv
}

func (f *fake) rangeAnswer(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	resp := &pb.RangeResponse{Header: f.header(9)}
	if f.late && r.Revision > 0 && r.Serializable {
		return nil, rpctypes.ErrGRPCFutureRev
	}
	if f.Keys != nil {
		return f.Keys.Range(r)
	}
	switch key := string(r.Key); {
	case key == "compacted":
		return nil, rpctypes.ErrGRPCCompacted
	case key == "none":
	case key == "health" && f.name == "B":
		return nil, rpctypes.ErrGRPCPermissionDenied
	case r.CountOnly:
		resp.Count = 5
	case len(r.RangeEnd) > 0:
		resp.Kvs = []*mvccpb.KeyValue{pair(key), pair("bin"), pair("empty")}
		resp.Count, resp.More = 5, true
	default:
		resp.Kvs, resp.Count = []*mvccpb.KeyValue{pair(key)}, 1
	}
	if r.KeysOnly {
		for _, kv := range resp.Kvs {
			kv.Value = nil
		}
	}
	return resp, nil
}

func (f *fake) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	f.record("Range", r)
	return f.rangeAnswer(r)
}

func (f *fake) RangeStream(r *pb.RangeRequest, s pb.KV_RangeStreamServer) error {
	f.record("RangeStream", r)
	resp, err := f.rangeAnswer(r)
	if err != nil {
		return err
	}
	for _, kv := range resp.Kvs {
		piece := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{kv}}
		if err := s.Send(&pb.RangeStreamResponse{RangeResponse: piece}); err != nil {
			return err
		}
	}
	resp.Kvs = nil
	return s.Send(&pb.RangeStreamResponse{RangeResponse: resp})
}

func (f *fake) putAnswer(r *pb.PutRequest) (*pb.PutResponse, error) {
	if string(r.Key) == "full" {
		return nil, rpctypes.ErrGRPCNoSpace
	}
	resp := &pb.PutResponse{Header: f.header(10)}
	if r.PrevKv && string(r.Key) != "none" {
		resp.PrevKv = pair(string(r.Key))
	}
	return resp, nil
}

func (f *fake) Put(_ context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	f.record("Put", r)
	return f.putAnswer(r)
}

func (f *fake) deleteAnswer(r *pb.DeleteRangeRequest) *pb.DeleteRangeResponse {
	resp := &pb.DeleteRangeResponse{Header: f.header(11)}
	if string(r.Key) == "none" {
		return resp
	}
	resp.Deleted = 2
	if r.PrevKv {
		resp.PrevKvs = []*mvccpb.KeyValue{pair(string(r.Key)), pair("bin")}
	}
	return resp
}

func (f *fake) DeleteRange(_ context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	f.record("DeleteRange", r)
	return f.deleteAnswer(r), nil
}

func (f *fake) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	f.record("Txn", plainTxn(r))
	resp := &pb.TxnResponse{Header: f.header(12), Succeeded: true}
	ops := r.Success
	for _, c := range r.Compare {
		if string(c.Key) == "no" {
			resp.Succeeded, ops = false, r.Failure
		}
	}
	for _, op := range ops {
		response := &pb.ResponseOp{}
		switch {
		case op.GetRequestRange() != nil:
			got, err := f.rangeAnswer(op.GetRequestRange())
			if err != nil {
				return nil, err
			}
			response.Response = &pb.ResponseOp_ResponseRange{ResponseRange: got}
		case op.GetRequestPut() != nil:
			put, err := f.putAnswer(op.GetRequestPut())
			if err != nil {
				return nil, err
			}
			response.Response = &pb.ResponseOp_ResponsePut{ResponsePut: put}
		case op.GetRequestDeleteRange() != nil:
			response.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: f.deleteAnswer(op.GetRequestDeleteRange())}
		}
		resp.Responses = append(resp.Responses, response)
	}
	return resp, nil
}

// plainTxn returns r without the wrappers that JSON would show as pointers.
func plainTxn(r *pb.TxnRequest) any {
	ops := func(in []*pb.RequestOp) (out []any) {
		for _, op := range in {
			out = append(out, op.GetRequest())
		}
		return out
	}
	return map[string]any{"if": r.Compare, "then": ops(r.Success), "else": ops(r.Failure)}
}

func (f *fake) Compact(_ context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	f.record("Compact", r)
	if r.Revision > 1000 {
		return nil, rpctypes.ErrGRPCFutureRev
	}
	return &pb.CompactionResponse{Header: f.header(13)}, nil
}

// Watch sends one put and one deletion, then a progress notification, and then a compaction error.
func (f *fake) Watch(s pb.Watch_WatchServer) error {
	for id := int64(0); ; id++ { // The client library would deliver to only one of two watchers with the same ID.
		r, err := s.Recv()
		if err != nil {
			return nil // The client has disconnected.
		}
		if r.GetCreateRequest() == nil {
			continue
		}
		c := r.GetCreateRequest()
		f.record("Watch", c)
		put := &mvccpb.Event{Type: mvccpb.Event_PUT, Kv: pair(string(c.Key))}
		del := &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: c.Key, ModRevision: 8}}
		if c.PrevKv {
			put.PrevKv, del.PrevKv = pair("bin"), pair(string(c.Key))
		}
		responses := []*pb.WatchResponse{
			{Header: f.header(9), Created: true},
			{Header: f.header(9), Events: []*mvccpb.Event{put, del}},
		}
		if c.ProgressNotify {
			responses = append(responses, &pb.WatchResponse{Header: f.header(14)})
		}
		responses = append(responses, &pb.WatchResponse{Header: f.header(15), Canceled: true, CompactRevision: 6})
		for _, a := range responses {
			a.WatchId = id
			if err := s.Send(a); err != nil {
				return err
			}
		}
	}
}

func (f *fake) LeaseGrant(_ context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	f.record("LeaseGrant", r)
	if r.TTL > 9000000000 {
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	}
	return &pb.LeaseGrantResponse{Header: f.header(9), ID: 0x32695410dcc0ca0, TTL: max(r.TTL, 2)}, nil
}

func (f *fake) LeaseRevoke(_ context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	f.record("LeaseRevoke", r)
	if r.ID == 1 {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	return &pb.LeaseRevokeResponse{Header: f.header(10)}, nil
}

// LeaseKeepAlive reports lease 1 as expired. Lease 2 can be renewed once in each of two streams,
// and has expired in the third.
func (f *fake) LeaseKeepAlive(s pb.Lease_LeaseKeepAliveServer) error {
	for left := 1; ; left-- {
		r, err := s.Recv()
		if err != nil {
			return nil // The client has disconnected.
		}
		resp := &pb.LeaseKeepAliveResponse{Header: f.header(9), ID: r.ID, TTL: 60}
		if r.ID == 2 {
			resp.TTL = 1
		}
		if r.ID == 1 || left <= 0 || r.ID == 2 && f.renewals.Add(1)%3 == 0 {
			resp.TTL = 0
		} else {
			f.record("LeaseKeepAlive", r)
		}
		if err := s.Send(resp); err != nil {
			return err
		}
	}
}

func (f *fake) LeaseTimeToLive(_ context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	f.record("LeaseTimeToLive", r)
	resp := &pb.LeaseTimeToLiveResponse{Header: f.header(9), ID: r.ID, TTL: 41, GrantedTTL: 60}
	if r.ID == 1 {
		resp.TTL, resp.GrantedTTL = -1, 0
	}
	if r.Keys && r.ID > 2 {
		resp.Keys = [][]byte{[]byte("a"), []byte("b\x00\xff c")}
	}
	return resp, nil
}

func (f *fake) LeaseLeases(_ context.Context, r *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	f.record("LeaseLeases", r)
	return &pb.LeaseLeasesResponse{Header: f.header(9), Leases: []*pb.LeaseStatus{{ID: 0x32695410dcc0ca0}, {ID: 7}}}, nil
}

func (f *fake) Status(_ context.Context, r *pb.StatusRequest) (*pb.StatusResponse, error) {
	f.record("Status", r)
	resp := &pb.StatusResponse{
		Header: f.header(9), Version: "3.7.5", StorageVersion: "3.7.0", Leader: 0xa11ce,
		DbSize: cmp.Or(f.size, 25_000_000), DbSizeInUse: 9_000_001, DbSizeQuota: 2 << 30,
		RaftIndex: 1234, RaftTerm: 3, RaftAppliedIndex: 1230,
	}
	if f.full {
		resp.Errors = []string{"memberID:659918 alarm:NOSPACE "}
	}
	if f.name == "B" {
		resp.IsLearner = true
		resp.Errors = []string{"NOSPACE", "CORRUPT x"}
		resp.DowngradeInfo = &pb.DowngradeInfo{Enabled: true, TargetVersion: "3.6.0"}
	}
	return resp, nil
}

func (f *fake) HashKV(_ context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	f.record("HashKV", r)
	if r.Revision == 1 {
		return nil, rpctypes.ErrGRPCCompacted
	}
	return &pb.HashKVResponse{Header: f.header(9), Hash: 3456789012, CompactRevision: 4, HashRevision: 9}, nil
}

func (f *fake) Alarm(_ context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	f.record("Alarm", r)
	if f.rejects != nil {
		return nil, f.rejects
	}
	resp := &pb.AlarmResponse{Header: f.header(9)}
	if f.full {
		resp.Alarms = []*pb.AlarmMember{{MemberID: 0xa11ce, Alarm: pb.AlarmType_NOSPACE}}
	}
	if f.name == "B" && r.Action == pb.AlarmRequest_GET {
		resp.Alarms = []*pb.AlarmMember{
			{MemberID: 0xb0bb1e5deadbeef, Alarm: pb.AlarmType_NOSPACE},
			{MemberID: 0xa11ce, Alarm: pb.AlarmType_CORRUPT},
		}
	}
	return resp, nil
}

func (f *fake) halfway() {
	if f.pause != nil {
		f.pause <- struct{}{}
		<-f.pause
	}
}

func (f *fake) Defragment(_ context.Context, r *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	f.record("Defragment", r)
	f.halfway()
	if f.name == "B" {
		return nil, rpctypes.ErrGRPCNotSupportedForLearner
	}
	return &pb.DefragmentResponse{Header: f.header(9)}, nil
}

func (f *fake) MoveLeader(_ context.Context, r *pb.MoveLeaderRequest) (*pb.MoveLeaderResponse, error) {
	f.record("MoveLeader", r)
	if r.TargetID == 1 {
		return nil, rpctypes.ErrGRPCBadLeaderTransferee
	}
	return &pb.MoveLeaderResponse{Header: f.header(9)}, nil
}

// Snapshot sends an intact snapshot from A, and one with a corrupted byte from B.
func (f *fake) Snapshot(r *pb.SnapshotRequest, s pb.Maintenance_SnapshotServer) error {
	f.record("Snapshot", r)
	database := bytes.Repeat([]byte(strings.Repeat("page", 128)), 100)
	sum := sha256.Sum256(database)
	if f.name == "B" {
		database[700] ^= 1
	}
	for i, piece := range slices.Collect(slices.Chunk(database, 3000)) {
		if i == 8 {
			f.halfway()
		}
		if err := s.Send(&pb.SnapshotResponse{Blob: piece, Version: "3.7.0"}); err != nil {
			return err
		}
	}
	return s.Send(&pb.SnapshotResponse{Blob: sum[:], Version: "3.7.0"})
}
