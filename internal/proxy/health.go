package proxy

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/state/watch/eager"
	"kvd/internal/transport/rpc"
)

const (
	checkInterval = 2 * time.Second // time between health checks of a member
	checkTimeout  = 2 * time.Second // timeout of one health check
)

// errUnhealthy moves the lease renewals away from a member that has failed its health check.
var errUnhealthy = status.Error(codes.Unavailable, "the member is unhealthy and a healthy member is available")

var (
	errNotServing = errors.New("the member reports NOT_SERVING") // for example, during defragmentation
	errNoResponse = errors.New("the member does not respond")
)

// checkHealthUntil checks a member's health periodically until its connection is lost or ctx is
// done.
func (es *endpoints) checkHealthUntil(ctx context.Context, e *endpoint, lost <-chan struct{}) {
	for {
		select {
		case <-time.After(es.checkInterval):
			es.checkHealth(ctx, e, lost)
			if es.preferOther(e, 2) {
				es.evictWatches(e)
			}
		case <-lost:
			return
		case <-ctx.Done():
			return
		}
	}
}

// checkHealth calls a member's health service. The check is needed because a partitioned member is
// reachable but blocks each call until its deadline. The service requires no credentials, and with
// "hasleader" it fails if the member has no leader.
func (es *endpoints) checkHealth(ctx context.Context, e *endpoint, lost <-chan struct{}) {
	limited, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, "hasleader", "true"), checkTimeout)
	defer cancel()
	r, err := healthpb.NewHealthClient(e.calls).Check(limited, &healthpb.HealthCheckRequest{})
	select {
	case <-lost: // the lost connection is reported instead
		return
	default:
	}
	switch {
	case ctx.Err() != nil:
		return
	case loopsToSelf(err):
		es.eject(e, err)
		return
	case err == nil && r.Status == healthpb.HealthCheckResponse_NOT_SERVING:
		err = errNotServing
	case status.Code(err) == codes.DeadlineExceeded:
		err = errNoResponse
	case status.Code(err) != codes.Unavailable:
		err = nil // any other error is still a response
	}
	es.mu.Lock()
	defer es.mu.Unlock()
	now := time.Now()
	switch was := !e.unhealthySince.IsZero(); {
	case err != nil && !was:
		e.update(now, func() {
			e.unhealthySince = now
			e.lastError = status.Convert(err).Message()
		})
		es.log.Warn("a member is unhealthy; preferring other members", "endpoint", e.url, "reason", e.lastError)
	case err == nil && was:
		e.update(now, func() { e.unhealthySince = time.Time{} })
		es.log.Info("a member is healthy again", "endpoint", e.url)
	}
}

// preferOther reports whether e has been unhealthy for a number of check intervals, while another endpoint is healthy.
// After two intervals, every endpoint has been checked again.
func (es *endpoints) preferOther(e *endpoint, intervals int) bool {
	es.mu.Lock()
	defer es.mu.Unlock()
	if e.unhealthySince.IsZero() || time.Since(e.unhealthySince) < time.Duration(intervals)*es.checkInterval {
		return false
	}
	return slices.ContainsFunc(es.all, func(other *endpoint) bool {
		return other.ready && !other.loops && other.unhealthySince.IsZero()
	})
}

// evictWatches moves all watches away from a member.
func (es *endpoints) evictWatches(e *endpoint) {
	es.mu.Lock()
	defer es.mu.Unlock()
	e.evict()
	e.stay, e.evict = context.WithCancel(context.Background())
}

// onEviction arranges for the next evictWatches to call f, until stop is called.
func (es *endpoints) onEviction(e *endpoint, f func()) (stop func() bool) {
	es.mu.Lock()
	defer es.mu.Unlock()
	return context.AfterFunc(e.stay, f)
}

// loopMessage is the error text for an endpoint that points back to this proxy, which would forward
// calls in an endless loop. This can happen when a member on another host advertises a localhost
// URL.
const loopMessage = "the endpoint points back to this proxy; check proxy-endpoints and the members' advertise-client-urls"

// newAgent returns a unique user agent by which a proxy recognizes its own calls. The user agent is
// the same in all calls on a connection, so header compression makes it free.
func newAgent() string { return eager.ProxyAgent + rand.Text() }

// rejectOwn returns an error for a call that this proxy itself made.
func (es *endpoints) rejectOwn(ctx context.Context) error {
	if agent := rpc.Metadata(ctx, "user-agent"); len(agent) > 0 && strings.HasPrefix(agent[0], es.agent) {
		return status.Error(codes.Unavailable, loopMessage)
	}
	return nil
}

// loopsToSelf reports whether err means that a call looped back to this proxy.
func loopsToSelf(err error) bool {
	return status.Code(err) == codes.Unavailable && status.Convert(err).Message() == loopMessage
}
