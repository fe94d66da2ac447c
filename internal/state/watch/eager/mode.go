package eager

import (
	"context"
	"slices"
	"strings"
)

// Key is the gRPC metadata key with which kvd's own clients select the Mode of a watch stream.
const Key = "kvd-eager-progress"

// Mode determines whether and how a stream receives eager notifications.
type Mode string

// The modes.
const (
	Plain  Mode = "plain"  // a notification looks like the response to a progress request
	Marked Mode = "marked" // a notification has the watch ID MarkedID
	Off    Mode = "off"
)

// MarkedID lets a proxy tell an eager notification from the response to its progress request. Only
// the response is guaranteed to cover the writes that preceded the request.
const MarkedID = -2

// ProxyAgent is the start of a proxy's user agent.
const ProxyAgent = "kvd-proxy/"

// ModeOf returns a stream's mode, given a function that looks up its metadata. A proxy gets no
// notifications unless it asks for them, because it would otherwise take them for responses. The proxy
// of 1.15.0 does not send Off.
func ModeOf(ctx context.Context, metadata func(ctx context.Context, key string) []string) Mode {
	values := metadata(ctx, Key)
	agents := metadata(ctx, "user-agent")
	isProxy := len(agents) > 0 && strings.HasPrefix(agents[0], ProxyAgent)
	switch {
	case slices.Contains(values, string(Marked)):
		return Marked
	case slices.Contains(values, string(Off)), isProxy:
		return Off
	}
	return Plain
}

// WatchID returns the watch ID of a notification.
func (m Mode) WatchID() int64 {
	if m == Marked {
		return MarkedID
	}
	return -1
}
