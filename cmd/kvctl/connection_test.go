package main

import (
	"bytes"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/grpclog"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
	"kvd/internal/testkit/nettest"
)

func listenOnLoopback(t *testing.T) net.Listener {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	t.Cleanup(func() { l.Close() })
	return l
}

// serveHTTP1 returns the address of a port that speaks only HTTP/1, like a peer port.
func serveHTTP1(t *testing.T) string {
	t.Helper()
	l := listenOnLoopback(t)
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			// Wait for the client to disconnect, because closing first would sometimes cause a
			// different error.
			go func() {
				defer conn.Close()
				io.WriteString(conn, "HTTP/1.1 400 Bad Request\r\n\r\n")
				io.Copy(io.Discard, conn)
			}()
		}
	}()
	return l.Addr().String()
}

// serveDenials returns the address of a fake cluster that has authentication enabled and treats
// every client as anonymous.
func serveDenials(t *testing.T) string {
	t.Helper()
	return fakeetcd.StartAll(t, func(s grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(s); !strings.HasSuffix(method, "/Watch") {
			s.RecvMsg(&emptypb.Empty{}) // Otherwise the client may find the stream closed and miss the reason.
			return rpctypes.ErrGRPCUserEmpty
		}
		for s.RecvMsg(&pb.WatchRequest{}) == nil { // A watch is denied inside its stream.
			s.SendMsg(&pb.WatchResponse{Header: &pb.ResponseHeader{}, WatchId: -1, Created: true, Canceled: true, CancelReason: rpctypes.ErrGRPCUserEmpty.Error()})
		}
		return nil
	}).Addr
}

func TestEveryCommandExplainsAConnectionFailure(t *testing.T) {
	t.Parallel()
	for name, address := range map[string]string{"nothing-runs": nettest.ClosedPort(t), "wrong-port": serveHTTP1(t), "no-rights": serveDenials(t)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			checkGolden(t, goldens(t, "testdata/unreachable/"+name+".golden")[0], *update, func(t *testing.T, k exchange, args []string) result {
				k.env = []string{"TERMINAL=1"}
				r := runInProcess(t, k, slices.Concat([]string{"--endpoints", address}, args[2:]))
				r.errs = strings.ReplaceAll(r.errs, address, "HOST:PORT")
				if !strings.Contains(r.errs, "Hint: ") {
					t.Errorf("%s has no hint: %s", k.source, r.errs)
				}
				return r
			})
		})
	}
}

func TestRequestsWithoutATimeoutFailAtAnUnreachableEndpoint(t *testing.T) {
	t.Chdir(t.TempDir())
	for address, hint := range map[string]string{nettest.ClosedPort(t): "Hint: nothing is listening at", serveHTTP1(t): "Hint: the server at"} {
		for _, line := range []string{"defrag", "snapshot save s.db"} {
			var errs bytes.Buffer
			p := &program{out: io.Discard, errs: &errs, terminal: true, grpcLog: func(grpclog.LoggerV2) {}}
			if code := p.execute(append(strings.Fields(line), "--endpoints", address)); code == 0 || !strings.Contains(errs.String(), hint) {
				t.Errorf("%s: exit %d: %s", line, code, &errs)
			}
		}
	}
}

// startKvctl runs kvctl as a process, which is killed when the test ends.
func startKvctl(t *testing.T, args ...string) (cmd *exec.Cmd, out, errs *testkit.Log) {
	t.Helper()
	self := testkit.Value(os.Executable())(t)
	cmd, out, errs = exec.CommandContext(t.Context(), self, args...), &testkit.Log{}, &testkit.Log{}
	cmd.Env, cmd.Stdout, cmd.Stderr = []string{asKvctl + "=1"}, out, errs
	testkit.Must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // The test may have waited already.
	return cmd, out, errs
}

// silent returns the address of a member that never responds, and a channel that signals each
// request.
func silent(t *testing.T) (address string, asked <-chan struct{}) {
	t.Helper()
	calls := make(chan struct{}, 1)
	return fakeetcd.StartAll(t, func(s grpc.ServerStream) error {
		select {
		case calls <- struct{}{}:
		default:
		}
		<-s.Context().Done()
		// On a busy machine this result can arrive before the client's own timer fires. Any other
		// status would then count as a response.
		return status.FromContextError(s.Context().Err()).Err()
	}).Addr, calls
}

func TestInterruptedCommandsShareOneExitCode(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, line := range []string{"top", "top --time=0", "status", "doctor", "snapshot save s.db"} {
		address, asked := silent(t)
		cmd, _, errs := startKvctl(t, append(strings.Fields(line), "--endpoints", address, "--command-timeout=5m")...)
		testkit.Receive(t, "a request of "+line, asked)
		testkit.Must(t, cmd.Process.Signal(os.Interrupt))
		if _ = cmd.Wait(); cmd.ProcessState.ExitCode() != cli.ExitInterrupted || !strings.HasSuffix(errs.String(), "Error: interrupted\n") {
			t.Errorf("%s: %v: %s", line, cmd.ProcessState, errs)
		}
	}
}

func TestTopTimesOutAtAnUnresponsiveMember(t *testing.T) {
	address, _ := silent(t)
	if r := runInProcess(t, exchange{}, []string{"top", "--endpoints", address, "--command-timeout=100ms"}); r.code != cli.ExitError || !strings.Contains(r.errs, "deadline exceeded") {
		t.Errorf("%+v", r)
	}
}

// stallingLease responds to three single renewals, and reports the lease as expired in the last. It
// never responds on the second stream, which is the client library's keep-alive stream.
type stallingLease struct {
	fakeetcd.Unimplemented
	streams atomic.Int32
}

func (l *stallingLease) LeaseKeepAlive(s pb.Lease_LeaseKeepAliveServer) error {
	stream := l.streams.Add(1)
	if _, err := s.Recv(); err != nil {
		return nil // The client has disconnected.
	}
	switch stream {
	case 1, 3:
		return s.Send(&pb.LeaseKeepAliveResponse{ID: 7, TTL: 60})
	case 2:
		<-s.Context().Done()
		return nil
	}
	return s.Send(&pb.LeaseKeepAliveResponse{ID: 7})
}

func TestKeepAliveDistinguishesATimeoutFromExpiry(t *testing.T) {
	t.Parallel()
	lease := &stallingLease{}
	// The library gives up one second after the dial timeout.
	r := runInProcess(t, exchange{}, []string{"lease", "keep-alive", "7", "--endpoints", fakeetcd.Start(t, lease).Addr, "--dial-timeout=1ms"})
	if r.code != cli.ExitBadConnection || r.out != "lease 0000000000000007 expired or revoked.\n" || lease.streams.Load() < 4 {
		t.Errorf("after %d streams: %+v", lease.streams.Load(), r)
	}
}

// The test starts a process, because Go reads the proxy variables only once.
func TestKvctlUsesTLSToAnHTTPSProxy(t *testing.T) {
	t.Parallel()
	a, _ := newFakes(t)
	proxy := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		member, err := net.Dial("tcp", a.addr)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		client, _, _ := http.NewResponseController(w).Hijack()
		defer client.Close()
		io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
		go func() {
			defer member.Close()
			io.Copy(member, client)
		}()
		io.Copy(client, member)
	}))
	defer proxy.Close()
	ca := filepath.Join(t.TempDir(), "ca.crt")
	testkit.Must(t, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: proxy.Certificate().Raw}), 0o600))

	cmd := exec.CommandContext(t.Context(), testkit.Value(os.Executable())(t), "get", "a", "--endpoints=http://member.invalid:2379", "--command-timeout=1m")
	cmd.Env = []string{asKvctl + "=1", "HTTPS_PROXY=" + proxy.URL, "SSL_CERT_FILE=" + ca}
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), "value of a") {
		t.Errorf("%v: %s", err, out)
	}
}
