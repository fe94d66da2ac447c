package daemon

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/member"
)

// This file implements initial-root-password-file, which enables authentication in a new cluster.
//
// It takes the three commands of "kvd cluster create": add root, grant it its role, and enable
// authentication. A member publishes itself only after them, and serves no client until its data includes
// its own publication, so no client sees the state in between. The next command follows from the
// replicated state alone, so any member can continue after a crash, and the first password in the log wins.
// A member that lacks the option waits for the publications of a quorum, and so for any member of it that has the option.

const rootPasswordOption = "initial-root-password-file"

// nextAuthCommand returns the command that brings a new cluster closer to authentication. It returns nil once
// authentication has been enabled, so it never undoes "auth disable". Keys, users and roles do not matter,
// because any client can write them while a quorum of the initial members runs without the option.
func nextAuthCommand(v *state.View, hash []byte) *state.Request {
	roles, exists := v.Users.RolesOf(auth.Root)
	switch {
	case v.Users.WasEnabled():
		return nil
	case !exists:
		return &state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: auth.Root, HashedPassword: base64.StdEncoding.EncodeToString(hash)}}
	case !slices.Contains(roles, auth.Root):
		return &state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: auth.Root, Role: auth.Root}}
	}
	return &state.Request{AuthEnable: &pb.AuthEnableRequest{}}
}

// mayUseRootPassword reports whether the option is set and the member was not restored.
func (m *memberRole) mayUseRootPassword() bool {
	return m.config.Auth.RootPasswordFile != "" && !m.opened.Restored && !m.opened.Origin.HasData()
}

// rootPassword returns the password, or a ConfigError if this member cannot enable authentication with it.
func (m *memberRole) rootPassword() (string, error) {
	password, err := m.auth.rootPassword()
	if err == nil {
		err = m.plaintext.authError()
	}
	if err != nil {
		return "", asConfigError(fmt.Errorf("%s: %w", rootPasswordOption, err))
	}
	return password, nil
}

// checkRootPassword lets a first start fail before it stores the peer URLs, which the remedy may change.
func (m *memberRole) checkRootPassword() error {
	if m.config.Auth.RootPasswordFile == "" {
		if err := missingPasswordError(m.config.Auth); err != nil {
			return &ConfigError{err}
		}
		return nil
	}
	_, err := m.rootPassword()
	return err
}

// missingPasswordError returns an error if the settings ask for a root password, but supply none.
func missingPasswordError(c config.Auth) error {
	if c.RootPasswordFile != "" || c.MissingPassword == "" {
		return nil
	}
	return fmt.Errorf("the new cluster would have no authentication, because %s; put the password in a file, and name that file "+
		"in %s (KVD_INITIAL_ROOT_PASSWORD_FILE); to start without authentication, remove the setting",
		c.MissingPassword, rootPasswordOption)
}

// secureNewCluster enables authentication if this is the first start of an initial member, and the cluster has
// never had it. It reports whether the cluster's root password is known to be the one in this member's file.
func (m *memberRole) secureNewCluster(ctx context.Context) (bool, error) {
	if self, _ := m.replica.View().Members.Member(m.opened.ID); self.HasRun() || !m.mayUseRootPassword() {
		return false, nil
	}
	if err := retryUntilDone(ctx, m.logger, m.replica.Barrier); err != nil {
		return false, err
	}
	// Only an initial member has a name before it has published itself.
	if self, _ := m.replica.View().Members.Member(m.opened.ID); self.HasRun() || !self.Started() {
		return false, nil
	}
	password, err := m.rootPassword()
	if err != nil {
		return false, err
	}
	hash, err := m.auth.passwords.Hash(ctx, password)
	if err != nil {
		return false, fmt.Errorf("hash the root password: %w", err)
	}
	if err := retryUntilDone(ctx, m.logger, func(ctx context.Context) error { return m.enableAuth(ctx, hash) }); err != nil {
		return false, fmt.Errorf("enable authentication: %w", err)
	}
	stored, _ := m.replica.View().Users.Password(auth.Root)
	_, err = m.auth.passwords.Check(ctx, credential.Login{Name: auth.Root}, stored, password)
	return err == nil, nil
}

// enableAuth returns once nextAuthCommand has no command left.
//
// A forwarded proposal can be delayed until after an "auth disable". A follower therefore leaves the
// commands to the leader, unless that has published itself without them because it lacks the option.
func (m *memberRole) enableAuth(ctx context.Context, hash []byte) error {
	for {
		status := m.replica.Status() // before the barrier, so that the view includes all earlier terms
		err := m.replica.Barrier(ctx)
		view := m.replica.View()
		command := nextAuthCommand(view, hash)
		if err != nil || command == nil {
			return err
		}
		switch leader, _ := view.Members.Member(member.ID(status.Leader)); {
		case leader.ID == m.opened.ID:
			fence := replica.Fence{Term: status.Term}
			for _, voter := range member.Voters(view.Members.Members()) {
				fence.Voters = append(fence.Voters, voter.ID)
			}
			err = fence.Propose(ctx, m.replica, command)
		case leader.HasRun():
			_, err = m.replica.Propose(ctx, command, nil)
		default:
			err = clock.Sleep(ctx, publishRetryPause)
		}
		if err != nil && !errors.Is(err, auth.ErrUserExists) {
			return err
		}
	}
}

// awaitPublishedQuorum waits until a quorum of the voters has published itself. Those voters are running, because they
// have committed this member's publication. A cluster with keys has already served clients, so it needs no wait.
func (m *memberRole) awaitPublishedQuorum(ctx context.Context) error {
	if m.replica.View().Keys.Revision() > 1 {
		return nil
	}
	for {
		changed := m.replica.MetadataChanged()
		if member.FormQuorum(m.replica.View().Members.Members(), member.Member.HasRun) {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// reportRootPassword logs what has become of the password that the operator has supplied.
func (m *memberRole) reportRootPassword(isUsed bool) {
	remedy := `run "kvctl user add root" and "kvctl auth enable"`
	if m.replica.View().Users.Exists(auth.Root) {
		remedy = `run "kvctl auth enable"`
	}
	c := m.config.Auth
	isOpen := !m.info.authEnabled()
	switch {
	case c.RootPasswordFile == "":
		if isOpen && c.MissingPassword != "" {
			m.logger.Warn("authentication is disabled: " + c.MissingPassword + ", and the cluster is not new; " + remedy)
		}
	case isOpen:
		m.logger.Warn(rootPasswordOption + " was not used, because the cluster is not new; authentication is disabled until you " + remedy)
	case isUsed:
		m.logger.Info("authentication is enabled, and the user root has the password from " + rootPasswordOption)
	case m.opened.Bootstrapping && m.mayUseRootPassword():
		m.logger.Warn(rootPasswordOption + " was not used, because the user root already has another password; " +
			"it may be the one in another member's file")
	default:
		m.logger.Info(rootPasswordOption + " was not used, because authentication is already enabled")
	}
}
