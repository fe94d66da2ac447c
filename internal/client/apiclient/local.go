package apiclient

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kvd/internal/base/bounded"
	"kvd/internal/transport/localhost"
)

// LocalMember locates the member on this host. The zero value means that there is none.
type LocalMember struct {
	Endpoint string // the default client endpoint
	// Dir contains the member's local socket, which authenticates clients by their Unix user. If
	// the member also listens on Endpoint, the socket also appears in Dir under a second file name,
	// which is the value of Endpoint.
	Dir string
}

// SocketName is the name of the local socket in LocalMember.Dir.
const SocketName = "kvd.sock"

// DialContext connects to a server address.
//
// If UseLocal is set and the address is the default endpoint, the local socket may replace it. An
// unrelated server could be listening on that port, so DialContext tries these in order:
//
//  1. the socket named after the endpoint, which exists only if the local member serves that
//     endpoint
//  2. the endpoint itself
//  3. the local socket under its usual name
//  4. the same port on [::1], if the host has no IPv4 loopback address
func (t Transport) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if !t.UseLocal || address != t.Local.Endpoint {
		return localhost.Dial(ctx, new(net.Dialer), network, address)
	}
	if conn, err := t.dialSocket(ctx, address); err == nil {
		return conn, nil
	}
	conn, err := localhost.Dial(ctx, new(net.Dialer), network, address)
	if err == nil {
		return conn, nil
	}
	conn, socketErr := t.dialSocket(ctx, SocketName)
	if socketErr == nil {
		return conn, nil
	}
	if lacksIPv4(err) { // kvd listens on [::1] on such a host
		_, port, _ := net.SplitHostPort(address)
		conn, err = new(net.Dialer).DialContext(ctx, network, net.JoinHostPort("::1", port))
		if err == nil {
			return conn, nil
		}
	}
	if errors.Is(socketErr, fs.ErrPermission) {
		return nil, fmt.Errorf("%w, and %w", err, ErrSocketDenied)
	}
	return nil, err
}

// UsesLocalSocket reports whether requests go to a member's local socket. It may open a connection
// to find out.
func (t Transport) UsesLocalSocket() bool {
	if !t.UseLocal {
		path, given := t.GivenSocket()
		return given && filepath.Base(path) == SocketName
	}
	conn, err := t.DialContext(context.Background(), "tcp", t.Local.Endpoint)
	if err != nil {
		return false
	}
	defer conn.Close()
	return conn.RemoteAddr().Network() == "unix"
}

// ErrSocketDenied means that the user may not open the local socket. Callers match it by its text,
// because gRPC preserves nothing else of a dial error.
var ErrSocketDenied = errors.New("permission denied for the member's local socket")

// lacksIPv4 reports whether a connection to 127.0.0.1 failed because the host does not have that
// address.
func lacksIPv4(err error) bool {
	return errors.Is(err, syscall.ENETUNREACH) || errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EAFNOSUPPORT)
}

func (t Transport) dialSocket(ctx context.Context, name string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(t.Local.Dir, name))
}

// GRPCDialer returns a dial option that makes gRPC use DialContext for the default endpoint. It
// returns nil if the local socket cannot be used for these endpoints.
func (t Transport) GRPCDialer(endpoints []string) grpc.DialOption {
	plain := !slices.ContainsFunc(endpoints, func(e string) bool { return strings.Contains(e, "s://") })
	if t.UseLocal && plain && slices.ContainsFunc(endpoints, func(e string) bool { return strings.HasSuffix(e, t.Local.Endpoint) }) {
		return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address == t.Local.Endpoint {
				return t.DialContext(ctx, "tcp", address)
			}
			return localhost.DialTarget(ctx, address)
		})
	}
	return nil
}

// GivenSocket returns the socket path if the only endpoint is a Unix socket. Users specify one, for
// example, when several members run on one host.
func (t Transport) GivenSocket() (path string, given bool) {
	if len(t.Spec.Endpoints) != 1 {
		return "", false
	}
	return socketPath(t.Spec.Endpoints[0])
}

// Socket returns the socket given as the endpoint or, if there is none, the default local socket.
func (t Transport) Socket() string {
	if path, given := t.GivenSocket(); given {
		return path
	}
	return filepath.Join(t.Local.Dir, SocketName)
}

// ErrNotLocalCluster means that the endpoints are not known to belong to the cluster of the local member.
var ErrNotLocalCluster = errors.New("this command acts only on the cluster of this host's member")

// ErrUnconfirmed accompanies ErrNotLocalCluster if no endpoint could be identified at all.
var ErrUnconfirmed = errors.New("cannot confirm that it is the cluster")

// CheckLocalCluster returns ErrNotLocalCluster unless an endpoint belongs to the local member's cluster, and none is
// found to belong to another. It returns any other error if the local member does not respond.
//
// An operator may be about to replace the very certificate that the endpoints need, so an endpoint that does not
// respond still counts if it has the address or the certificate of a member.
func (c *Connector) CheckLocalCluster() error {
	ctx, cancel := c.Context()
	defer cancel()
	isDefault := len(c.Spec.Endpoints) == 1 && addressOf(c.Spec.Endpoints[0]) == c.Local.Endpoint
	if isDefault && errors.Is(c.CheckReachable(ctx, c.Local.Endpoint), syscall.ECONNREFUSED) {
		return nil // DialContext would use the local socket too.
	}
	socket := "unix://" + c.Socket()
	if err := c.CheckReachable(ctx, socket); err != nil {
		return err
	}
	viaSocket := c.viaSocket()
	local, err := viaSocket.identifyCluster(socket)
	if err != nil && c.Spec.Auth != nil { // The Unix user may not be mapped to a user.
		viaSocket.Spec.Auth = c.Spec.Auth
		local, err = viaSocket.identifyCluster(socket)
	}
	if err != nil {
		return err
	}
	var failures []string
	for _, endpoint := range c.Spec.Endpoints {
		if slices.Contains(local.addresses, addressOf(endpoint)) {
			continue
		}
		switch named, err := c.identifyCluster(endpoint); {
		case err == nil && named.id != local.id:
			return fmt.Errorf("%w (%x), but %s belongs to cluster %x", ErrNotLocalCluster, local.id, endpoint, named.id)
		case err != nil && !viaSocket.isAlias(local, addressOf(endpoint)):
			failures = append(failures, fmt.Sprintf("%s (%v)", endpoint, err))
		}
	}
	if len(failures) > 0 && len(failures) == len(c.Spec.Endpoints) {
		return fmt.Errorf("%w, and %w at %s", ErrNotLocalCluster, ErrUnconfirmed, strings.Join(failures, ", "))
	}
	return nil
}

// viaSocket returns a copy of the connector that uses only the local socket, and does not log in.
func (c *Connector) viaSocket() *Connector {
	other := *c
	other.Spec = &clientv3.ConfigSpec{
		Endpoints: []string{"unix://" + c.Socket()}, DialTimeout: c.Spec.DialTimeout,
		Secure: &clientv3.SecureConfig{InsecureTransport: true},
	}
	return &other
}

// clusterIdentity is what an endpoint reports about its cluster.
type clusterIdentity struct {
	id        uint64
	addresses []string // of the members' client URLs, as host:port; a learner reports none
	ownPorts  []string // of the responding member's client URLs
}

func (c *Connector) identifyCluster(endpoint string) (cluster clusterIdentity, err error) {
	client, err := c.Dial(zap.NewNop(), endpoint)
	if err != nil {
		return cluster, err
	}
	defer client.Close()
	if err := c.AwaitConnection(client); err != nil {
		return cluster, err
	}
	ctx, cancel := c.Context()
	defer cancel()
	status, err := pb.NewMaintenanceClient(client.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
	cluster.id = status.GetHeader().GetClusterId()
	if err != nil || status.GetIsLearner() {
		return cluster, err
	}
	list, err := client.MemberList(ctx, clientv3.WithSerializable())
	for _, m := range (*pb.MemberListResponse)(list).GetMembers() {
		for _, u := range m.GetClientURLs() {
			cluster.addresses = append(cluster.addresses, addressOf(u))
			if _, port, err := net.SplitHostPort(addressOf(u)); err == nil && m.GetID() == status.GetHeader().GetMemberId() {
				cluster.ownPorts = append(cluster.ownPorts, port)
			}
		}
	}
	return cluster, err
}

// isAlias reports whether an address at which a request has failed belongs to the local cluster. The server's certificate
// decides if it can. Otherwise, the address must resolve to a member. c must use the local socket.
func (c *Connector) isAlias(local clusterIdentity, address string) bool {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return false
	}
	ctx, cancel := c.Context()
	defer cancel()
	ips, _ := localhost.Lookup(ctx, net.DefaultResolver, host) // A name that does not resolve is no alias.
	files := c.hostFiles()
	asHost := c.withCertificate(files.Certificate, files.Key, files.Authorities)
	if hasBuiltinCA := asHost != c; hasBuiltinCA {
		err := asHost.CheckReachable(ctx, "https://"+address)
		if _, isForeign := errors.AsType[x509.UnknownAuthorityError](err); err == nil || isForeign {
			return !isForeign
		}
	}
	return slices.ContainsFunc(ips, func(ip netip.Addr) bool {
		ip = ip.Unmap()
		isOwn := (ip.IsLoopback() || ip.IsUnspecified()) && slices.Contains(local.ownPorts, port)
		return isOwn || slices.Contains(local.addresses, net.JoinHostPort(ip.String(), port))
	})
}

// maxLocalResponseBytes limits the size of a response from the local socket.
const maxLocalResponseBytes = 16 << 20

// AskLocal sends request as JSON to an HTTP endpoint below /kvd/cluster, and returns the raw
// response. A member serves those endpoints only on its local socket.
func AskLocal(ctx context.Context, socket, method, path string, request any) (status int, body []byte, err error) {
	text, err := json.Marshal(request)
	if err != nil {
		return 0, nil, err
	}
	r, err := http.NewRequestWithContext(ctx, method, "http://localhost/kvd/cluster"+path, bytes.NewReader(text))
	if err != nil {
		return 0, nil, err
	}
	resp, err := Transport{}.Do("unix://"+socket, r)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	body, err = bounded.ReadAll(resp.Body, maxLocalResponseBytes)
	return resp.StatusCode, body, err
}
