// Package httpproxy connects through the HTTP proxy that HTTPS_PROXY and NO_PROXY select.
//
// gRPC reads the same variables, but ignores the scheme of the proxy's URL, so it would send the
// CONNECT request and the proxy's password in plaintext to an https:// proxy. Every gRPC client that
// connects to another host must therefore use [GRPCDialer].
package httpproxy

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/transport/localhost"
)

// maxResponseBytes limits the response to a CONNECT request.
const maxResponseBytes = 64 << 10

// Dial connects to an address, through a proxy if the environment selects one for it.
func Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if network == "tcp" {
		via, err := proxyFor(address)
		if err != nil {
			return nil, err
		}
		if via != nil {
			return tunnel(ctx, via, nil, address)
		}
	}
	return localhost.Dial(ctx, new(net.Dialer), network, address)
}

// GRPCDialer returns the dialer for a gRPC client of the endpoints, or nil if gRPC's own dialer is
// suitable. gRPC's dialer is not suitable for localhost, because it would look that name up, or for
// a proxy that uses TLS.
func GRPCDialer(endpoints ...string) func(ctx context.Context, address string) (net.Conn, error) {
	switch {
	case slices.ContainsFunc(endpoints, localhost.Names):
		return localhost.DialTarget
	case !slices.ContainsFunc(endpoints, UsesTLS):
		return nil
	}
	return func(ctx context.Context, address string) (net.Conn, error) {
		if strings.HasPrefix(address, "unix:") {
			return localhost.DialTarget(ctx, address)
		}
		return Dial(ctx, "tcp", address)
	}
}

// UsesTLS reports whether the environment selects an https:// proxy for an endpoint, which is a URL
// or host:port.
func UsesTLS(endpoint string) bool {
	if strings.HasPrefix(endpoint, "unix:") || strings.HasPrefix(endpoint, "unixs:") {
		return false
	}
	if u, err := url.Parse(endpoint); err == nil && u.Host != "" {
		endpoint = u.Host
	}
	via, err := proxyFor(endpoint)
	return err == nil && via != nil && via.Scheme == "https"
}

// proxyFor returns the URL of the proxy for a host:port, or nil if there is none.
func proxyFor(address string) (*url.URL, error) {
	if localhost.Names(address) {
		return nil, nil
	}
	return http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
}

// tunnel connects to an address through an HTTP proxy. If the proxy uses TLS, its certificate is
// verified against roots, or against the system's CAs if roots is nil.
func tunnel(ctx context.Context, via *url.URL, roots *x509.CertPool, address string) (conn net.Conn, err error) {
	switch proxy := net.JoinHostPort(via.Hostname(), cmp.Or(via.Port(), "443")); via.Scheme {
	case "http":
		conn, err = localhost.Dial(ctx, new(net.Dialer), "tcp", proxy)
	case "https":
		conn, err = localhost.DialTLS(ctx, &tls.Config{RootCAs: roots}, "tcp", proxy)
	default:
		err = fmt.Errorf("unsupported scheme %q; use http or https", via.Scheme)
	}
	if err != nil {
		return nil, fmt.Errorf("HTTP proxy %s: %w", via.Host, err)
	}
	request := http.Request{Method: http.MethodConnect, URL: &url.URL{Host: address}, Header: http.Header{}}
	if via.User != nil {
		password, _ := via.User.Password()
		credentials := base64.StdEncoding.EncodeToString([]byte(via.User.Username() + ":" + password))
		request.Header.Set("Proxy-Authorization", "Basic "+credentials)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	if err = request.Write(conn); err == nil {
		err = awaitTunnel(conn)
	}
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("HTTP proxy %s: %w", via.Host, err)
	}
	return conn, nil
}

// awaitTunnel reads the response to a CONNECT request. It reads one byte at a time, because the
// bytes after the response come from the server.
func awaitTunnel(conn io.Reader) error {
	var head []byte
	b := make([]byte, 1)
	for !bytes.HasSuffix(head, []byte("\r\n\r\n")) && !bytes.HasSuffix(head, []byte("\n\n")) {
		if len(head) > maxResponseBytes {
			return errors.New("the CONNECT response is too long")
		}
		if _, err := io.ReadFull(conn, b); err != nil {
			return err
		}
		head = append(head, b[0])
	}
	line, _, _ := strings.Cut(string(head), "\n")
	if words := strings.Fields(line); len(words) < 2 || words[1] != "200" {
		return fmt.Errorf("CONNECT failed with %.100q", strings.TrimSpace(line))
	}
	return nil
}
