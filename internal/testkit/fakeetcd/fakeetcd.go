// Package fakeetcd serves etcd's gRPC API from methods that a test writes.
//
// A fake embeds Unimplemented and defines the calls that its test is about:
//
//	type noLeader struct{ fakeetcd.Unimplemented }
//
//	func (noLeader) Put(context.Context, *pb.PutRequest) (*pb.PutResponse, error) {
//		return nil, rpctypes.ErrGRPCNoLeader
//	}
//
//	member := fakeetcd.Start(t, noLeader{})
package fakeetcd

import (
	"net"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"kvd/internal/testkit"
)

// API is all of etcd's services.
type API interface {
	pb.KVServer
	pb.WatchServer
	pb.LeaseServer
	pb.ClusterServer
	pb.MaintenanceServer
	pb.AuthServer
}

// Unimplemented answers every call with codes.Unimplemented.
type Unimplemented struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
	pb.UnimplementedLeaseServer
	pb.UnimplementedClusterServer
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedAuthServer
}

// Server is a gRPC server with etcd's services and the health service.
type Server struct {
	*grpc.Server
	Health *health.Server
	Addr   string // where it listens, once it does
}

// Start serves api on a loopback port until the test ends.
func Start(t testing.TB, api API, options ...grpc.ServerOption) *Server {
	t.Helper()
	return New(api, options...).Listen(t, "tcp", "127.0.0.1:0")
}

// New returns a server that does not listen yet: for Listen, or as an http.Handler.
// With a nil api it has no services, for a grpc.UnknownServiceHandler among the options.
func New(api API, options ...grpc.ServerOption) *Server {
	s := &Server{Server: grpc.NewServer(options...), Health: health.NewServer()}
	if api != nil {
		pb.RegisterKVServer(s, api)
		pb.RegisterWatchServer(s, api)
		pb.RegisterLeaseServer(s, api)
		pb.RegisterClusterServer(s, api)
		pb.RegisterMaintenanceServer(s, api)
		pb.RegisterAuthServer(s, api)
		healthpb.RegisterHealthServer(s, s.Health)
	}
	return s
}

// Listen serves at an address until the test ends, and returns s.
func (s *Server) Listen(t testing.TB, network, address string) *Server {
	t.Helper()
	l := testkit.Value(net.Listen(network, address))(t)
	s.Addr = l.Addr().String()
	var serving sync.WaitGroup
	serving.Go(func() { _ = s.Serve(l) }) // ends with Stop
	t.Cleanup(func() {
		s.Stop()
		serving.Wait()
	})
	return s
}

// URL is the client URL of a server on TCP without TLS.
func (s *Server) URL() string { return "http://" + s.Addr }
