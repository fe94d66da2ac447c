package daemon

import (
	"context"
	"fmt"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/state/member"
)

// removalGrace is how long a member keeps running after it has applied its own removal, so that it
// can tell the others that the change is committed.
const removalGrace = time.Second

// successorTimeout is how long a removed member waits for the only remaining voter to take over.
const successorTimeout = 30 * time.Second

// RemovedError means that this member was removed from the cluster. Restarting it is pointless.
type RemovedError struct {
	Member  member.ID
	DataDir string
	// DeadAfter is the option dead-after if autopilot is enabled, and 0 otherwise.
	DeadAfter time.Duration
	// Reporters names the members that have reported the removal. It is empty if this member has applied it.
	Reporters string
}

func (e *RemovedError) Error() string {
	text := fmt.Sprintf("member %s has been permanently removed from the cluster; "+
		"the data-dir used by this member must be removed: to set %s aside and add this host as a new member, "+
		"run \"kvd member rejoin\" (with the built-in CA, \"kvd cluster join TOKEN\")", e.Member, e.DataDir)
	if e.DeadAfter > 0 {
		text += fmt.Sprintf(
			"; if this member was down for %s, autopilot has replaced it with a spare, and this host can become the next spare",
			e.DeadAfter)
	}
	if e.Reporters != "" {
		text += fmt.Sprintf("; the removal was reported by %s, and this member's data is unchanged: "+
			"if a recovery there may have been a mistake, first read %s", e.Reporters, splitBrainGuide)
	}
	return text
}

func (m *memberRole) removedError() *RemovedError {
	removed := &RemovedError{Member: m.opened.ID, DataDir: m.config.Member.DataDir}
	if m.config.Healing.Autopilot {
		removed.DeadAfter = m.config.Healing.DeadAfter
	}
	return removed
}

// membersChanged passes a new membership to the transport and the certManager. If this member was
// removed, it signals awaitEnd.
func (m *memberRole) membersChanged(v member.View) {
	m.transport.Follow(m.opened.PeerView(v))
	m.certificates.membersChanged(v)
	if v.Removed(m.opened.ID) {
		select {
		case m.removed <- struct{}{}:
		default:
		}
	}
}

// awaitEnd implements role. A removed member exits as soon as the others no longer need it, or
// after successorTimeout.
func (m *memberRole) awaitEnd(ctx context.Context) error {
	select {
	case <-m.removed:
	case <-ctx.Done():
		return nil
	}
	deadline := time.Now().Add(successorTimeout)
	for {
		if clock.Sleep(ctx, removalGrace) != nil {
			return nil
		}
		if !time.Now().Before(deadline) || !m.cluster.waitForSuccessor(ctx) {
			return m.removedError()
		}
	}
}
