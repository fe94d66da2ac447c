// Package http2 implements the server and client sides of HTTP/2, as far as gRPC needs them:
// framing, header compression, flow control, and limits on the work that a peer can cause. It
// transports requests and responses without interpreting them. See DESIGN.md for an overview.
package http2
