package doctor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/coreos/go-semver/semver"

	"kvd/internal/base/etcdversion"
	"kvd/internal/health/remedy"
	"kvd/internal/replica/rolling"
)

// This file checks the members' versions and the progress of an upgrade.

func (e *examination) checkVersions(r *report) {
	apis := map[string]bool{}
	kvds := map[string]bool{}
	products := map[string]bool{}
	for _, m := range e.up() {
		if d := m.Status.GetDowngradeInfo(); d.GetEnabled() {
			r.add(Note, "a downgrade to "+d.GetTargetVersion()+" is in progress",
				"replace the binary on one member at a time, or cancel the downgrade with ", remedy.Kvctl("downgrade cancel"))
			return
		}
		products[m.Product()] = true
		if m.isKvd() {
			kvds[m.Product()] = true
		}
		// Compare only major.minor. kvd reports a specific patch release of etcd as its version,
		// but is compatible with every patch release of that minor version.
		api := m.Status.GetVersion()
		apis[api[:max(strings.LastIndexByte(api, '.'), 0)]] = true
	}
	switch {
	case len(products) == 0:
	case len(products) == 1:
		r.add(OK, "all members run "+e.Products())
	case len(products) == 2 && len(apis) == 1 && slices.ContainsFunc(e.up(), func(m *Member) bool { return m.facts == nil }):
		r.add(Note, "not all members reported whether they run etcd or kvd ("+e.Products()+")",
			"check that their /metrics endpoints respond")
	case len(products) == 2 && len(kvds) == 1 && len(apis) == 1:
		r.add(Note, "members run a mix of etcd and kvd ("+e.Products()+")",
			"etcd and kvd members can run together; to finish the migration, replace one member at a time")
	default:
		r.add(Warning, "members run different versions ("+e.Products()+")",
			"finish the upgrade; until then, the cluster supports only the features of its oldest member")
	}
}

// oldestPeerVersion is the previous release, which is the oldest kvd that may share a cluster with this one.
const oldestPeerVersion = "1.15.0"

// checkSupportedVersions reports members that are too old for a rolling upgrade to this release. That is a problem once
// a member is past the previous release.
func (e *examination) checkSupportedVersions(r *report) {
	oldest := *semver.New(oldestPeerVersion)
	var tooOld []*Member
	severity := Warning
	for _, m := range e.filter((*Member).isKvd) {
		version, err := semver.NewVersion(m.facts.Version)
		switch {
		case err != nil: // A custom build can have any version.
		case version.LessThan(oldest):
			tooOld = append(tooOld, m)
		case version.Major > oldest.Major || version.Minor > oldest.Minor:
			severity = Problem
		}
	}
	for _, m := range tooOld {
		r.add(severity, m.Label()+" runs "+m.Product()+", which must not share a cluster with a version after "+oldestPeerVersion,
			"upgrade all members to "+oldestPeerVersion+" first, or stop all members, upgrade them and start them again")
	}
}

// checkTxnPermissions reports members that apply transactions which other members reject.
func (e *examination) checkTxnPermissions(r *report) {
	old := e.filter(func(m *Member) bool { return etcdversion.SkipsTxnPermissionChecks(m.Status.GetVersion()) })
	enabled := e.Auth.GetEnabled() || IsPermission(e.AuthErr)
	if !enabled || len(old) == 0 || len(old) == len(e.up()) {
		return
	}
	for _, m := range old {
		r.add(Warning, fmt.Sprintf("authentication is enabled, and %s runs etcd %s, "+
			"which applies transactions that newer members reject for lack of permission, so the members' data can diverge",
			m.Label(), m.Status.GetVersion()),
			"upgrade the member to etcd 3.5.30, 3.6.11 or later, or replace it with kvd; "+
				"then run ", remedy.Kvctl("doctor"), " as a user with the root role, which compares the data")
	}
}

// checkHeldVersion reports a cluster version that only an operator can raise.
func (e *examination) checkHeldVersion(r *report) {
	version := ""
	for _, m := range e.Members {
		if !m.Up() || !m.isKvd() || !etcdversion.Held(m.facts.ClusterVersion) || m.Status.GetDowngradeInfo().GetEnabled() {
			return
		}
		version = m.facts.ClusterVersion
	}
	if version != "" {
		r.add(Note, "the cluster version is held at "+version+", so that the members can return to etcd "+version,
			"when you no longer need that rollback, run ", remedy.Kvctl("cluster raise-version"))
	}
}

// checkRestarts reports pending restarts, which a package upgrade or an operator has requested.
func (e *examination) checkRestarts(r *report) {
	for _, m := range e.up() {
		if m.facts == nil || m.facts.RestartReason == "" {
			continue
		}
		found := m.Label() + " has a restart pending, and is waiting for " + m.facts.RestartDetail
		switch rolling.Reason(m.facts.RestartReason) {
		case rolling.ForLock, rolling.ForStop:
			r.add(Note, found, "no action is needed; members restart one at a time")
		case rolling.ForCheck, rolling.ForSystemd:
			r.add(Warning, found,
				"on the member's host, fix the errors that ", remedy.Logs(), " and ", remedy.ConfigCheck(), " report; ",
				"the member then restarts automatically")
		default:
			r.add(Warning, found, "resolve the findings about members and alarms; the member then restarts automatically")
		}
	}
}
