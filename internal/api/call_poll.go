package api

import (
	"context"
	"maps"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

// PollKey is the metadata key that marks a status request as a poll, which the web UI repeats while
// a tab is open. Repetitions of a poll are not audited. Because any client can send the key, it is
// ignored on requests that read keys or change anything.
const PollKey = "kvd-poll"

const (
	pollGap  = time.Minute // a poll is audited again after a pause of this length
	maxPolls = 4096        // polls that are remembered; any others are audited every time
)

// A poll holds the content of an audit record, without the client's port.
type poll struct {
	method, user, host, span string
	code                     codes.Code
}

// recentPolls remembers what the web UI keeps reading. Like a watch, such a read is audited only when
// it begins. The member detects the repetition itself, so a browser cannot hide a read.
type recentPolls struct {
	mu       sync.Mutex
	lastSeen map[poll]time.Time
	swept    time.Time // when expired entries were last removed
}

// repeats records a poll, and reports whether it was also seen within pollGap before now.
func (r *recentPolls) repeats(p poll, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastSeen == nil {
		r.lastSeen = map[poll]time.Time{}
	}
	if now.Sub(r.swept) >= pollGap {
		maps.DeleteFunc(r.lastSeen, func(_ poll, at time.Time) bool { return now.Sub(at) >= pollGap })
		r.swept = now
	}
	last, seen := r.lastSeen[p]
	if seen || len(r.lastSeen) < maxPolls {
		r.lastSeen[p] = now
	}
	return seen && now.Sub(last) < pollGap
}

// repeatsPoll reports whether a request is a read by the web UI that has been audited already.
func (m *method) repeatsPoll(ctx context.Context, request any, err error) bool {
	if !m.isPoll(ctx, request) {
		return false
	}
	user, remote := callerName(ctx)
	if host, _, err := net.SplitHostPort(remote); err == nil {
		remote = host
	}
	return m.dispatcher.polls.repeats(poll{m.name, user, remote, spans(request, ""), status.Code(err)}, time.Now())
}

func (m *method) isPoll(ctx context.Context, request any) bool {
	switch m.name {
	case rpc.Status, rpc.MemberList, rpc.AuthStatus, rpc.Alarm:
		return m.isReadOnly(request) && len(rpc.Metadata(ctx, PollKey)) > 0
	}
	return m.fromUI && m.info.Routine
}
