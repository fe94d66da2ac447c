package daemon

import (
	"context"
	"path/filepath"

	"kvd/internal/cluster/autopilot"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/state/member"
)

// newPilot creates the pilot of a member. The maintenance manager need not exist yet, because the
// pilot uses it only once the member is serving.
func (m *memberRole) newPilot() *autopilot.Pilot {
	h := m.config.Healing
	// A promoted spare that rejoins as a voter still has spare = true in its configuration.
	note, err := bootstrap.ReadRejoin(m.config.Member.DataDir)
	promotesItself := err == nil && note != nil && note.Member == m.opened.ID && note.Promote
	options := autopilot.Options{
		Autopilot: h.Autopilot,
		DeadAfter: h.DeadAfter,
		Spare:     h.Spare && !promotesItself,
		Priority:  h.LeaderPriority,
	}
	layout := identityOptions(m.config)
	return autopilot.New(options, autopilot.Dependencies{
		Surveyor: m.cluster.surveyor, Replica: m.replica, RolesFile: filepath.Join(layout.Paths().Own, "roles.json"),
		PinLeader: func(ctx context.Context, to member.Member, leader member.ID) error {
			return m.transport.Client().PinLeader(ctx, to.PeerURLs, leader)
		},
		VerifyCopy:  func(ctx context.Context, id member.ID) error { return m.maintenance.VerifyCopy(ctx, id) },
		Undersized:  func() bool { return m.maintenance.Undersized() },
		LacksCAKeys: m.certificates.lacksCAKeys, Notices: m.info.notices, Logger: m.logger,
	})
}

// signerPreference returns how willing a member is to become a signer.
func signerPreference(h config.Healing) pki.Preference {
	switch {
	case h.LeaderPriority == 0:
		return pki.Declines
	case h.Spare:
		return pki.Volunteers
	}
	return pki.Indifferent
}
