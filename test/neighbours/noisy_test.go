package neighbours

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// A neighbour is a noisy client that sends one kind of request as fast as it can, whether or not it is
// served.
type neighbour struct {
	name, does           string
	connections, callers int   // callers on each connection
	calls                int64 // a full run lasts until it has begun so many
	call                 func(ctx context.Context, c *client, conn *grpc.ClientConn, n int) error
}

// fillsIndex names the neighbor that affects the others, because a full database is full for all clients.
const fillsIndex = "index"

// fillsSockets names the neighbor that sends all its requests in one burst, which occupies both processors.
const fillsSockets = "sockets"

func all() []neighbour {
	return []neighbour{
		{"compares", "nested transactions with 3,844 compares of 50,000 keys each", 1, 4, 0, nestedCompares},
		{"unread", "30 connections ask for 60 MB each and do not read", 1, 30, 0, unreadAnswers(2000)},
		{"connections", "more connections than the member has files: silent, half-begun, with a watch", 1, 3000, 0, holdConnection},
		{"sorts", "500 calls at once sort 50,000 keys by value", 10, 50, 0, sortedRange},
		{"log", "refused pages with a path of 500 kB", 1, 4, 0, refusedPage},
		{"keys", "two million small keys", 1, 16, 2_000_000 / 128, smallKeys},
		{"lists", "32 lists of everything at once", 4, 8, 0, listEverything},
		{"watches", "100 watches from revision 1, again and again", 4, 25, 0, watchHistory},
		{"leases", "a million leases", 2, 256, 1_000_000, grantLease},
		{"puts", "600 puts of 1 MB at once", 12, 50, 0, largePut(make([]byte, 1_000_000))},
		{"logins", "200 wrong passwords at once, under many names", 4, 50, 0, wrongLogin},
		{"transactions", "transactions at each limit: operations, size, keys, levels", 4, 8, 0, largestTransactions()},
		{"deletions", "40 watches with prev_kv of a deletion of 40 MB, again and again", 4, 10, 0, watchDeletion()},
		{fillsSockets, "300 connections with wide windows ask for 6 MB each and do not read", 1, 300, 0, unreadAnswers(200, wideWindows()...)},
		{fillsIndex, "all together, when long keys have filled the index", 1, 4, 0, longKeys},
	}
}

const (
	sharedFirst = "shared/keys/"
	sharedEnd   = "shared/keys0"
	unreadKey   = "shared/unread"
	doomedKeys  = 40 // below "shared/doomed/"
)

func compareAllKeys(times int) []*pb.Compare {
	return slices.Repeat([]*pb.Compare{{Key: []byte(sharedFirst), RangeEnd: []byte(sharedEnd), Result: pb.Compare_GREATER}}, times)
}

func nested(txn *pb.TxnRequest, times int) []*pb.RequestOp {
	return slices.Repeat([]*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}}, times)
}

func nestedCompares(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	ops := nested(&pb.TxnRequest{Compare: compareAllKeys(62)}, 62)
	return errorOf(kv(conn).Txn(ctx, &pb.TxnRequest{Success: append(ops, put("shared/compared", nil))}))
}

// unreadAnswers asks so many times for 30 kB.
func unreadAnswers(times int, options ...grpc.DialOption) func(context.Context, *client, *grpc.ClientConn, int) error {
	return func(ctx context.Context, c *client, _ *grpc.ClientConn, _ int) error {
		var stalled atomic.Bool
		conn := c.dial(&stalled, options...)
		if err := putUnread(ctx, conn); err != nil && !isNoSpaceError(err) {
			conn.Close()
			return err
		}
		stalled.Store(true)
		for range times {
			stream, err := conn.NewStream(ctx, &grpc.StreamDesc{}, "/etcdserverpb.KV/Range")
			if err != nil {
				return err
			}
			stream.SendMsg(&pb.RangeRequest{Key: []byte(unreadKey)})
		}
		select {}
	}
}

func putUnread(ctx context.Context, conn *grpc.ClientConn) error {
	return errorOf(kv(conn).Put(ctx, &pb.PutRequest{Key: []byte(unreadKey), Value: make([]byte, 30_000)}))
}

// wideWindows let the member write until its socket is full.
func wideWindows() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithInitialWindowSize(1 << 30), grpc.WithInitialConnWindowSize(1 << 30)}
}

func holdConnection(ctx context.Context, c *client, _ *grpc.ClientConn, n int) error {
	defer time.Sleep(time.Second) // as clients do before they connect again
	if n%3 == 0 {
		conn := c.dial(nil)
		defer conn.Close()
		return watch(ctx, conn, &pb.WatchCreateRequest{Key: []byte("shared/never")}, 1)
	}
	conn, err := c.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	if n%3 == 1 {
		io.WriteString(conn, "PRI * HTTP/2")
	}
	return errorOf(io.Copy(io.Discard, conn))
}

// watch returns when so many events have come.
func watch(ctx context.Context, conn *grpc.ClientConn, r *pb.WatchCreateRequest, events int) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
	for events > 0 {
		answer, err := stream.Recv()
		if err != nil {
			return err
		}
		if answer.Canceled {
			return errors.New(answer.CancelReason)
		}
		events -= len(answer.Events)
	}
	return nil
}

func sortedRange(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	return errorOf(kv(conn).Range(ctx, &pb.RangeRequest{
		Key: []byte(sharedFirst), RangeEnd: []byte(sharedEnd), Limit: 10,
		SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND,
	}))
}

func refusedPage(ctx context.Context, c *client, _ *grpc.ClientConn, _ int) error {
	conn, err := c.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	fmt.Fprintf(conn, "POST /v3/%s HTTP/1.0\r\nOrigin: https://other.test\r\n\r\n", strings.Repeat("x", 500_000))
	return errorOf(io.Copy(io.Discard, conn))
}

func smallKeys(ctx context.Context, _ *client, conn *grpc.ClientConn, n int) error {
	txn := &pb.TxnRequest{}
	for i := range 128 {
		txn.Success = append(txn.Success, put(fmt.Sprintf("shared/small/%x", n*128+i), nil))
	}
	return errorOf(kv(conn).Txn(ctx, txn))
}

func listEverything(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	return errorOf(kv(conn).Range(ctx, &pb.RangeRequest{Key: []byte("shared/"), RangeEnd: []byte("shared0")}))
}

func watchHistory(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	return watch(ctx, conn, &pb.WatchCreateRequest{Key: []byte("shared/"), RangeEnd: []byte("shared0"), StartRevision: 1}, sharedKeys)
}

// watchDeletion watches one deletion of large values, which its first call makes; every other time in fragments.
func watchDeletion() func(context.Context, *client, *grpc.ClientConn, int) error {
	first, end := []byte("shared/doomed/"), []byte("shared/doomed0")
	var mu sync.Mutex
	var written int
	var revision int64
	deletion := func(ctx context.Context, conn *grpc.ClientConn) (int64, error) {
		mu.Lock()
		defer mu.Unlock()
		for ; written < doomedKeys; written++ {
			if err := putDoomed(ctx, conn, written); isNoSpaceError(err) {
				break
			} else if err != nil {
				return 0, err
			}
		}
		if revision > 0 {
			return revision, nil
		}
		r, err := kv(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: first, RangeEnd: end})
		revision = r.GetHeader().GetRevision()
		return revision, err
	}
	return func(ctx context.Context, _ *client, conn *grpc.ClientConn, n int) error {
		from, err := deletion(ctx, conn)
		if err != nil {
			return err
		}
		return watch(ctx, conn, &pb.WatchCreateRequest{Key: first, RangeEnd: end, StartRevision: from, PrevKv: true, Fragment: n%2 == 0}, doomedKeys)
	}
}

func putDoomed(ctx context.Context, conn *grpc.ClientConn, n int) error {
	return errorOf(kv(conn).Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, "shared/doomed/", n), Value: make([]byte, 1_000_000)}))
}

// longKeys adds 1 MB of keys that have little in common.
func longKeys(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	txn := &pb.TxnRequest{}
	for range 128 {
		name := make([]byte, 8000)
		rand.Read(name)
		txn.Success = append(txn.Success, put("shared/long/"+string(name), nil))
	}
	return errorOf(kv(conn).Txn(ctx, txn))
}

func grantLease(ctx context.Context, _ *client, conn *grpc.ClientConn, _ int) error {
	return errorOf(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600}))
}

// largePut stores a thousand values, which is half of the quota. The others go through
// the log in a transaction that stores nothing.
func largePut(value []byte) func(context.Context, *client, *grpc.ClientConn, int) error {
	return func(ctx context.Context, _ *client, conn *grpc.ClientConn, n int) error {
		key := fmt.Sprint("shared/large/", n)
		if n <= 1000 {
			return errorOf(kv(conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value}))
		}
		return errorOf(kv(conn).Txn(ctx, &pb.TxnRequest{Failure: []*pb.RequestOp{put(key, value)}}))
	}
}

func wrongLogin(ctx context.Context, _ *client, conn *grpc.ClientConn, n int) error {
	names := []string{"root", ordinary, "logins", "lists", "puts", fmt.Sprint("nobody", n)}
	return errorOf(pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: names[n%len(names)], Password: "wrong"}))
}

// largestTransactions are just within the defaults of max-txn-ops, max-request-bytes and max-txn-keys.
func largestTransactions() func(context.Context, *client, *grpc.ClientConn, int) error {
	write := []*pb.RequestOp{put("shared/written", nil)}
	read := []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{
		Key: []byte(sharedFirst), RangeEnd: []byte(sharedEnd), Limit: 1000,
	}}}}
	remove := []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("shared/absent")}}}}
	var large []*pb.RequestOp
	for i := range 128 {
		large = append(large, put(fmt.Sprint("shared/unwritten/", i), make([]byte, 12_000)))
	}
	txns := []*pb.TxnRequest{
		{Success: append(slices.Repeat(read, 127), write...)},
		{Success: write, Failure: large},
		{Compare: compareAllKeys(3), Success: write},
		{Success: nested(&pb.TxnRequest{Success: slices.Repeat(remove, 64)}, 64)},
	}
	return func(ctx context.Context, _ *client, conn *grpc.ClientConn, n int) error {
		return errorOf(kv(conn).Txn(ctx, txns[n%len(txns)]))
	}
}
