package rpc

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"kvd/internal/transport/listen"
)

// serveEnv makes the test binary run one kind of server until its standard input is closed.
const serveEnv = "KVD_RPC_BENCH"

func TestMain(m *testing.M) {
	if kind := os.Getenv(serveEnv); kind != "" {
		serveBench(kind)
		return
	}
	os.Exit(m.Run())
}

type emptyHealth struct {
	healthpb.UnimplementedHealthServer
}

func (emptyHealth) Check(context.Context, *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	return &healthpb.HealthCheckResponse{}, nil
}

func serveBench(kind string) {
	l, err := listenBench(kind)
	if err != nil {
		panic(err)
	}
	fmt.Println(l.Addr())
	switch kind {
	case "bare":
		go serveBare(l)
	case "grpc-go":
		s := grpc.NewServer(grpc.NumStreamWorkers(128), grpc.WriteBufferSize(64<<10), grpc.InitialWindowSize(1<<20), grpc.InitialConnWindowSize(4<<20))
		healthpb.RegisterHealthServer(s, emptyHealth{})
		go s.Serve(l)
	default:
		empty := func(context.Context, *Message) (*Message, error) { return &Message{}, nil }
		h := Handler{Unary: empty}
		if kind == "prompt" {
			h.Inline = always
		}
		s := NewServer(Options{Handlers: Handlers{HealthCheck: h}})
		go s.Run(context.Background(), []net.Listener{l})
	}
	bufio.NewReader(os.Stdin).ReadByte()
}

// listenBench listens as a member does, or for grpc-go as etcd does.
func listenBench(kind string) (net.Listener, error) {
	if kind == "grpc-go" {
		return net.Listen("tcp", "127.0.0.1:0")
	}
	ports, err := listen.Open(context.Background(), listen.Role{URLs: []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}}, nil)
	if err != nil {
		return nil, err
	}
	return ports[0], nil
}

// serveBare responds to every request with the same bytes, and parses only frame boundaries. It
// shows the cost of reading, writing and waiting, which no server can avoid.
func serveBare(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer conn.Close()
			in := bufio.NewReaderSize(conn, 32<<10)
			in.Discard(len(http2.ClientPreface))
			// settings and a large window
			out := append([]byte{0, 0, 0, 4, 0, 0, 0, 0, 0}, 0, 0, 4, 8, 0, 0, 0, 0, 0, 0x7f, 0, 0, 0)
			for {
				if in.Buffered() < 9 {
					if _, err := conn.Write(out); err != nil {
						return
					}
					out = out[:0]
				}
				head, err := in.Peek(9)
				if err != nil {
					return
				}
				length, kind, flags, stream := int(head[1])<<8|int(head[2]), http2.FrameType(head[3]), head[4], [4]byte(head[5:])
				in.Discard(9)
				body, _ := in.Peek(length)
				switch {
				case kind == http2.FrameSettings && flags == 0:
					out = append(out, 0, 0, 0, 4, 1, 0, 0, 0, 0)
				case kind == http2.FramePing && flags == 0:
					out = append(append(out, 0, 0, 8, 6, 1, 0, 0, 0, 0), body...)
				case kind == http2.FrameData && flags == 1:
					out = append(append(out, 0, 0, 20, 1, 4), stream[:]...)
					out = append(out, "\x88\x0f\x10\x10application/grpc"...)
					out = append(append(out, 0, 0, 5, 0, 0), stream[:]...)
					out = append(out, 0, 0, 0, 0, 0)
					out = append(append(out, 0, 0, 15, 1, 5), stream[:]...)
					out = append(out, "\x00\x0bgrpc-status\x010"...)
				}
				in.Discard(length)
			}
		}()
	}
}

// BenchmarkEmptyCall measures the server's CPU time and the latency of an empty request, with 64
// callers on 8 connections.
func BenchmarkEmptyCall(b *testing.B) {
	for _, kind := range []string{"grpc-go", "worker", "prompt", "bare"} {
		b.Run(kind, func(b *testing.B) { benchEmptyCall(b, kind, 8, 8) })
	}
}

// BenchmarkOneCaller measures the same with a single caller.
func BenchmarkOneCaller(b *testing.B) {
	for _, kind := range []string{"grpc-go", "worker", "prompt", "bare"} {
		b.Run(kind, func(b *testing.B) { benchEmptyCall(b, kind, 1, 1) })
	}
}

func benchEmptyCall(b *testing.B, kind string, connections, callers int) {
	server := exec.CommandContext(b.Context(), os.Args[0])
	server.Env = append(os.Environ(), serveEnv+"="+kind)
	in, err := server.StdinPipe()
	if err != nil {
		b.Fatal(err)
	}
	out, err := server.StdoutPipe()
	if err != nil {
		b.Fatal(err)
	}
	if err := server.Start(); err != nil {
		b.Fatal(err)
	}
	defer server.Wait()
	defer in.Close()
	address, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		b.Fatal(err)
	}
	var left atomic.Int64
	run := func(conns []*grpc.ClientConn) {
		var calling sync.WaitGroup
		for _, conn := range conns {
			for range callers {
				calling.Go(func() {
					client := healthpb.NewHealthClient(conn)
					for left.Add(-1) >= 0 {
						if _, err := client.Check(b.Context(), &healthpb.HealthCheckRequest{}); err != nil {
							b.Error(err)
							return
						}
					}
				})
			}
		}
		calling.Wait()
	}
	conns := make([]*grpc.ClientConn, connections)
	for i := range conns {
		if conns[i], err = grpc.NewClient("passthrough:"+strings.TrimSpace(address), grpc.WithTransportCredentials(insecure.NewCredentials())); err != nil {
			b.Fatal(err)
		}
		defer conns[i].Close()
	}
	left.Store(2000)
	run(conns)
	before := cpuTime(b, server.Process.Pid)
	left.Store(int64(b.N))
	b.ResetTimer()
	run(conns)
	b.StopTimer()
	b.ReportMetric(float64(cpuTime(b, server.Process.Pid)-before)/float64(b.N)/1e3, "cpu-µs/op")
}

// cpuTime returns the CPU time that a process has used, with a resolution of 10 ms.
func cpuTime(b *testing.B, pid int) time.Duration {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		b.Skip(err)
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	var ticks time.Duration
	for _, f := range fields[11:13] {
		n, err := strconv.Atoi(f)
		if err != nil {
			b.Fatal(err)
		}
		ticks += time.Duration(n)
	}
	return ticks * 10 * time.Millisecond
}
