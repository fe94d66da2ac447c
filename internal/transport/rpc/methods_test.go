package rpc

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/testkit"
)

// Every RPC in etcd's API must have a row of the same kind. When you add a row, consider every
// column, because each zero value has a meaning.
func TestMethodsHasARowForEachRPC(t *testing.T) {
	described := map[string]Kind{
		// The descriptors of these RPCs are in etcd's server module.
		Campaign: Unary, Proclaim: Unary, Leader: Unary, Observe: ServerStream, Resign: Unary,
		Lock: Unary, Unlock: Unary,
		Usage: Unary, RaiseVersion: Unary, // kvd's own
	}
	for _, file := range []protoreflect.FileDescriptor{pb.File_rpc_proto, healthpb.File_grpc_health_v1_health_proto} {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				kind := Unary
				switch {
				case m.IsStreamingClient():
					kind = BidiStream
				case m.IsStreamingServer():
					kind = ServerStream
				}
				described[fmt.Sprintf("/%s/%s", service.FullName(), m.Name())] = kind
			}
		}
	}
	for name, kind := range described {
		if got := MethodOf(name).Kind; got != kind {
			t.Errorf("%s has a row of kind %s, want %s", name, got, kind)
		}
	}
	for name, m := range Methods() {
		if described[name] == Unknown {
			t.Errorf("%s has a row and does not exist", name)
		}
		if m.Idempotent && (m.Writes || m.Kind != Unary) {
			t.Errorf("%s is not harmless to repeat: it writes, or is a stream", name)
		}
	}
}

func TestSplit(t *testing.T) {
	if service, method := Split(Put); service != "etcdserverpb.KV" || method != "Put" {
		t.Errorf("got %q, %q", service, method)
	}
}

// All code that serves RPCs must go through this package, so that the transport stays replaceable.
func TestNoOtherPackageUsesGRPCGosServer(t *testing.T) {
	var files []string
	for _, pattern := range []string{"../../*/*.go", "../../*/*/*.go", "../../*/*/*/*.go"} {
		files = append(files, testkit.Value(filepath.Glob(pattern))(t)...)
	}
	if !slices.Contains(files, "../../transport/rpc/server.go") {
		t.Fatalf("server.go is not among the %d files", len(files))
	}
	for _, file := range files {
		if strings.HasSuffix(file, "_test.go") || file == "../../transport/rpc/server.go" || strings.Contains(file, "/testkit/") {
			continue
		}
		text := testkit.Value(os.ReadFile(file))(t)
		if strings.Contains(string(text), "grpc.NewServer(") {
			t.Errorf("%s makes a gRPC server of its own", file)
		}
	}
}
