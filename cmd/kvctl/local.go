package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"kvd/internal/localhost"
)

const defaultEndpoint = "127.0.0.1:2379"

// localMember is where the member on this host is. The zero value is none.
type localMember struct {
	endpoint string // the default of clients
	// dir has the member's local socket, which authenticates by the system user. Its
	// second name there is the endpoint, if the same member serves that.
	dir string
}

// localSocket is the name of the socket in localMember.dir.
const localSocket = "kvd.sock"

// wantsLocalMember reports whether a command line leaves it to kvctl how the member on
// this host is reached. An endpoint or any TLS flag selects a TCP port.
func wantsLocalMember(flags *pflag.FlagSet) bool {
	return !slices.ContainsFunc([]string{
		"endpoints", "discovery-srv", "cacert", "cert", "key", "insecure-skip-tls-verify", "insecure-transport",
	}, func(name string) bool { return flags.Lookup(name).Changed })
}

// dialNetwork connects to an address of a server.
//
// Any server may listen at the default endpoint: the socket stands for it if the member at the
// socket says that it serves that endpoint, too, or else if the endpoint refuses connections.
func (s *session) dialNetwork(ctx context.Context, network, address string) (net.Conn, error) {
	if !s.local || address != s.member.endpoint {
		return localhost.Dial(ctx, new(net.Dialer), network, address)
	}
	if conn, err := s.dialSocket(ctx, address); err == nil {
		return conn, nil
	}
	conn, err := localhost.Dial(ctx, new(net.Dialer), network, address)
	if err == nil {
		return conn, nil
	}
	conn, atSocket := s.dialSocket(ctx, localSocket)
	if atSocket == nil {
		return conn, nil
	}
	if _, port, _ := net.SplitHostPort(address); lacksIPv4(err) { // then kvd listens at [::1]
		if conn, err = new(net.Dialer).DialContext(ctx, network, net.JoinHostPort("::1", port)); err == nil {
			return conn, nil
		}
	}
	if errors.Is(atSocket, fs.ErrPermission) {
		return nil, fmt.Errorf("%w, and %w", err, errSocketDenied)
	}
	return nil, err
}

// usesLocalSocket reports whether the commands of the session go to a member's local socket.
func (s *session) usesLocalSocket() bool {
	if !s.local {
		path, given := s.givenSocket()
		return given && filepath.Base(path) == localSocket
	}
	conn, err := s.dialNetwork(context.Background(), "tcp", s.member.endpoint)
	if err != nil {
		return false
	}
	defer conn.Close()
	return conn.RemoteAddr().Network() == "unix"
}

// errSocketDenied is found by its text, as gRPC keeps nothing else of an error.
var errSocketDenied = errors.New("this user may not open the member's local socket")

// lacksIPv4 reports whether a connection to 127.0.0.1 has failed because there is no such address.
func lacksIPv4(err error) bool {
	return errors.Is(err, syscall.ENETUNREACH) || errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EAFNOSUPPORT)
}

func (s *session) dialSocket(ctx context.Context, name string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(s.member.dir, name))
}

// dialler returns the option with which gRPC reaches the member on this host; nil if the
// endpoints do not mean it.
func (s *session) dialler(endpoints []string) grpc.DialOption {
	plain := !slices.ContainsFunc(endpoints, func(e string) bool { return strings.Contains(e, "s://") })
	if s.local && plain && slices.ContainsFunc(endpoints, func(e string) bool { return strings.HasSuffix(e, s.member.endpoint) }) {
		return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address == s.member.endpoint {
				return s.dialNetwork(ctx, "tcp", address)
			}
			return localhost.DialTarget(ctx, address)
		})
	}
	return nil
}
