package api

import (
	"context"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/state/member"
)

// removalPoll is the interval at which the remaining voter is polled.
const removalPoll = 10 * time.Millisecond

// awaitLastVoter waits until the only remaining voter has applied this member's removal. It returns
// immediately if this member is not removed in v, or if several voters remain.
//
// The operator may shut this host down as soon as the removal is acknowledged. If the last voter
// then restarted without knowing about the removal, it could never win an election.
func (cl *cluster) awaitLastVoter(ctx context.Context, v member.View) error {
	voters := member.Voters(v.Members())
	if !v.Removed(cl.memberID) || len(voters) != 1 {
		return nil
	}
	bounded, cancel := context.WithTimeout(ctx, cl.o.RequestTimeout)
	defer cancel()
	for {
		if removed, err := cl.peers.HasRemoved(bounded, voters[0].PeerURLs, cl.memberID); err == nil && removed {
			return nil
		}
		if clock.Sleep(bounded, removalPoll) != nil {
			return timeoutError(ctx, true)
		}
	}
}
