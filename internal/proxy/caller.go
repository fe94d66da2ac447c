package proxy

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"kvd/internal/rpc"
)

// identity is the part of a caller's metadata that a member looks at. Only callers with
// equal identities share watches, renewals and answers.
type identity string

// identityKeys name the metadata that a member looks at: the caller's token, and whether
// the call may be served without a leader.
var identityKeys = [...]string{"token", "authorization", "hasleader"}

func identityOf(ctx context.Context) identity {
	var b strings.Builder
	for _, key := range identityKeys {
		for _, value := range rpc.Metadata(ctx, key) {
			b.WriteString(key + "\x00" + value + "\x00")
		}
	}
	return identity(b.String())
}

// context returns a context for calls in the name of this identity.
func (id identity) context(ctx context.Context) context.Context {
	parts := strings.Split(string(id), "\x00")
	out := metadata.MD{}
	for i := 0; i+1 < len(parts); i += 2 {
		out.Append(parts[i], parts[i+1])
	}
	return metadata.NewOutgoingContext(ctx, out)
}

// wantsLeader reports whether a call is to end when there is no leader.
func (id identity) wantsLeader() bool { return strings.Contains(string(id), "hasleader\x00true") }

// connectionHeaders belong to the caller's connection and not to the call.
var connectionHeaders = []string{":authority", "content-type", "user-agent", "grpc-accept-encoding", "te", "connection", "keep-alive"}

// forward returns a context whose calls have the metadata of the caller: its token, and
// whether it wants a leader, among others. The values of received are shared and must not
// change.
func forward(ctx context.Context, received metadata.MD) context.Context {
	var out metadata.MD // made only if there is something to pass on
	for key, values := range received {
		if slices.Contains(connectionHeaders, key) || strings.HasPrefix(key, "grpc-") {
			continue
		}
		if out == nil {
			out = metadata.MD{}
		}
		out[key] = values
	}
	if out == nil {
		return ctx
	}
	return metadata.NewOutgoingContext(ctx, out)
}

// withoutDeadline hides a deadline from rpc.Client. A member need not know it: the call to the
// member ends with the caller's, and a header that is new in every call costs both sides.
type withoutDeadline struct{ context.Context }

func (withoutDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }
