package autopilot

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
)

// loadOrDeleteRoles tells the surveyor the stored roles. A missing or damaged file leaves them unknown.
// Without autopilot, the file is not kept up to date, so it is deleted instead.
func (p *Pilot) loadOrDeleteRoles() {
	if !p.options.Autopilot {
		if err := os.Remove(p.RolesFile); err != nil && !errors.Is(err, os.ErrNotExist) {
			p.Logger.Warn("failed to delete the members' stored roles; delete the file before you enable autopilot", "error", err)
		}
		return
	}
	var roles map[member.ID]*rolling.Role
	text, err := bounded.ReadFile(p.RolesFile)
	if err != nil || json.Unmarshal(text, &roles) != nil {
		return
	}
	p.storedRoles = text
	for id, role := range roles {
		if id != p.Surveyor.Self {
			p.Surveyor.AssumeRole(id, role)
		}
	}
}

// storeRoles writes the known roles, without the fields that change while a member runs.
func (p *Pilot) storeRoles(members survey.Members) {
	roles := map[member.ID]*rolling.Role{}
	for _, m := range members {
		switch {
		case m.Role != nil:
			roles[m.ID] = &rolling.Role{Autopilot: m.Role.Autopilot, Spare: m.Role.Spare, Priority: m.Role.Priority}
		case m.RoleKnown:
			roles[m.ID] = nil
		}
	}
	text, err := json.Marshal(roles)
	if err == nil && !bytes.Equal(text, p.storedRoles) {
		p.storedRoles = text
		err = atomicfile.Write(p.RolesFile, text, atomicfile.Options{})
	}
	if err != nil {
		p.Logger.Warn("failed to store the members' roles; after a restart, "+
			"this member does not replace a voter that is already down", "error", err)
	}
}

// Role returns what this member reports about itself to the others.
func (p *Pilot) Role() *rolling.Role {
	c := p.Replica.Status().Condition
	undersized := p.Undersized() // Clears Spare below, so that leaders too old to know Undersized do not promote this member either.
	lacksKeys := p.LacksCAKeys()
	p.mu.Lock()
	defer p.mu.Unlock()
	return &rolling.Role{
		Autopilot: p.options.Autopilot, Spare: p.options.Spare && !undersized, Undersized: undersized, Priority: p.options.Priority,
		Impaired: c.WAL.Slow || c.Resigned != "" || time.Now().Before(p.slowUntil), LacksCAKeys: lacksKeys,
	}
}

// IsSpare reports whether this member is a learner that waits for autopilot to promote it.
func (p *Pilot) IsSpare() bool {
	self, _ := p.Replica.View().Members.Member(p.Surveyor.Self)
	return self.Learner && p.options.Spare
}

// CheckLearner returns an error unless a learner confirms that it could serve as a voter now. The
// leader's record of the learner's progress is not enough, because the record remains after the
// learner has failed.
func (p *Pilot) CheckLearner(ctx context.Context, id member.ID) error {
	switch m := p.Surveyor.AskOne(ctx, id); {
	case m.IsDown():
		return errors.New("it is not connected")
	case !m.IsUp():
		return errors.Join(errors.New("it does not respond"), m.Err)
	case !m.Ready:
		return errors.New("it " + m.RestartState.Unavailable)
	case m.Role != nil && m.Role.Undersized:
		return errors.New("its memory limit or quotas are too small for the data")
	}
	return nil
}

// Spares returns survey.Members.ExemptSpares of the members other than one that is about to leave.
func (p *Pilot) Spares(ctx context.Context, leaving member.ID) (n int, note string) {
	if !p.options.Autopilot {
		return 0, ""
	}
	return p.Surveyor.Ask(ctx, p.Surveyor.View()).Members.Without(leaving).ExemptSpares()
}
