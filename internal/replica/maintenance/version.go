package maintenance

import (
	"context"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/base/clock"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

const (
	// pollInterval is how often the tasks poll the replica, for example to notice that this member
	// has become the leader.
	pollInterval = 100 * time.Millisecond
	// retryInterval replaces VersionInterval while the cluster version is unset or minVersion,
	// which means that some member is still starting.
	retryInterval = 500 * time.Millisecond
)

// minVersion is the initial cluster version if some member's version is unknown.
var minVersion = member.Version{Major: 3}

// versioner maintains the cluster version, and ends a completed downgrade.
type versioner struct {
	env
	nudged  chan struct{}  // capacity 1; triggers a check of the members' versions
	changed chan struct{}  // capacity 1; triggers Manager.observe
	agree   func()         // closes Manager.agreed; idempotent
	logged  logOnce        // owned by run
	seen    member.Version // owned by observe
	// lowered means that this process has seen a downgrade lower the version. It lets the leader restore
	// the version if Manager.RestoreVersion could not. It is owned by run.
	lowered bool
}

// observe logs the cluster version if it has changed.
func (r *versioner) observe(v *state.View) {
	was := r.seen
	is := v.Members.ClusterVersion()
	if is == was {
		return
	}
	r.seen = is
	if was.Known() {
		r.Logger.Info("updated cluster version", "from", line(was), "to", line(is))
	} else {
		r.Logger.Info("set initial cluster version", "cluster-version", line(is))
		r.agree()
	}
	if job := v.Members.Downgrade(); job.Enabled && is.Compare(was) < 0 {
		r.Logger.Info("The server is ready to downgrade", "target-version", job.Target, "server-version", r.o.Version)
	}
}

// run maintains the cluster version while this member is the leader.
func (r *versioner) run(ctx context.Context) {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	var led uint64
	var next time.Time
	for {
		now := false
		select {
		case <-ctx.Done():
			return
		case <-r.nudged:
			now = true
		case <-tick.C:
		}
		members := r.Member.View().Members
		r.lowered = isLowered(members) || r.lowered && members.ClusterVersion().Held()
		term := r.leading()
		if term == 0 {
			led = 0
			continue
		}
		if term == led && !now && time.Now().Before(next) {
			continue
		}
		led = term
		r.agreeOnVersion(ctx)
		wait := r.o.VersionInterval
		if r.Member.View().Members.ClusterVersion().Compare(minVersion) <= 0 {
			wait = min(wait, retryInterval)
		}
		next = time.Now().Add(wait)
	}
}

// agreeOnVersion proposes a new cluster version if it should change.
func (r *versioner) agreeOnVersion(ctx context.Context) {
	v := r.Member.View()
	cluster := v.Members.ClusterVersion()
	lowest := r.lowest(r.serverVersions(ctx, v))
	job := v.Members.Downgrade()
	to, err := decide(cluster, lowest, job)
	wasCanceled := r.lowered && !job.Enabled && cluster.Held()
	if wasCanceled && lowest.Major == cluster.Major && lowest.Minor == cluster.Minor+1 {
		to = lowest.Line() // As in etcd, canceling a downgrade restores the version.
	}
	switch {
	case err != nil:
		if r.logged.changed("downgrade", err.Error()) {
			r.Logger.Error("cannot change the cluster version", "error", err)
		}
		return
	case !to.Known():
		couldBeRaised := cluster.Held() && !job.Enabled && lowest.Compare(state.ClusterVersion) >= 0
		if couldBeRaised && r.logged.changed("held", line(cluster)) {
			r.Logger.Info("holding the cluster version, so that the members can return to etcd; "+
				"run 'kvctl cluster raise-version' when you no longer need that",
				"cluster-version", line(cluster))
		}
		return
	}
	delete(r.logged, "downgrade")
	if to.Compare(cluster) < 0 {
		r.lowered = true        // The downgrade may be canceled before the proposal is applied.
		r.clearCheckpoints(ctx) // The operator may start etcd as soon as the version has fallen.
	}
	if !cluster.Known() {
		r.Logger.Info("setting up initial cluster version using v3 API", "cluster-version", line(to))
	} else {
		r.Logger.Info("updating cluster version using v3 API", "from", line(cluster), "to", line(to))
	}
	set := &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: to.String()}}
	if err := r.propose(ctx, set); err != nil && ctx.Err() == nil {
		r.Logger.Warn("failed to set the cluster version; retrying", "cluster-version", line(to), "error", err)
	}
	wake(r.changed)
}

// decide returns the new cluster version, or zero if it should not change. The argument lowest is
// the oldest server version among the members, or zero if any is unknown. Unlike etcd, decide does
// not raise a held version, which is one that kvd keeps so that the members can return to etcd; see
// Manager.RaiseVersion.
func decide(cluster, lowest member.Version, job member.Downgrade) (to member.Version, err error) {
	lowest = lowest.Line()
	switch {
	case !cluster.Known() && lowest.Known():
		return lowest, nil
	case !cluster.Known():
		return minVersion, nil
	case !lowest.Known():
		return to, nil
	case job.Enabled:
		return decideDowngrade(cluster.Line(), lowest, job.Target)
	case !cluster.Held() && lowest.Major == cluster.Major && lowest.Minor > cluster.Minor:
		return lowest, nil
	}
	return to, nil
}

// decideDowngrade returns the downgrade target if it is exactly one minor version below both the
// cluster version and the oldest member's version.
func decideDowngrade(cluster, lowest member.Version, text string) (to member.Version, err error) {
	target, err := member.ParseVersion(text)
	if err != nil {
		return to, fmt.Errorf("invalid downgrade target: %w", err)
	}
	target = target.Line()
	switch {
	case target == cluster:
		return to, nil
	case target.Major != cluster.Major || target.Minor+1 != cluster.Minor:
		return to, fmt.Errorf("invalid downgrade target %s: the cluster version is %s", line(target), line(cluster))
	case target.Major != lowest.Major || target.Minor+1 != lowest.Minor:
		return to, fmt.Errorf("invalid downgrade target %s: the oldest member runs %s", line(target), line(lowest))
	}
	return target, nil
}

// server is the version that one member reports.
type server struct {
	id      member.ID
	text    string
	version member.Version // zero if unknown
	err     error          // why the version is unknown
}

// serverVersions returns the versions of all members, including this one.
func (d *env) serverVersions(ctx context.Context, v *state.View) []server {
	ctx, cancel := context.WithTimeout(ctx, d.o.AskTimeout)
	defer cancel()
	return each(v.Members.Members(), func(m member.Member) server {
		s := server{id: m.ID, text: d.o.Version}
		if m.ID != d.ID {
			s.text, s.err = d.Others.Version(ctx, m)
		}
		if s.err == nil {
			s.version, s.err = parseServer(s.text)
		}
		return s
	})
}

// lowest returns the oldest version, or zero if any version is unknown. It logs the members that do
// not respond, and those that run a newer minor version than this member.
func (r *versioner) lowest(servers []server) (lowest member.Version) {
	known := true
	own, _ := parseServer(r.o.Version)
	for _, s := range servers {
		switch {
		case s.err != nil:
			known = false
			if r.logged.changed(s.id.String(), "unknown") {
				r.Logger.Warn("failed to get the version of a member", "remote-member-id", s.id.String(), "error", s.err)
			}
			continue
		case own.Line().Compare(s.version.Line()) < 0:
			if r.logged.changed(s.id.String(), s.text) {
				r.Logger.Warn("leader found higher-versioned member", "local-member-version", r.o.Version,
					"remote-member-id", s.id.String(), "remote-member-version", s.text)
			}
		default:
			delete(r.logged, s.id.String())
		}
		if !lowest.Known() || s.version.Compare(lowest) < 0 {
			lowest = s.version
		}
	}
	if !known {
		return member.Version{}
	}
	return lowest
}

// runDowngrades ends a downgrade once all members run the target version. It acts only while this
// member is the leader.
func (r *versioner) runDowngrades(ctx context.Context) {
	for clock.Sleep(ctx, r.o.DowngradeCheck) == nil {
		v := r.Member.View()
		job := v.Members.Downgrade()
		if r.leading() == 0 || !job.Enabled {
			continue
		}
		target, err := member.ParseVersion(job.Target)
		if err != nil || !allRun(target.Line(), r.serverVersions(ctx, v)) {
			continue
		}
		r.Logger.Info("the cluster has been downgraded", "cluster-version", job.Target)
		end := &state.Request{DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{}}
		if err := r.propose(ctx, end); err != nil && ctx.Err() == nil {
			r.Logger.Warn("failed to cancel downgrade; trying again", "error", err)
		}
	}
}

// allRun reports whether every member runs the target's major and minor version.
func allRun(target member.Version, servers []server) bool {
	for _, s := range servers {
		if s.err != nil || s.version.Line() != target {
			return false
		}
	}
	return len(servers) > 0
}

// parseServer parses a server version, which may have a suffix, as in 3.8.0-alpha.1.
func parseServer(text string) (member.Version, error) {
	if at := strings.IndexAny(text, "-+"); at >= 0 {
		text = text[:at]
	}
	v, err := member.ParseVersion(text)
	if err == nil && !v.Known() {
		err = fmt.Errorf("invalid version %q", text)
	}
	return v, err
}

// line formats a version as major.minor, as etcd logs it.
func line(v member.Version) string { return fmt.Sprintf("%d.%d", v.Major, v.Minor) }

// logOnce suppresses repeated log messages from periodic checks. It maps each subject that has a
// problem to the state that was last logged.
type logOnce map[string]string

// changed records the state of a subject, and reports whether it differs from the previous state.
func (l logOnce) changed(subject, state string) bool {
	was := l[subject]
	l[subject] = state
	return was != state
}
