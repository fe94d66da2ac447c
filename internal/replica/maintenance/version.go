package maintenance

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/base/clock"
	"kvd/internal/base/etcdversion"
	"kvd/internal/base/parallel"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

// retryInterval replaces VersionInterval while the cluster version is unset or minVersion,
// which means that some member is still starting.
const retryInterval = 500 * time.Millisecond

// minVersion is the initial cluster version if some member's version is unknown.
var minVersion = member.Version{Major: 3}

// versionTracker maintains the cluster version, and ends a completed downgrade.
type versionTracker struct {
	env
	nudged chan struct{}  // capacity 1; triggers a check of the members' versions
	agree  func()         // closes Manager.agreed; idempotent
	logged logOnce        // owned by run
	seen   member.Version // owned by observe
	// lowered means that this process has seen a downgrade lower the version. It lets the leader restore
	// the version if Manager.RestoreVersion could not. It is owned by run.
	lowered bool
}

// observe logs the cluster version if it has changed.
func (t *versionTracker) observe(v *state.View) {
	was := t.seen
	is := v.Members.ClusterVersion()
	if is == was {
		return
	}
	t.seen = is
	if was.Known() {
		t.Logger.Info("updated cluster version", "from", majorMinor(was), "to", majorMinor(is))
	} else {
		t.Logger.Info("set initial cluster version", "cluster-version", majorMinor(is))
		t.agree()
	}
	if downgrade := v.Members.Downgrade(); downgrade.Enabled && is.Compare(was) < 0 {
		t.Logger.Info("The server is ready to downgrade", "target-version", downgrade.Target, "server-version", t.options.Version)
	}
}

// run maintains the cluster version while this member is the leader.
func (t *versionTracker) run(ctx context.Context) {
	var led uint64
	var next <-chan time.Time
	for isDue := true; ; {
		changed := t.Member.MetadataChanged()
		members := t.Member.View().Members
		t.lowered = isLowered(members) || t.lowered && members.ClusterVersion().Held()
		if term := t.leading(); isDue || term != led {
			led = term
			if term != 0 {
				t.agreeOnVersion(ctx)
			}
			next = time.After(t.interval())
		}
		isDue = true
		select {
		case <-ctx.Done():
			return
		case <-t.nudged:
		case <-next:
		case <-changed:
			isDue = false
		}
	}
}

// interval returns the time until the next check of the members' versions.
func (t *versionTracker) interval() time.Duration {
	if t.Member.View().Members.ClusterVersion().Compare(minVersion) <= 0 {
		return min(t.options.VersionInterval, retryInterval)
	}
	return t.options.VersionInterval
}

// agreeOnVersion proposes a new cluster version if it should change.
func (t *versionTracker) agreeOnVersion(ctx context.Context) {
	v := t.Member.View()
	cluster := v.Members.ClusterVersion()
	lowest := t.lowest(t.serverVersions(ctx, v))
	downgrade := v.Members.Downgrade()
	to, err := nextClusterVersion(cluster, lowest, downgrade)
	wasCanceled := t.lowered && !downgrade.Enabled && cluster.Held()
	if wasCanceled && lowest.Major == cluster.Major && lowest.Minor == cluster.Minor+1 {
		to = lowest.Line() // As in etcd, canceling a downgrade restores the version.
	}
	switch {
	case err != nil:
		if t.logged.changed("downgrade", err.Error()) {
			t.Logger.Error("cannot change the cluster version", "error", err)
		}
		return
	case !to.Known():
		couldBeRaised := cluster.Held() && !downgrade.Enabled && lowest.Compare(state.ClusterVersion) >= 0
		if couldBeRaised && t.logged.changed("held", majorMinor(cluster)) {
			t.Logger.Info("holding the cluster version, so that the members can return to etcd; "+
				"run 'kvctl cluster raise-version' when you no longer need that",
				"cluster-version", majorMinor(cluster))
		}
		return
	}
	delete(t.logged, "downgrade")
	if to.Compare(cluster) < 0 {
		t.lowered = true        // The downgrade may be canceled before the proposal is applied.
		t.clearCheckpoints(ctx) // The operator may start etcd as soon as the version has fallen.
	}
	if !cluster.Known() {
		t.Logger.Info("setting up initial cluster version using v3 API", "cluster-version", majorMinor(to))
	} else {
		t.Logger.Info("updating cluster version using v3 API", "from", majorMinor(cluster), "to", majorMinor(to))
	}
	set := &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: to.String()}}
	if err := t.propose(ctx, set); err != nil && ctx.Err() == nil {
		t.Logger.Warn("failed to set the cluster version; retrying", "cluster-version", majorMinor(to), "error", err)
	}
}

// nextClusterVersion returns the new cluster version, or zero if it should not change. The argument lowest is
// the oldest server version among the members, or zero if any is unknown. Unlike etcd, it does
// not raise a held version, which is one that kvd keeps so that the members can return to etcd; see
// Manager.RaiseVersion.
func nextClusterVersion(cluster, lowest member.Version, downgrade member.Downgrade) (to member.Version, err error) {
	lowest = lowest.Line()
	switch {
	case !cluster.Known() && lowest.Known():
		return lowest, nil
	case !cluster.Known():
		return minVersion, nil
	case !lowest.Known():
		return to, nil
	case downgrade.Enabled:
		return downgradeTarget(cluster.Line(), lowest, downgrade.Target)
	case !cluster.Held() && lowest.Major == cluster.Major && lowest.Minor > cluster.Minor:
		return lowest, nil
	}
	return to, nil
}

// downgradeTarget returns the downgrade target if it is exactly one minor version below both the
// cluster version and the oldest member's version.
func downgradeTarget(cluster, lowest member.Version, text string) (to member.Version, err error) {
	target, err := member.ParseVersion(text)
	if err != nil {
		return to, fmt.Errorf("invalid downgrade target: %w", err)
	}
	target = target.Line()
	switch {
	case target == cluster:
		return to, nil
	case target.Major != cluster.Major || target.Minor+1 != cluster.Minor:
		return to, fmt.Errorf("invalid downgrade target %s: the cluster version is %s", majorMinor(target), majorMinor(cluster))
	case target.Major != lowest.Major || target.Minor+1 != lowest.Minor:
		return to, fmt.Errorf("invalid downgrade target %s: the oldest member runs %s", majorMinor(target), majorMinor(lowest))
	}
	return target, nil
}

// serverVersion is the version that one member reports.
type serverVersion struct {
	id      member.ID
	text    string
	version member.Version // zero if unknown
	err     error          // why the version is unknown
}

// serverVersions returns the versions of all members, including this one.
func (e *env) serverVersions(ctx context.Context, v *state.View) []serverVersion {
	ctx, cancel := context.WithTimeout(ctx, e.options.VersionTimeout)
	defer cancel()
	return parallel.Map(v.Members.Members(), func(m member.Member) serverVersion {
		s := serverVersion{id: m.ID, text: e.options.Version}
		if m.ID != e.ID {
			s.text, s.err = e.Others.Version(ctx, m)
		}
		if s.err == nil {
			s.version, s.err = parseServerVersion(s.text)
		}
		return s
	})
}

// lowest returns the oldest version, or zero if any version is unknown. It logs the members that do
// not respond, and those that run a newer minor version than this member.
func (t *versionTracker) lowest(servers []serverVersion) (lowest member.Version) {
	known := true
	own, _ := parseServerVersion(t.options.Version)
	for _, s := range servers {
		switch {
		case s.err != nil:
			known = false
			if t.logged.changed(s.id.String(), "unknown") {
				t.Logger.Warn("failed to get the version of a member", "remote-member-id", s.id.String(), "error", s.err)
			}
			continue
		case own.Line().Compare(s.version.Line()) < 0:
			if t.logged.changed(s.id.String(), s.text) {
				t.Logger.Warn("leader found higher-versioned member", "local-member-version", t.options.Version,
					"remote-member-id", s.id.String(), "remote-member-version", s.text)
			}
		default:
			delete(t.logged, s.id.String())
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
func (t *versionTracker) runDowngrades(ctx context.Context) {
	for clock.Sleep(ctx, t.options.DowngradeCheck) == nil {
		v := t.Member.View()
		downgrade := v.Members.Downgrade()
		if t.leading() == 0 || !downgrade.Enabled {
			continue
		}
		target, err := member.ParseVersion(downgrade.Target)
		if err != nil || !allRun(target.Line(), t.serverVersions(ctx, v)) {
			continue
		}
		t.Logger.Info("the cluster has been downgraded", "cluster-version", downgrade.Target)
		end := &state.Request{DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{}}
		if err := t.propose(ctx, end); err != nil && ctx.Err() == nil {
			t.Logger.Warn("failed to cancel downgrade; trying again", "error", err)
		}
	}
}

// allRun reports whether every member runs the target's major and minor version.
func allRun(target member.Version, servers []serverVersion) bool {
	for _, s := range servers {
		if s.err != nil || s.version.Line() != target {
			return false
		}
	}
	return len(servers) > 0
}

// parseServerVersion parses a server version, which may have a suffix, as in 3.8.0-alpha.1.
func parseServerVersion(text string) (member.Version, error) {
	if at := strings.IndexAny(text, "-+"); at >= 0 {
		text = text[:at]
	}
	v, err := member.ParseVersion(text)
	if err == nil && !v.Known() {
		err = fmt.Errorf("invalid version %q", text)
	}
	return v, err
}

// majorMinor formats a version as major.minor, as etcd logs it.
func majorMinor(v member.Version) string { return fmt.Sprintf("%d.%d", v.Major, v.Minor) }

// logOnce suppresses repeated log messages from periodic checks. It maps each subject that has a
// problem to the state that was last logged.
type logOnce map[string]string

// changed records the state of a subject, and reports whether it differs from the previous state.
func (l logOnce) changed(subject, state string) bool {
	was := l[subject]
	l[subject] = state
	return was != state
}

// RaiseVersion raises a held cluster version to the version of this member. Every member, including
// learners, must respond and support that version; otherwise the error wraps
// etcdversion.ErrCannotRaise. A dry run makes the same checks, but changes nothing.
//
// Any member can do this. It is safe for concurrent use.
func (m *Manager) RaiseVersion(ctx context.Context, dryRun bool) (change etcdversion.Change, err error) {
	e := &m.env
	if err := e.Member.Barrier(ctx); err != nil {
		return change, err
	}
	v := e.Member.View()
	from := v.Members.ClusterVersion()
	to := state.ClusterVersion
	switch {
	case v.Members.Downgrade().Enabled:
		return change, fmt.Errorf("%w: a downgrade is in progress; run 'kvctl downgrade cancel' first", etcdversion.ErrCannotRaise)
	case from.Line() == to:
		return etcdversion.Change{From: majorMinor(to), To: majorMinor(to)}, nil
	case !from.Held():
		return change, fmt.Errorf("%w: the leader sets it automatically as soon as all members respond", etcdversion.ErrCannotRaise)
	}
	if err := checkSupport(v.Members, e.serverVersions(ctx, v), to); err != nil {
		return change, err
	}
	change = etcdversion.Change{From: majorMinor(from), To: majorMinor(to)}
	if dryRun {
		return change, nil
	}
	e.Logger.Info("raising the cluster version at an operator's request", "from", change.From, "to", change.To)
	return change, e.propose(ctx, &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: to.String()}})
}

// RestoreVersion raises a cluster version that the current downgrade has lowered, if every member still
// supports the version of this member. It must precede the entry that cancels the downgrade, because after
// that entry the state no longer tells a canceled downgrade from a held version.
//
// The caller must have completed a linearizable read. It is safe for concurrent use.
func (m *Manager) RestoreVersion(ctx context.Context) error {
	e := &m.env
	v := e.Member.View()
	to := state.ClusterVersion
	isOneBelow := v.Members.ClusterVersion().Minor+1 == to.Minor
	if !isLowered(v.Members) || !isOneBelow {
		return nil
	}
	if err := checkSupport(v.Members, e.serverVersions(ctx, v), to); err != nil {
		e.Logger.Warn("canceling the downgrade does not restore the cluster version yet", "error", err)
		return nil
	}
	return e.propose(ctx, &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: to.String()}})
}

// isLowered reports whether a downgrade is in progress and has set the cluster version to its target.
func isLowered(members member.View) bool {
	downgrade := members.Downgrade()
	target, err := member.ParseVersion(downgrade.Target)
	return downgrade.Enabled && err == nil && target.Line() == members.ClusterVersion().Line()
}

// checkSupport returns an error that names every member which is not known to support a version.
func checkSupport(members member.View, servers []serverVersion, version member.Version) error {
	var obstacles []string
	for _, s := range servers {
		m, _ := members.Member(s.id)
		name := cmp.Or(m.Name, s.id.String())
		switch {
		case s.err != nil:
			obstacles = append(obstacles, fmt.Sprintf("member %s does not report its version, so start it or remove it", name))
		case s.version.Line().Compare(version) < 0:
			obstacles = append(obstacles, fmt.Sprintf("member %s runs etcd %s, so replace it with kvd first", name, s.text))
		}
	}
	if len(obstacles) > 0 {
		return fmt.Errorf("%w: %s", etcdversion.ErrCannotRaise, strings.Join(obstacles, "; "))
	}
	return nil
}
