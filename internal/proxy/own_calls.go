package proxy

import (
	"context"
	"crypto/rand"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

// loopMessage is the error text for an endpoint that points back to this proxy, which would forward
// calls in an endless loop. This can happen when a member on another host advertises a localhost
// URL.
const loopMessage = "the endpoint points back to this proxy; check proxy-endpoints and the members' advertise-client-urls"

// newAgent returns a unique user agent by which a proxy recognizes its own calls. The user agent is
// the same in all calls on a connection, so header compression makes it free.
func newAgent() string { return "kvd-proxy/" + rand.Text() }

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
