package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/base/terminal/progress"
	"kvd/internal/doctor"
)

// monitor runs a long request to one endpoint, and reports on standard error what it is waiting for.
// A download must copy its bytes to the monitor.
func (s *session) monitor(ctx context.Context, endpoint string, do func(context.Context, *doctor.Monitor) error) error {
	probes, err := s.Dial(zap.NewNop(), endpoint) // a separate client, so that failed probes are not logged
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
	why := s.AwaitConnection(c)
	if why == nil {
		return
	}
	s.warnf("Waiting for %s (%v)\n", strings.Join(s.Spec.Endpoints, ", "), why)
	s.printHint(s.hint(why))
}

// streamFailed is like clusterError, for errors of streaming requests. The client library does not
// log why a stream failed to connect, so streamFailed finds the cause for the hint.
func (s *session) streamFailed(c *clientv3.Client, code int, err error) error {
	_ = s.ConnectionError(c) // records the cause for the hint
	return s.clusterError(code, err)
}
