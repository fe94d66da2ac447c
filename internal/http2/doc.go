// Package http2 is both sides of HTTP/2 as gRPC uses it: frames, header
// compression, flow control, and the bounds on what the other side can ask for. It knows
// requests and answers, and not what they mean. DESIGN.md tells how it works.
package http2
