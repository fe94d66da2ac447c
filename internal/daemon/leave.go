package daemon

import (
	"context"
	"fmt"
	"time"

	"kvd/internal/clock"
	"kvd/internal/member"
)

// removalGrace is how long a member goes on that has applied its own removal, so
// that the others hear from it that the change is committed.
const removalGrace = time.Second

// successorLimit is how long a leader that was removed waits for the last voter to
// take over.
const successorLimit = 30 * time.Second

// RemovedError says that the cluster has removed this member. Starting it again
// is of no use.
type RemovedError struct {
	Member  member.ID
	DataDir string
}

func (e *RemovedError) Error() string {
	return fmt.Sprintf("member %s has been permanently removed from the cluster; the data-dir used by this member must be removed: "+
		"move %s away, and add the host as a new member to use it again", e.Member, e.DataDir)
}

func (m *memberRole) removedError() *RemovedError {
	return &RemovedError{m.opened.ID, m.config.Member.DataDir}
}

// membersChanged tells a new membership to the transport, and to awaitEnd if this
// member is not in it any more.
func (m *memberRole) membersChanged(v member.View) {
	m.transport.Follow(v)
	m.certificates.membersChanged(v)
	if v.Removed(m.opened.ID) {
		select {
		case m.removed <- struct{}{}:
		default:
		}
	}
}

// awaitEnd implements role: a member that was removed from its cluster leaves when the
// others can do without it, and soon in any case.
func (m *memberRole) awaitEnd(ctx context.Context) error {
	select {
	case <-m.removed:
	case <-ctx.Done():
		return nil
	}
	last := time.Now().Add(successorLimit)
	for {
		if clock.Sleep(ctx, removalGrace) != nil {
			return nil
		}
		if !time.Now().Before(last) || !m.cluster.waitForSuccessor(ctx) {
			return m.removedError()
		}
	}
}
