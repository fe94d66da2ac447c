package rpc

import (
	"context"
	"crypto/tls"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// Peer describes the connection on which a call arrived. Calls on the same connection have equal
// Peer values. The zero value is an unknown peer.
type Peer struct{ peer *peer.Peer }

// PeerOf returns the peer of a call.
func PeerOf(ctx context.Context) Peer {
	p, _ := peer.FromContext(ctx)
	return Peer{p}
}

// Address returns the client's address in human-readable form.
func (p Peer) Address() string {
	if p.peer == nil {
		return "unknown"
	}
	return p.peer.Addr.String()
}

// Network returns the network of the connection, such as "tcp" or "unix". It returns "" for a call
// on Server.Local.
func (p Peer) Network() string {
	if p.peer == nil || p.peer.LocalAddr == nil {
		return ""
	}
	return p.peer.LocalAddr.Network()
}

// TLS returns the connection's TLS state, or nil if the connection does not use TLS. The caller
// must not modify it.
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

// User returns the user name that Options.User assigned to the connection, or "" if there is none.
// It identifies clients on this host, which need not send credentials.
func (p Peer) User() string {
	if p.peer == nil {
		return ""
	}
	user, _ := p.peer.AuthInfo.(localUser)
	return string(user)
}

// localUser is a user name returned by Options.User.
type localUser string

// AuthType implements credentials.AuthInfo.
func (localUser) AuthType() string { return "local" }

// WithLocalUser returns a context whose calls on Server.Local have the given Peer.User. The caller
// must have authenticated that user.
func WithLocalUser(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, localUserKey{}, localUser(name))
}

type localUserKey struct{}

// ConnOf returns the value that Options.Connect created for the call's connection. It returns nil
// for an in-process call.
func ConnOf(ctx context.Context) Conn {
	if c, ok := ctx.(*call); ok {
		return c.conn.value
	}
	value, _ := ctx.Value(connKey{}).(Conn)
	return value
}

type connKey struct{}

// metadataKey is the context key for a call's metadata. Looking it up avoids the copy that gRPC's
// accessors make.
type metadataKey struct{}

// RejectNamespaceKey is a metadata key that a client can set on a unary call. A proxy that is
// configured with a namespace rejects such a call.
const RejectNamespaceKey = "kvd-reject-namespace"

// Metadata returns the values that the client sent for a key, which must be in lower case. The
// caller must not modify the result.
func Metadata(ctx context.Context, key string) []string {
	if sent, ok := ctx.Value(metadataKey{}).(metadata.MD); ok {
		return sent[key]
	}
	return metadata.ValueFromIncomingContext(ctx, key)
}
