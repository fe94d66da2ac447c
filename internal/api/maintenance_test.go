package api

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestLeaseGrantRenewRevoke(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{})
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	chosen := testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 100}))(t)
	if chosen.ID <= 0 || chosen.TTL != 100 || chosen.Header.Revision != 1 {
		t.Errorf("grant answers %v", chosen)
	}
	given := testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: -7, TTL: -5}))(t)
	if given.ID != -7 || given.TTL != 2 {
		t.Errorf("grant answers %v", given)
	}
	_, err := leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: -7, TTL: 5})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: lease already exists")
	_, err = leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 9_000_000_001})
	expectError(t, err, codes.OutOfRange, "etcdserver: too large lease TTL")
	for _, key := range []string{"b", "a"} {
		testkit.Value(kv.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Lease: chosen.ID}))(t)
	}
	left := testkit.Value(leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: chosen.ID, Keys: true}))(t)
	if left.GrantedTTL != 100 || left.TTL < 90 || left.TTL > 99 || len(left.Keys) != 2 || left.Header.Revision != 3 {
		t.Errorf("time to live answers %v", left)
	}
	none := testkit.Value(leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 99}))(t)
	if none.ID != 99 || none.TTL != -1 || none.GrantedTTL != 0 {
		t.Errorf("time to live of no lease answers %v", none)
	}
	if all := testkit.Value(leases.LeaseLeases(t.Context(), &pb.LeaseLeasesRequest{}))(t); len(all.Leases) != 2 {
		t.Errorf("leases are %v", all)
	}
	alive := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
	for id, ttl := range map[int64]int64{chosen.ID: 100, -7: 2, 99: 0} {
		testkit.Must(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		if m := testkit.Value(alive.Recv())(t); m.ID != id || m.TTL != ttl || m.Header.Revision != 3 {
			t.Errorf("keep alive of %d answers %v", id, m)
		}
	}
	testkit.Must(t, alive.CloseSend())
	if _, err := alive.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("a stream of renewals ends with %v", err)
	}
	revoked := testkit.Value(leases.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: chosen.ID}))(t)
	if revoked.Header.Revision != 4 {
		t.Errorf("revoke answers %v", revoked)
	}
	_, err = leases.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: chosen.ID})
	expectError(t, err, codes.NotFound, "etcdserver: requested lease not found")
	if got := testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")}))(t); got.Count != 0 {
		t.Errorf("keys are left: %v", got)
	}
}

func TestGeneratedLeaseIDsIncrease(t *testing.T) {
	leases := pb.NewLeaseClient(serve(t, newFakeMember(t), Options{}))
	last := int64(0)
	for range 300 { // more than one byte of the counter
		granted := testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 100}))(t)
		if granted.ID <= last {
			t.Fatalf("lease %x is granted after %x", granted.ID, last)
		}
		last = granted.ID
	}
}

func TestStatusHasWhatKubernetesReads(t *testing.T) {
	s := newFakeMember(t)
	maintenance := pb.NewMaintenanceClient(serve(t, s, Options{}))
	got := testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t)
	want := &pb.StatusResponse{
		Header:  &pb.ResponseHeader{ClusterId: 0xc1, MemberId: fakeMemberID, Revision: 1, RaftTerm: 2},
		Version: "3.7.5", DbSize: s.file.Size(), DbSizeInUse: s.file.InUse(), Leader: fakeMemberID,
		RaftIndex: 2, RaftAppliedIndex: 2, RaftTerm: 2,
		StorageVersion: "3.7.0", DbSizeQuota: 2 << 30, DowngradeInfo: &pb.DowngradeInfo{},
	}
	if !proto.Equal(got, want) {
		t.Errorf("got  %v\nwant %v", got, want)
	}
	s.leader.Store(0)
	testkit.Value(maintenance.Alarm(t.Context(), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 77, Alarm: pb.AlarmType_NOSPACE}))(t)
	got = testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t)
	if len(got.Errors) != 2 || got.Errors[0] != "etcdserver: no leader" || strings.Join(strings.Fields(got.Errors[1]), " ") != "memberID:77 alarm:NOSPACE" {
		t.Errorf("errors are %q", got.Errors)
	}
}

func TestSnapshotIsTheDatabase(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{})
	kv := pb.NewKVClient(conn)
	for _, key := range []string{"a", "b"} {
		put(t, kv, key, strings.Repeat("v", 50_000))
	}
	stream := testkit.Value(pb.NewMaintenanceClient(conn).Snapshot(t.Context(), &pb.SnapshotRequest{}))(t)
	var blobs [][]byte
	var whole bytes.Buffer
	var remaining []uint64
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		testkit.Must(t, err)
		if m.Header != nil {
			t.Errorf("a message has header %v", m.Header)
		}
		blobs = append(blobs, m.Blob)
		remaining = append(remaining, m.RemainingBytes)
	}
	last := len(blobs) - 1
	for i, b := range blobs[:last] {
		whole.Write(b)
		if len(b) != blobBytes && i != last-1 || remaining[i] != uint64(s.file.Size())-uint64(whole.Len()) {
			t.Errorf("message %d of %d has %d bytes, %d remain", i, last, len(b), remaining[i])
		}
	}
	if sum := sha256.Sum256(whole.Bytes()); !bytes.Equal(blobs[last], sum[:]) || remaining[last] != 0 {
		t.Error("the last message is not the sum")
	}
	path := filepath.Join(t.TempDir(), "image")
	testkit.Must(t, os.WriteFile(path, whole.Bytes(), 0o600))
	db := testkit.Value(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true}))(t)
	defer db.Close()
	if err := db.View(func(tx *bbolt.Tx) error {
		if n := tx.Bucket([]byte("key")).Stats().KeyN; n != 2 {
			t.Errorf("the image has %d rows of keys, want 2", n)
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
}

func TestHashKVCoversRevisions(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{})
	kv, maintenance := pb.NewKVClient(conn), pb.NewMaintenanceClient(conn)
	hash := func(rev int64) *pb.HashKVResponse {
		t.Helper()
		return testkit.Value(maintenance.HashKV(t.Context(), &pb.HashKVRequest{Revision: rev}))(t)
	}
	// The expected hashes are etcd's for the same operations.
	if h := hash(0); h.Hash != 1084519789 || h.CompactRevision != -1 || h.HashRevision != 1 {
		t.Errorf("empty: %v", h)
	}
	put(t, kv, "foo", "bar")
	put(t, kv, "foo", "baz")
	put(t, kv, "hello", "world")
	testkit.Value(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("foo")}))(t)
	put(t, kv, "x", "")
	put(t, kv, "foo", "again")
	for rev, want := range map[int64]uint32{3: 2020292994, 5: 3567760499, 0: 3514194586} {
		if h := hash(rev); h.Hash != want || h.Header.Revision != 7 {
			t.Errorf("at %d: %v, want %d", rev, h, want)
		}
	}
	_, err := maintenance.HashKV(t.Context(), &pb.HashKVRequest{Revision: 8})
	expectError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	first := testkit.Value(maintenance.Hash(t.Context(), &pb.HashRequest{}))(t)
	testkit.Value(maintenance.Defragment(t.Context(), &pb.DefragmentRequest{}))(t)
	if again := testkit.Value(maintenance.Hash(t.Context(), &pb.HashRequest{}))(t); again.Hash != first.Hash || first.Hash == 0 || again.Header.Revision != 7 {
		t.Errorf("hash %v, after a defragmentation %v", first, again)
	}
}

func TestMoveLeaderAndDowngrade(t *testing.T) {
	s := newFakeMember(t)
	maintenance := pb.NewMaintenanceClient(serve(t, s, Options{}))
	if m := testkit.Value(maintenance.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: fakeMemberID}))(t); m.Header != nil {
		t.Errorf("to itself: %v", m)
	}
	_, err := maintenance.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: 5})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: bad leader transferee")
	s.add(member.Member{ID: idOf("l"), Learner: true})
	_, err = maintenance.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: uint64(idOf("l"))})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: bad leader transferee")
	s.join("a")
	_, err = maintenance.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: uint64(idOf("a"))})
	expectError(t, err, codes.Unknown, "etcdserver: request timed out, leader transfer took too long")
	s.leader.Store(5)
	_, err = maintenance.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: 5})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: not leader")

	down := func(action pb.DowngradeRequest_DowngradeAction, version string) (*pb.DowngradeResponse, error) {
		return maintenance.Downgrade(t.Context(), &pb.DowngradeRequest{Action: action, Version: version})
	}
	_, err = down(9, "")
	expectError(t, err, codes.Unknown, "etcdserver: unknown method")
	_, err = down(pb.DowngradeRequest_VALIDATE, "x")
	expectError(t, err, codes.InvalidArgument, "etcdserver: wrong downgrade target version format")
	_, err = down(pb.DowngradeRequest_ENABLE, "3.5")
	expectError(t, err, codes.InvalidArgument, "etcdserver: invalid downgrade target version")
	testkit.Value(down(pb.DowngradeRequest_CANCEL, ""))(t)
	for _, target := range []string{"3.6.9", "3.6", "3.6.0-rc.1", "3.6.0+fips"} {
		if m := testkit.Value(down(pb.DowngradeRequest_VALIDATE, target))(t); m.Version != "3.7" {
			t.Errorf("validate %s answers %v", target, m)
		}
	}
	_, err = down(pb.DowngradeRequest_VALIDATE, "3.6-rc")
	expectError(t, err, codes.InvalidArgument, "etcdserver: wrong downgrade target version format")
	testkit.Value(down(pb.DowngradeRequest_ENABLE, "3.6"))(t)
	status := testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t)
	if !status.DowngradeInfo.Enabled || status.DowngradeInfo.TargetVersion != "3.6.0" {
		t.Errorf("the job is %v", status.DowngradeInfo)
	}
	_, err = down(pb.DowngradeRequest_ENABLE, "3.6")
	expectError(t, err, codes.FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
	testkit.Value(down(pb.DowngradeRequest_CANCEL, ""))(t)
	if m := testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t); m.DowngradeInfo.Enabled {
		t.Errorf("the job is %v", m.DowngradeInfo)
	}
}

func TestADowngradeIsNotCanceledIfTheVersionCannotBeRestored(t *testing.T) {
	s := newFakeMember(t)
	maintenance := pb.NewMaintenanceClient(serve(t, s, Options{}))
	s.server.maintenance.restoreVersion = func(context.Context) error { return replica.ErrTimeout }
	enable := &pb.DowngradeRequest{Action: pb.DowngradeRequest_ENABLE, Version: "3.6"}
	testkit.Value(maintenance.Downgrade(t.Context(), enable))(t)
	_, err := maintenance.Downgrade(t.Context(), &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
	expectError(t, err, codes.Unavailable, "etcdserver: request timed out")
	if !s.View().Members.Downgrade().Enabled {
		t.Error("the downgrade was canceled")
	}
}

func TestDowngradeIsRejectedWithoutClusterVersion(t *testing.T) {
	maintenance := pb.NewMaintenanceClient(serve(t, newUnknownMember(t), Options{}))
	for _, action := range []pb.DowngradeRequest_DowngradeAction{pb.DowngradeRequest_VALIDATE, pb.DowngradeRequest_ENABLE} {
		_, err := maintenance.Downgrade(t.Context(), &pb.DowngradeRequest{Action: action, Version: "3.6"})
		expectError(t, err, codes.FailedPrecondition, "etcdserver: cluster version not found during downgrade")
	}
	testkit.Value(maintenance.Downgrade(t.Context(), &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL}))(t)
}

func TestMemberListHealthAndUnknownMethods(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{})
	list := testkit.Value(pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true}))(t)
	want := &pb.Member{ID: fakeMemberID, Name: "solo", PeerURLs: []string{"http://127.0.0.1:1"}, ClientURLs: []string{"http://127.0.0.1:2"}}
	if list.Header.Revision != 0 || list.Header.MemberId != fakeMemberID || len(list.Members) != 1 || !proto.Equal(list.Members[0], want) {
		t.Errorf("members are %v", list)
	}
	check := testkit.Value(healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{}))(t)
	if check.Status != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health is %v", check)
	}
	watch := testkit.Value(healthpb.NewHealthClient(conn).Watch(t.Context(), &healthpb.HealthCheckRequest{}))(t)
	if m := testkit.Value(watch.Recv())(t); m.Status != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health is %v", m)
	}
	_, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{Service: "x"})
	expectError(t, err, codes.NotFound, "unknown service")
	err = conn.Invoke(t.Context(), "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &pb.StatusRequest{}, &pb.StatusResponse{})
	expectError(t, err, codes.Unimplemented, "unknown service grpc.reflection.v1.ServerReflection")
}

func TestDefragmentIsRejectedWithoutDiskSpace(t *testing.T) {
	s := newFakeMember(t)
	_, a := serving(t, s, Options{})
	if _, err := a.maintenance.defragment(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	before := s.file.Size()
	var asked int64
	a.maintenance.checkDiskSpace = func(bytes int64) error {
		asked = bytes
		return errors.New("5 bytes are free, and 7 are needed")
	}
	_, err := a.maintenance.defragment(t.Context(), nil, nil)
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "5 bytes are free, and 7 are needed") {
		t.Errorf("it says %v", err)
	}
	if want := s.file.InUse() + int64(s.Pending()); asked != want || s.file.Size() != before {
		t.Errorf("the disk was checked for %d bytes, want %d", asked, want)
	}
}

func TestSnapshotOmitsTokenSigningKeys(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{})
	put(t, pb.NewKVClient(conn), "key", "a value that is found")
	enableAuth(t, conn)
	stream := testkit.Value(pb.NewMaintenanceClient(conn).Snapshot(logIn(t, conn, "root"), &pb.SnapshotRequest{}))(t)
	var whole []byte
	for m, err := stream.Recv(); !errors.Is(err, io.EOF); m, err = stream.Recv() {
		whole = append(whole, testkit.Value(m, err)(t).Blob...)
	}
	file := whole[:len(whole)-sha256.Size]
	if sum := sha256.Sum256(file); !bytes.HasSuffix(whole, sum[:]) || !bytes.Contains(file, []byte("a value that is found")) {
		t.Error("the snapshot is not whole")
	}
	if key := s.View().Users.TokenKeys()[0]; bytes.Contains(file, key.Secret[:]) {
		t.Error("the snapshot has the key")
	}
}
