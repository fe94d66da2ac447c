package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"kvd/internal/doctor"
	"kvd/internal/terminal/progress"
)

// awaitConnection waits until c has connected or has failed to connect to every endpoint, for at
// most the command timeout. Call it before a request without a deadline, for which the client
// library would silently wait forever.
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

// monitor runs a long request to one endpoint, and reports on standard error what it is waiting for.
// A download must copy its bytes to the monitor.
func (s *session) monitor(ctx context.Context, endpoint string, do func(context.Context, *doctor.Monitor) error) error {
	probes, err := s.dial(zap.NewNop(), endpoint) // a separate client, so that failed probes are not logged
	if err != nil {
		return err
	}
	defer closeClient(probes)
	m := &doctor.Monitor{OnlyFaults: s.terminal, Notify: func(elapsed time.Duration, why string) {
		if s.terminal {
			fmt.Fprint(s.errs, progress.EraseLine) // of the progress bar
		}
		s.warnf("Waiting for %s after %s: %s\n", endpoint, elapsed, why)
	}}
	return m.Run(ctx, probes, func(ctx context.Context) error { return do(ctx, m) })
}

// reportWaiting prints a warning if c cannot reach any endpoint. Commands that may start before the
// cluster does call it and then keep waiting.
func (s *session) reportWaiting(c *clientv3.Client) {
	why := s.awaitConnection(c)
	if why == nil {
		return
	}
	s.warnf("Waiting for %s (%v)\n", strings.Join(s.spec.Endpoints, ", "), why)
	s.printHint(s.hint(why))
}

// streamFailed is like clusterError, for errors of streaming requests. The client library does not
// log why a stream failed to connect, so streamFailed finds the cause for the hint.
func (s *session) streamFailed(c *clientv3.Client, code int, err error) error {
	_ = s.connectionError(c) // records the cause for the hint
	return s.clusterError(code, err)
}

// connectionError returns the reason why c cannot connect to any endpoint, and records it for
// hints. It returns nil if the connection is not in a failed state.
func (s *session) connectionError(c *clientv3.Client) error {
	conn := c.ActiveConnection()
	if conn.GetState() != connectivity.TransientFailure {
		return nil
	}
	// gRPC reveals the reason only to a request that fails fast.
	ctx, cancel := s.context()
	defer cancel()
	_, err := pb.NewWatchClient(conn).Watch(ctx, grpc.WaitForReady(false))
	if err == nil {
		return nil
	}
	err = errors.New(status.Convert(err).Message())
	s.lastWarning.record(err)
	return err
}
