package pki

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/url"
	"slices"
	"sync"

	"kvd/internal/state/member"
	"kvd/internal/transport/localhost"
)

// dial opens a TLS connection to a peer port without presenting a client certificate. The verify
// function checks the server. If it is nil, any server is accepted.
func dial(ctx context.Context, address string, protocols []string, verify func(tls.ConnectionState) error) (*tls.Conn, error) {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	raw, err := localhost.Dial(ctx, &net.Dialer{Timeout: dialTimeout}, "tcp", address)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: protocols, ServerName: host,
		InsecureSkipVerify: true, VerifyConnection: verify,
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}

// serveConns accepts connections until ctx is canceled, and handles at most limit of them
// concurrently. It closes the connections and the listener.
func serveConns(ctx context.Context, l net.Listener, limit int, handle func(context.Context, net.Conn)) error {
	defer context.AfterFunc(ctx, func() { l.Close() })()
	var running sync.WaitGroup
	defer running.Wait()
	slots := make(chan struct{}, limit)
	for {
		conn, err := l.Accept()
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return nil
			}
			return err
		}
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			defer conn.Close()
			handle(ctx, conn)
		})
	}
}

// roundTrip sends one request to a JoinServer, reads the response and closes the connection.
func roundTrip(ctx context.Context, conn net.Conn, request *joinRequest) (*JoinResponse, error) {
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // interrupts reads and writes
	defer stop()
	if err := json.NewEncoder(conn).Encode(request); err != nil {
		return nil, err
	}
	response := &JoinResponse{}
	if err := json.NewDecoder(io.LimitReader(conn, maxMessageBytes)).Decode(response); err != nil {
		return nil, err
	}
	if response.Rejected != "" {
		return nil, &RejectedError{Reason: response.Rejected, Known: response.Known}
	}
	return response, nil
}

// channelBinding returns the TLS channel binding of RFC 9266, or "" if the connection has none. A
// signed request that includes the binding cannot be replayed on another connection.
func channelBinding(conn net.Conn) string {
	secure, ok := conn.(*tls.Conn)
	if !ok {
		return ""
	}
	state := secure.ConnectionState()
	binding, err := state.ExportKeyingMaterial("EXPORTER-Channel-Binding", nil, 32)
	if err != nil {
		return ""
	}
	return hex.EncodeToString(binding)
}

// addressesOf returns the host:port of each URL that has a port.
func addressesOf(urls []string) (addresses []string) {
	for _, text := range urls {
		if u, err := url.Parse(text); err == nil && u.Port() != "" {
			addresses = append(addresses, u.Host)
		}
	}
	return addresses
}

// SourceAddresses returns the local IP addresses that this host uses to connect to the given URLs.
// Other members require the source address of a connection to be listed in the certificate.
func SourceAddresses(ctx context.Context, urls []string) (sources []string) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	for _, address := range addressesOf(urls) {
		// Dialing UDP sends no packet.
		if conn, err := localhost.Dial(ctx, new(net.Dialer), "udp", address); err == nil {
			sources = append(sources, ipOf(conn.LocalAddr())...)
			conn.Close()
		}
	}
	return sources
}

// ipOf returns the IP address of an endpoint as a one-element list, or nil if it has none that a
// certificate can list.
func ipOf(end net.Addr) []string {
	if host, _, err := net.SplitHostPort(end.String()); err == nil && net.ParseIP(host) != nil {
		return []string{host}
	}
	return nil
}

// hostsOf returns the distinct host names and IP addresses in urls.
func hostsOf(urls []string) (hosts []string) {
	for _, text := range urls {
		if u, err := url.Parse(text); err == nil && u.Hostname() != "" && !slices.Contains(hosts, u.Hostname()) {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// HostsOf returns the distinct host names and IP addresses in a member's peer and client URLs.
func HostsOf(m member.Member) []string { return hostsOf(slices.Concat(m.PeerURLs, m.ClientURLs)) }
