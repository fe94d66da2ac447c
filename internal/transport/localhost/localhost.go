// Package localhost maps the name localhost to the loopback addresses without consulting a resolver
// (RFC 6761, section 6.3). A minimal host may have no entry for it in /etc/hosts, and a DNS server
// could return any address. Subdomains of localhost are resolved normally, because containers use
// them as aliases for each other.
//
// Use this package to listen on, dial or resolve any name that an operator supplied.
package localhost

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"
)

// Is reports whether host is the name localhost.
func Is(host string) bool { return strings.EqualFold(strings.TrimSuffix(host, "."), "localhost") }

// IsLoopback reports whether host is the name localhost or a loopback IP address.
func IsLoopback(host string) bool { return Is(host) || net.ParseIP(host).IsLoopback() }

// Names reports whether an address, given as host:port or as a URL, has the host name localhost.
func Names(address string) bool {
	if scheme, candidate, ok := strings.Cut(address, "://"); ok {
		if strings.HasPrefix(scheme, "unix") { // a socket path, not a host name
			return false
		}
		address, _, _ = strings.Cut(candidate, "/")
	}
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		host = address
	}
	return Is(host)
}

// Addresses returns the loopback addresses, IPv4 first.
func Addresses() []netip.Addr {
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()}
}

// candidates returns the addresses to try: both loopback addresses for localhost, and otherwise address
// itself.
func candidates(network, address string) []string {
	host, port, err := net.SplitHostPort(address)
	if err != nil || !Is(host) || strings.HasPrefix(network, "unix") {
		return []string{address}
	}
	var all []string
	for _, at := range Addresses() {
		all = append(all, net.JoinHostPort(at.String(), port))
	}
	return all
}

// Listen is like config.Listen. For localhost it listens on 127.0.0.1, or on [::1] if the host has
// no IPv4 loopback address.
func Listen(ctx context.Context, config *net.ListenConfig, network, address string) (net.Listener, error) {
	var first error
	for _, candidate := range candidates(network, address) {
		l, err := config.Listen(ctx, network, candidate)
		if err == nil {
			return l, nil
		}
		if first == nil {
			first = err
		}
		if !errors.Is(err, syscall.EADDRNOTAVAIL) && !errors.Is(err, syscall.EAFNOSUPPORT) {
			break
		}
	}
	return nil, first
}

// Dial is like dialer.DialContext. For localhost it tries both loopback addresses. A connection
// attempt that times out always matches context.DeadlineExceeded.
func Dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error) {
	var first error
	for _, candidate := range candidates(network, address) {
		conn, err := dialer.DialContext(ctx, network, candidate)
		if err == nil {
			return conn, nil
		}
		if op, ok := errors.AsType[*net.OpError](err); ok && errors.Is(op.Err, os.ErrDeadlineExceeded) {
			op.Err = socketTimeoutError{op.Err}
		}
		if first == nil {
			first = err
		}
	}
	return nil, first
}

// socketTimeoutError is os.ErrDeadlineExceeded, but also matches context.DeadlineExceeded. The net
// package copies a context's deadline to the socket, and reports whichever of the two expires first.
type socketTimeoutError struct{ error }

func (socketTimeoutError) Timeout() bool     { return true }
func (e socketTimeoutError) Unwrap() []error { return []error{e.error, context.DeadlineExceeded} }

// DialTLS is like Dial, but uses TLS. The certificate must match the host as written in address.
func DialTLS(ctx context.Context, config *tls.Config, network, address string) (net.Conn, error) {
	raw, err := Dial(ctx, new(net.Dialer), network, address)
	if err != nil {
		return nil, err
	}
	if config == nil {
		config = new(tls.Config)
	}
	if config.ServerName == "" {
		config = config.Clone()
		config.ServerName, _, err = net.SplitHostPort(address)
		if err != nil { // a Unix socket path
			config.ServerName = address
		}
	}
	conn := tls.Client(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	return conn, nil
}

// DialTarget is a gRPC dialer. The address is host:port, or "unix:" followed by a path. A custom
// dialer makes gRPC ignore the proxy environment variables, so use DialTarget only if one of the
// endpoints has the host name localhost (see Names).
func DialTarget(ctx context.Context, address string) (net.Conn, error) {
	if path, local := strings.CutPrefix(address, "unix:"); local {
		return new(net.Dialer).DialContext(ctx, "unix", strings.TrimPrefix(path, "//"))
	}
	return Dial(ctx, new(net.Dialer), "tcp", address)
}

// Resolver looks up the addresses of hosts. *net.Resolver implements it.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Lookup returns the addresses of host. It consults r unless host is localhost.
func Lookup(ctx context.Context, r Resolver, host string) ([]netip.Addr, error) {
	if Is(host) {
		return Addresses(), nil
	}
	return r.LookupNetIP(ctx, "ip", host)
}
