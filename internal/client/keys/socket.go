package keys

import (
	"context"
	"fmt"
	"math"
	"net"
	"os"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// SocketPair returns a connection and its other end, which a child process can inherit. Neither end
// has an address, so no other process can connect. The caller must close both.
func SocketPair() (ours net.Conn, theirs *os.File, err error) {
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, fmt.Errorf("create a socket pair: %w", err)
	}
	file := os.NewFile(uintptr(fds[0]), "socket")
	defer file.Close()
	theirs = os.NewFile(uintptr(fds[1]), "socket")
	if ours, err = net.FileConn(file); err != nil {
		_ = theirs.Close() // It has not been used.
		return nil, nil, err
	}
	return ours, theirs, nil
}

// OverSocket returns the keyspace that a local process serves on conn. Only its keys and the TTLs of
// its leases can be read. Requests have no practical timeout, so the caller must cancel ctx if that
// process exits.
func OverSocket(ctx context.Context, conn net.Conn) (_ Cluster, closeConn func(), _ error) {
	channel, err := grpc.NewClient("passthrough:///socket",
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return conn, nil }),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithIdleTimeout(0), // A closed connection cannot be dialed again.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.WaitForReady(true)))
	if err != nil {
		return Cluster{}, nil, err
	}
	channel.Connect()
	client := clientv3.NewCtxClient(ctx)
	client.KV = clientv3.NewKVFromKVClient(pb.NewKVClient(channel), client)
	client.Lease = clientv3.NewLeaseFromLeaseClient(pb.NewLeaseClient(channel), client, 0)
	return Cluster{Client: client, Timeout: 24 * time.Hour}, func() {
		_ = client.Close() // Neither error can affect what has been read.
		_ = channel.Close()
	}, nil
}
