package neighbours

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
)

// TestMain runs a neighbor if the binary was started as one. Each neighbor is a separate process, so that its
// goroutines and garbage do not delay the measuring client.
func TestMain(m *testing.M) {
	if len(os.Args) == 5 && os.Args[1] == "neighbour" {
		i, _ := strconv.Atoi(os.Args[2])
		runNeighbour(i, os.Args[3], os.Args[4])
	}
	m.Run()
}

// runNeighbour says that it is ready, begins at the first byte of its input, and prints its counts until that ends.
func runNeighbour(i int, address, token string) {
	n := all()[i]
	c := &client{address: address, source: net.IPv4(127, 0, 1, byte(i+1))}
	ctx := metadata.AppendToOutgoingContext(context.Background(), "token", token)
	fmt.Println(0, 0)
	os.Stdin.Read(make([]byte, 1))
	for range n.connections {
		conn := c.dial(nil)
		for range n.callers {
			go func() {
				for {
					nth := int(c.begun.Add(1))
					if nth == 1 { // the goroutine that prints may not get a processor for long
						fmt.Println(nth, 0)
					}
					if n.call(ctx, c, conn, nth) == nil {
						c.served.Add(1)
					}
				}
			}()
		}
	}
	go func() {
		for range time.Tick(50 * time.Millisecond) {
			fmt.Println(c.begun.Load(), c.served.Load())
		}
	}()
	io.Copy(io.Discard, os.Stdin)
	os.Exit(0)
}

// A client connects to the member from an address of its own.
type client struct {
	address       string
	source        net.IP
	begun, served atomic.Int64 // calls
}

func (c *client) connect(ctx context.Context) (net.Conn, error) {
	return (&net.Dialer{LocalAddr: &net.TCPAddr{IP: c.source}}).DialContext(ctx, "tcp", c.address)
}

// dial returns a connection for gRPC, which reads nothing more once stalled is true.
func (c *client) dial(stalled *atomic.Bool, options ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+c.address, append(options,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.WaitForReady(true)),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			conn, err := c.connect(ctx)
			if err != nil || stalled == nil {
				return conn, err
			}
			return stallingConn{conn, stalled}, nil
		}))...)
	if err != nil {
		panic(err) // the options are wrong
	}
	return conn
}

type stallingConn struct {
	net.Conn
	stalled *atomic.Bool
}

func (c stallingConn) Read(p []byte) (int, error) {
	if c.stalled.Load() {
		select {} // until the process ends
	}
	return c.Conn.Read(p)
}

// A process is a running neighbor.
type process struct {
	neighbour
	input         io.Writer
	begun, served atomic.Int64
}

func (p *process) begin() { p.input.Write([]byte{0}) }

// startNeighbour starts a neighbor, which waits for begin and runs until the test ends. It has the lowest
// priority, so that it loads the member with requests and not by competing for CPU time.
func startNeighbour(t *testing.T, i int, address, token string) *process {
	t.Helper()
	cmd := exec.Command("nice", "-n19", os.Args[0], "neighbour", strconv.Itoa(i), address, token)
	cmd.Stderr = os.Stderr
	p := &process{neighbour: all()[i], input: testkit.Value(cmd.StdinPipe())(t)}
	counts := bufio.NewReader(testkit.Value(cmd.StdoutPipe())(t))
	testkit.Must(t, cmd.Start())
	counts.ReadString('\n') // it is ready; if it has ended, the cleanup says so

	var reader sync.WaitGroup
	reader.Go(func() {
		for {
			var begun, served int64
			if _, err := fmt.Fscanln(counts, &begun, &served); err != nil {
				return
			}
			p.begun.Store(max(begun, p.begun.Load()))
			p.served.Store(served)
		}
	})
	t.Cleanup(func() {
		cmd.Process.Kill()
		reader.Wait()
		if cmd.Wait(); cmd.ProcessState.Exited() {
			t.Errorf("the neighbor %s has exited unexpectedly: %v", p.name, cmd.ProcessState)
		}
	})
	return p
}

// errorOf drops the answer of a call.
func errorOf[T any](_ T, err error) error { return err }

func kv(conn *grpc.ClientConn) pb.KVClient { return pb.NewKVClient(conn) }
