package maintenance

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/base/etcdversion"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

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
