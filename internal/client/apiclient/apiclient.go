// Package apiclient connects kvd's tools to a cluster.
//
// [Connect] creates every etcd client. [Credentials] configures one from the flags of kvd's
// subcommands. A [Connector] does so for kvctl: it also discovers endpoints, logs in, presents this
// host's certificates to other members, and records why a connection failed. A [Transport] sends
// HTTP requests over TCP, TLS or a member's local socket. The other functions set up users and
// roles, renew leases, and look up members, their health and their usage.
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
