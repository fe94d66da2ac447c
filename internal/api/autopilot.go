package api

import (
	"context"

	"kvd/internal/state/member"
)

// Autopilot is the services' interface to spares and leader priorities. All methods are safe for
// concurrent use.
type Autopilot interface {
	// IsSpare reports whether this member is a spare.
	IsSpare() bool
	// IsUndersized reports whether this member is a learner whose quotas are too small for the data.
	IsUndersized() bool
	// CheckLearner returns an error unless a learner confirms that it could serve as a voter now.
	CheckLearner(ctx context.Context, id member.ID) error
	// Spares returns the number of learners that do not count toward max-learners once the given member
	// has left. If there are spares but they count toward the limit, the note says why.
	Spares(ctx context.Context, leaving member.ID) (n int, note string)
	// AnnouncePin tells the members that a client has chosen this leader, so that they do not undo
	// the transfer because of their leader priorities.
	AnnouncePin(ctx context.Context, leader member.ID)
}

// noAutopilot implements Autopilot for a cluster without spares and priorities.
type noAutopilot struct{}

func (noAutopilot) IsSpare() bool                                   { return false }
func (noAutopilot) IsUndersized() bool                              { return false }
func (noAutopilot) CheckLearner(context.Context, member.ID) error   { return nil }
func (noAutopilot) Spares(context.Context, member.ID) (int, string) { return 0, "" }
func (noAutopilot) AnnouncePin(context.Context, member.ID)          {}
