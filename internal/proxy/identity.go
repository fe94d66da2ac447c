package proxy

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"kvd/internal/transport/rpc"
)

// identity is the part of a caller's metadata that affects how a member handles a request. Only
// callers with equal identities share watches, lease renewals and cached responses.
type identity string

// identityKeys are the metadata keys that make up an identity: the caller's token, and whether the
// request requires a leader.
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

// context returns a context for making calls with this identity.
func (id identity) context(ctx context.Context) context.Context {
	parts := strings.Split(string(id), "\x00")
	out := metadata.MD{}
	for i := 0; i+1 < len(parts); i += 2 {
		out.Append(parts[i], parts[i+1])
	}
	return metadata.NewOutgoingContext(ctx, out)
}

// requiresLeader reports whether the caller's requests must fail when there is no leader.
func (id identity) requiresLeader() bool { return strings.Contains(string(id), "hasleader\x00true") }

// connectionHeaders describe the caller's connection rather than the call, and are not forwarded.
var connectionHeaders = []string{
	":authority", "content-type", "user-agent", "grpc-accept-encoding", "te", "connection", "keep-alive",
}

// forward returns a context whose outgoing metadata is the caller's, including its token and its
// leader requirement. The values in received are shared and must not be modified.
func forward(ctx context.Context, received metadata.MD) context.Context {
	var out metadata.MD // allocated only if there is something to forward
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

// withoutDeadline hides a context's deadline from rpc.Client. The member does not need the
// deadline, because the forwarded call is canceled together with the caller's. Omitting it saves
// both sides the cost of a header field that differs in every call.
type withoutDeadline struct{ context.Context }

func (withoutDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }
