// Package rpc implements gRPC for members and proxies. Every incoming call passes through it,
// whether the call arrives over the network or from within the process.
//
// A handler receives a context and an encoded message, and returns an encoded message. The handler
// interprets the bytes, and this package manages the connections.
//
// Client is the client side, which a proxy uses to call members.
package rpc
