package robust

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestSecondProcessReportsTheDirectoryLockOwner(t *testing.T) {
	t.Parallel()
	first := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: slowElections})
	second := oracle.Launch(t, oracle.UnderTest(t), oracle.Options{DataDir: first.DataDir, Args: slowElections})
	second.WantFailure(t, oracle.AnyStatus, strconv.Itoa(first.Pid()), first.DataDir)
	if _, err := pb.NewKVClient(first.Dial()).Put(context.Background(), &pb.PutRequest{Key: []byte("a")}); err != nil {
		t.Errorf("the first process: %v", err)
	}
}

// Requests in flight at SIGTERM are completed: a large response that the client reads slowly arrives whole. A
// member waits seven seconds for that. If the machine was too busy, the test tries another member.
func TestStopCompletesRequestsInFlight(t *testing.T) {
	t.Parallel()
	const grace, tries = 7 * time.Second, 5
	for try := range tries {
		took, err := stopDuringResponse(t)
		if err == nil {
			return
		}
		if took < grace || try == tries-1 {
			t.Fatalf("%v after SIGTERM: %v", took, err)
		}
	}
}

// stopDuringResponse stops a member that is sending a response, and returns when the response has arrived or
// was cut off.
func stopDuringResponse(t *testing.T) (took time.Duration, cutOff error) {
	t.Helper()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: slowElections})
	const n, size = 100, 50 << 10
	keys, value := pb.NewKVClient(m.Dial(grpc.WithInitialWindowSize(2*size))), make([]byte, size) // most of the answer stays with the member
	for i := range n {
		testkit.Value(keys.Put(context.Background(), &pb.PutRequest{Key: fillKey(i), Value: value}))(t)
	}
	stream := testkit.Value(keys.RangeStream(context.Background(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))(t)
	first := testkit.Value(stream.Recv())(t)
	signaled := time.Now() // before the signal, so the member starts counting a little later
	testkit.Must(t, m.Signal(syscall.SIGTERM))
	waitRefusing(t, m)
	got := len(first.RangeResponse.Kvs)
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return time.Since(signaled), fmt.Errorf("%d of %d keys have come: %w", got, n, err)
		}
		got += len(part.RangeResponse.Kvs)
	}
	if got != n {
		t.Errorf("%d keys of %d", got, n)
	}
	if exit, err := m.Wait(callTimeout); err != nil || !exit.Graceful() {
		t.Errorf("ended with %s, %v", exit, err)
	}
	return time.Since(signaled), nil
}

// waitRefusing waits until a server that is stopping takes no new connection.
func waitRefusing(t *testing.T, m *oracle.Member) {
	t.Helper()
	testkit.Eventually(t, "a stopping server refuses new connections", func() bool { return !listens(m.Address()) })
}

func listens(address string) bool {
	conn, err := net.DialTimeout("tcp", address, time.Second)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// Open-ended streams do not delay the shutdown, and every write that was acknowledged during the shutdown is
// present afterward.
func TestStopUnderLoadLosesNothing(t *testing.T) {
	t.Parallel()
	o := oracle.Options{DataDir: filepath.Join(t.TempDir(), "data"), Args: slowElections}
	m := oracle.Start(t, oracle.UnderTest(t), o)
	stream, err := pb.NewWatchClient(m.Dial()).Watch(context.Background())
	if err == nil {
		err = stream.Send(watchFrom(0))
	}
	testkit.Must(t, err)
	const callers = 8
	var acked [callers]int
	var all sync.WaitGroup
	for i := range callers {
		keys := pb.NewKVClient(m.Dial())
		all.Go(func() {
			for ; ; acked[i]++ {
				_, err := keys.Put(context.Background(), &pb.PutRequest{Key: fmt.Appendf(nil, "%d/%d", i, acked[i])})
				if code := status.Code(err); code == codes.Unavailable || code == codes.Canceled {
					return
				}
				if err != nil {
					t.Errorf("put while stopping: %v", err)
					return
				}
			}
		})
	}
	time.Sleep(300 * time.Millisecond) // some load, so that requests are in flight
	m.Stop()
	all.Wait()
	m = oracle.Start(t, oracle.UnderTest(t), o)
	for i, n := range acked {
		r, err := pb.NewKVClient(m.Dial()).Range(context.Background(),
			&pb.RangeRequest{Key: fmt.Appendf(nil, "%d/", i), RangeEnd: fmt.Appendf(nil, "%d0", i), CountOnly: true})
		testkit.Must(t, err)
		if r.Count < int64(n) || r.Count > int64(n)+1 {
			t.Errorf("caller %d: %d keys, %d were acknowledged", i, r.Count, n)
		}
	}
}

// SIGHUP reads the configuration again and ends nothing.
func TestHangupReloadsTheLogLevel(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "kvd.toml")
	level := func(name string) {
		testkit.Must(t, os.WriteFile(file, []byte("log-level = \""+name+"\"\n"), 0o600))
	}
	level("error")
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: append([]string{"--config-file", file}, slowElections...)})
	stream, err := pb.NewWatchClient(m.Dial()).Watch(context.Background())
	if err == nil {
		err = stream.Send(watchFrom(0))
	}
	if err == nil {
		_, err = stream.Recv()
	}
	testkit.Must(t, err)
	quiet := m.Log()
	if strings.Contains(quiet, "ready to serve client requests") {
		t.Errorf("at level error the log has:\n%s", quiet)
	}
	level("debug")
	testkit.Must(t, m.Signal(syscall.SIGHUP))
	testkit.Eventually(t, "something is logged at level debug", func() bool { return m.Log() != quiet })
	testkit.Value(pb.NewKVClient(m.Dial()).Put(context.Background(), &pb.PutRequest{Key: []byte("a")}))(t)
	if r, err := stream.Recv(); err != nil || len(r.Events) != 1 {
		t.Errorf("the watch from before: %v, %v", r, err)
	}
	m.Stop()
}

// When all members stop together, the leader may choose a successor that never responds. Its clients must see a
// stopped member, after which they resume their watches, and not "no leader", which cancels them.
func TestLeaderThatStopsWithItsFollowersCancelsNoWatch(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{})
	c.WaitStreams()
	leader := c.AgreedLeader()
	stream := testkit.Value(pb.NewWatchClient(c.Dial(leader)).Watch(clientv3.WithRequireLeader(t.Context())))(t)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
	testkit.Must(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	testkit.Value(stream.Recv())(t)
	for _, follower := range c.Others(leader) {
		c.Pause(follower) // It stays connected, like a member that has only begun to stop.
	}
	c.Members[leader].Stop()
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable || errors.Is(err, rpctypes.ErrGRPCNoLeader) {
		t.Errorf("the watch ended with %v, from which clients do not resume", err)
	}
}

// In its own cgroup namespace, kvd cannot identify its unit, which may have set a timeout.
func TestStartTimeoutIsNotExtendedInAContainer(t *testing.T) {
	t.Parallel()
	testkit.RequireRoot(t)
	manager := testkit.Value(net.ListenPacket("unixgram", filepath.Join(shortTempDir(t), "notify")))(t)
	defer manager.Close()
	testkit.Must(t, manager.SetReadDeadline(time.Now().Add(testkit.Timeout)))
	oracle.Launch(t, oracle.Kvd(t), oracle.Options{
		Wrapper: []string{"unshare", "--cgroup"}, Env: []string{"NOTIFY_SOCKET=" + manager.LocalAddr().String(), "INVOCATION_ID="},
	})
	buffer := make([]byte, 4096)
	for message := ""; !strings.Contains(message, "READY=1"); {
		n, _, err := manager.ReadFrom(buffer)
		testkit.Must(t, err)
		message = string(buffer[:n])
		if strings.Contains(message, "EXTEND_TIMEOUT_USEC=") {
			t.Fatalf("kvd has sent %q", message)
		}
	}
}
