package provision

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
)

// This file starts a recovered or restored member, and completes the command once the member serves.

// finish verifies that the member is the only one, and prints the command for the other hosts. Each of
// its steps does nothing if an earlier run has completed it. survivors are the running members that the
// start removes.
func (r *recovery) finish(ctx context.Context, survivors survey.Members) error {
	if r.supervisor.isManual() && !r.local.running {
		if r.config.path == "" && !r.usesTokens() {
			r.askForStartAndRejoin()
		} else {
			r.askForStart()
		}
		return nil
	}
	if err := r.verifyMember(ctx); err != nil {
		return withRepeatHint(err)
	}
	r.awaitExit(ctx, survivors)
	command, err := r.joinCommand(ctx)
	if err != nil {
		return withRepeatHint(err)
	}
	if command != "" {
		r.Printf("This host now serves the cluster as its only member. Run this on each other host, one at a time:\n\n  %s\n", command)
	}
	return nil
}

// exitTimeout is how long a removed member may take to notice its removal and exit.
const exitTimeout = 15 * time.Second

// awaitExit waits until the removed members have exited, and warns of those that have not. They
// learn of their removal from this member, so they must do so before it gets a new CA. If they kept
// running, they could form a quorum with failed hosts that come back.
func (r *recovery) awaitExit(ctx context.Context, removed survey.Members) {
	if len(removed) == 0 {
		return
	}
	r.Printf("Waiting for the removed members to exit.")
	_ = clock.Backoff{Delay: joinPollInterval, Limit: exitTimeout}.Retry(ctx, func(time.Duration) (bool, error) {
		removed = r.probe(ctx, removed.Membership()).RunningIn(r.local.cluster)
		return len(removed) > 0, nil
	})
	if len(removed) > 0 {
		r.Printf("Warning: these removed members are still running: %s.\n"+
			"Stop or rejoin them before any failed host starts again, or they may form a second cluster.", removed)
	}
}

func (r *recovery) startService(ctx context.Context) error {
	err := r.supervisor.start(ctx, startTimeout, func() (restart bool, err error) {
		r.claim.release()
		return false, nil
	})
	if err == nil {
		err = r.data.FindOwner() // systemd may have given the directory to the service's user.
	}
	return withRepeatHint(err)
}

// verifyMember checks that the member is the only one, corrects its peer URL in the member list if that is outdated,
// and clears the alarms of the former members.
func (r *recovery) verifyMember(ctx context.Context) error {
	all, err := r.runningMembers(ctx)
	switch {
	case err != nil:
		return fmt.Errorf("get the member list from the local member: %w", err)
	case len(all) != 1:
		return errors.New("another member has returned in the meantime, so the recovery was canceled and no member was removed")
	}
	r.data.member = all[0].ID
	own := config.URLStrings(r.config.Advertise.Peer)
	if r.isOutdated(all[0].PeerURLs, own) {
		if err := r.member.updatePeerURL(ctx, own[0]); err != nil {
			return fmt.Errorf("update this member's peer URL to %s: %w", own[0], err)
		}
	}
	if err := r.member.disarmOthers(ctx, all[0].ID); err != nil {
		r.Printf("Could not check or clear the alarms of the former members (%v); see \"kvctl alarm list\".", err)
	}
	return nil
}

// isOutdated reports whether the member's registered peer URLs must be replaced with the configured ones.
// With static configuration, they may differ on purpose, as after "member update".
func (r *recovery) isOutdated(registered, configured []string) bool {
	if member.SameURLs(registered, configured) {
		return false
	}
	return r.config.moved() || r.usesTokens() || !slices.ContainsFunc(registered, mayReachHost)
}

// mayReachHost reports whether other hosts may be able to reach this host at a URL.
func mayReachHost(text string) bool {
	u, err := url.Parse(text)
	return err != nil || u.Hostname() != "localhost" && !lacksAddress(u.Hostname())
}

// disarmOthers clears all alarms except those of the given member.
func (m localMember) disarmOthers(ctx context.Context, self member.ID) error {
	return m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		raised, err := c.AlarmList(ctx)
		if err != nil {
			return err
		}
		for _, a := range raised.Alarms {
			if member.ID(a.MemberID) != self {
				_, failed := c.AlarmDisarm(ctx, &clientv3.AlarmMember{MemberID: a.MemberID, Alarm: a.Alarm})
				err = errors.Join(err, failed)
			}
		}
		return err
	})
}

func (r *recovery) rejoinCommand() string {
	return "kvd member rejoin --endpoints=" + strings.Join(config.URLStrings(r.config.Advertise.Client), ",")
}

// joinCommand returns the command with which the other hosts join. It creates a new CA if the keys
// are lost, and returns "" if the user has to restart the member for that.
func (r *recovery) joinCommand(ctx context.Context) (string, error) {
	if !r.usesTokens() {
		command := r.rejoinCommand()
		if enabled, _ := r.member.authEnabled(ctx); enabled { // Without the flag, the rejoin asks for it.
			command += " --user=root"
		}
		return command, nil
	}
	if r.configured() && !r.member.hasEndpoint(ctx, caEndpoint) {
		m, problems := newMigration(r.setup)
		if err := errors.Join(problems...); err != nil {
			return "", err
		}
		if err := m.createCA(); err != nil {
			return "", fmt.Errorf("create a new CA: %w", err)
		}
		if done, err := m.restart(ctx, caEndpoint); err != nil || !done {
			return "", err
		}
	}
	token, err := r.data.createToken([]string{r.config.Advertise.Peer[0].Host}, max(2, len(r.others)))
	return adminclient.JoinCommand(token.String()), err
}
