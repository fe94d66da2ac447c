package daemon

import (
	"context"
	"errors"

	"kvd/internal/config"
	"kvd/internal/replica/maintenance"
	"kvd/internal/state/member"
)

// history returns the values that distinguish this member's data from that of another cluster with
// the same ID. If the operator has disabled the check, it returns the zero value, which matches any
// history. It is safe for concurrent use.
func (m *memberRole) history() member.History {
	if !m.config.Gates.On(config.InitialCorruptCheck) {
		return member.History{}
	}
	view := m.replica.View()
	return member.History{Origin: m.opened.Origin, Applied: member.Position{Index: view.Applied, Revision: view.Keys.Revision()}}
}

// checkStart creates the check for diverged data, unless it is disabled. It then compares the opened
// member's data with the running members' data.
func (m *memberRole) checkStart(ctx context.Context) error {
	if !m.config.Gates.On(config.InitialCorruptCheck) {
		return nil
	}
	m.divergence = &maintenance.HistoryWatch{
		ID: m.opened.ID, Cluster: m.opened.Cluster, Member: m.replica, History: m.history, Others: m.others(),
		Joined: m.api.CaughtUp, IsCopy: m.maintenance.IsUnverifiedCopy, Bootstrapping: m.opened.Founding,
		Logger: m.logger.With("local-member-id", m.opened.ID.String()),
	}
	if m.opened.New {
		return nil
	}
	return historyError(m.divergence.CheckStart(ctx, m.opened.Forced(), m.status.set))
}

// watchHistory starts the check that stops this member if its data has diverged from the other
// members'. It returns once the initial check allows clients to be served.
func (m *memberRole) watchHistory(ctx context.Context) error {
	watch := m.divergence
	if watch == nil {
		return nil
	}
	checked := make(chan error, 1)
	m.services.start("initial member check", func(ctx context.Context) error {
		checked <- watch.CheckInitialMembers(ctx)
		return nil
	})
	select {
	case err := <-checked:
		if err != nil {
			return historyError(err)
		}
		m.services.start("divergence check", func(ctx context.Context) error { return historyError(watch.Run(ctx)) })
	case err := <-m.services.failed: // If the replica has failed, the check would wait forever.
		m.services.fail(err)
	case <-ctx.Done():
	}
	return nil
}

// historyError turns ErrNotRestored into a ConfigError, so that the service manager does not
// restart a member that was left out of a restore. Such a member would serve an empty database
// whenever the restored member is down.
func historyError(err error) error {
	if errors.Is(err, maintenance.ErrNotRestored) {
		return &ConfigError{err}
	}
	return err
}
