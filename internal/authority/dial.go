package authority

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"io"
	"net"
	"net/url"

	"kvd/internal/localhost"
)

// dial connects to a port for members without showing a certificate. verify judges the other
// side; nil: anybody will do.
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

// roundTrip puts one question to a door, and closes the connection.
func roundTrip(ctx context.Context, conn net.Conn, q *joinRequest) (*JoinResponse, error) {
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // what is under way fails, and ends
	defer stop()
	if err := json.NewEncoder(conn).Encode(q); err != nil {
		return nil, err
	}
	answer := &JoinResponse{}
	if err := json.NewDecoder(io.LimitReader(conn, maxPageBytes)).Decode(answer); err != nil {
		return nil, err
	}
	if answer.Refused != "" {
		return nil, &RefusedError{Reason: answer.Refused, Known: answer.Known}
	}
	return answer, nil
}

// channelBinding returns a word that the two ends of a connection have, and nobody else (RFC 9266).
// A request that is signed with it is of no use on another connection. "": there is none.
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

// addressesOf returns host and port of each URL that has them.
func addressesOf(urls []string) (addresses []string) {
	for _, text := range urls {
		if u, err := url.Parse(text); err == nil && u.Port() != "" {
			addresses = append(addresses, u.Host)
		}
	}
	return addresses
}

// SourceAddresses returns from which addresses of this host connections to URLs come. Members
// want to find them in its certificate.
func SourceAddresses(ctx context.Context, urls []string) (sources []string) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	for _, address := range addressesOf(urls) {
		if conn, err := localhost.Dial(ctx, new(net.Dialer), "udp", address); err == nil { // it sends nothing
			sources = append(sources, ipOf(conn.LocalAddr())...)
			conn.Close()
		}
	}
	return sources
}

// ipOf returns the IP address of one end of a connection, if it has one that a certificate can name.
func ipOf(end net.Addr) []string {
	if host, _, err := net.SplitHostPort(end.String()); err == nil && net.ParseIP(host) != nil {
		return []string{host}
	}
	return nil
}
