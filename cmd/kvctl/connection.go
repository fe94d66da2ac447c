package main

import (
	"errors"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
)

// awaitConnection waits until c is connected, or has failed with every endpoint, for no longer
// than a request may take. It is for calls without a time limit, with which the client library
// would wait for ever and say nothing.
func (s *session) awaitConnection(c *clientv3.Client) error {
	ctx, cancel := s.context()
	defer cancel()
	conn := c.ActiveConnection()
	conn.Connect()
	state := conn.GetState()
	for state == connectivity.Idle || state == connectivity.Connecting {
		if !conn.WaitForStateChange(ctx, state) {
			return ctx.Err()
		}
		state = conn.GetState()
	}
	return s.connectionError(c)
}

// reportWaiting warns if c reaches no endpoint. It is for commands that may be started before
// their cluster.
func (s *session) reportWaiting(c *clientv3.Client) {
	why := s.awaitConnection(c)
	if why == nil {
		return
	}
	s.warnf("Waiting for %s (%v)\n", strings.Join(s.spec.Endpoints, ", "), why)
	s.printHint(s.hint(why))
}

// streamFailed is clusterError for an error of a stream. Of those the library logs no reason, which
// the hint needs.
func (s *session) streamFailed(c *clientv3.Client, code int, err error) error {
	_ = s.connectionError(c) // kept for the hint
	return s.clusterError(code, err)
}

// connectionError returns why all attempts of c to connect have failed, and keeps that for hints;
// nil if they have not.
func (s *session) connectionError(c *clientv3.Client) error {
	conn := c.ActiveConnection()
	if conn.GetState() != connectivity.TransientFailure {
		return nil
	}
	// gRPC returns the reason only to a call that does not wait.
	ctx, cancel := s.context()
	defer cancel()
	_, err := pb.NewWatchClient(conn).Watch(ctx, grpc.WaitForReady(false))
	if err == nil {
		return nil
	}
	err = errors.New(status.Convert(err).Message())
	s.last.record(err)
	return err
}
