// Package apiclient holds the client code that kvd's tools share. [Connect] returns an etcd client,
// and a [Transport] sends HTTP requests over TCP, TLS or a member's local socket. The other functions
// log in, set up users and roles, renew leases, read key ranges page by page, and look up members,
// their health and their usage.
//
// kvctl links this package, so it must not import the server's packages.
package apiclient

import (
	"cmp"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kvd/internal/transport/httpproxy"
)

// Connect returns a client for a cluster. The client logs nothing unless config has a logger, and
// never resolves "localhost" through DNS.
func Connect(config clientv3.Config) (*clientv3.Client, error) {
	config.Logger = cmp.Or(config.Logger, zap.NewNop())
	// This option comes first, so that the caller's own dialer overrides it.
	if dial := httpproxy.GRPCDialer(config.Endpoints...); dial != nil {
		config.DialOptions = append([]grpc.DialOption{grpc.WithContextDialer(dial)}, config.DialOptions...)
	}
	return clientv3.New(config)
}
