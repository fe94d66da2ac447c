package rpc

import (
	"context"
	"crypto/tls"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// Peer is what is known of the connection that a call has come on. Calls of one
// connection have equal peers. The zero value knows nothing.
type Peer struct{ peer *peer.Peer }

// PeerOf returns the peer of a call.
func PeerOf(ctx context.Context) Peer {
	p, _ := peer.FromContext(ctx)
	return Peer{p}
}

// Address returns where the client is, for people to read.
func (p Peer) Address() string {
	if p.peer == nil {
		return "unknown"
	}
	return p.peer.Addr.String()
}

// TLS returns the state of the connection's TLS, which is not to be changed; nil: it has
// none.
func (p Peer) TLS() *tls.ConnectionState {
	if p.peer == nil {
		return nil
	}
	info, ok := p.peer.AuthInfo.(*credentials.TLSInfo)
	if !ok {
		return nil
	}
	return &info.State
}

// User returns the name by which the client is known without having said it, as it is on
// this host; "": by none.
func (p Peer) User() string {
	if p.peer == nil {
		return ""
	}
	user, _ := p.peer.AuthInfo.(localUser)
	return string(user)
}

// localUser is the name of a client that Options.User knows.
type localUser string

// AuthType implements credentials.AuthInfo.
func (localUser) AuthType() string { return "local" }

// ConnOf returns what Options.Connect has made for the connection of a call; nil if the call comes
// from within the process.
func ConnOf(ctx context.Context) Conn {
	if c, ok := ctx.(*call); ok {
		return c.conn.value
	}
	value, _ := ctx.Value(connKey{}).(Conn)
	return value
}

type connKey struct{}

// metadataKey is the key of a call's metadata, which gRPC would copy.
type metadataKey struct{}

// Metadata returns what a call's client has sent under a key, in lower case. It is not to be changed.
func Metadata(ctx context.Context, key string) []string {
	if sent, ok := ctx.Value(metadataKey{}).(metadata.MD); ok {
		return sent[key]
	}
	return metadata.ValueFromIncomingContext(ctx, key)
}
