// Package rpc is the only door by which calls come in, at a member and at a
// proxy, over the network and from within the process.
//
// A handler gets a context and the bytes of a message, and gives bytes back. What
// they mean is the handler's to know, and which connection they came on is this
// package's.
//
// Client is the other end, by which a proxy calls members.
package rpc
