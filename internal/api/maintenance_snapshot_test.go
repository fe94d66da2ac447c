package api

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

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
