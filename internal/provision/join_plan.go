package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/cluster/hoststate"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/peer/address"
)

// errClone rejects a join with data that the member would reject.
var errClone = errors.New("this host's data was found to be a copy of another host's, so its member cannot join; " +
	"if the original has been stopped for good and this host has its latest data, delete member/kvd/" + address.CloneFile +
	` in the data directory, restart the member and repeat this command; otherwise run "kvd cluster reset" first`)

// decide implements observation.
func (j *join) decide() (d decision, err error) {
	f := j.facts
	d = decision{state: hoststate.Of(f.host), member: j.data.member, spare: j.spare, discards: j.whyUnusable() != ""}
	isRejoin := j.options.mode == modeRejoin
	isVacant := f.preview != nil && !f.host.HasPast && !f.hasForeignCA
	switch {
	case d.discards, isVacant && (d.state == hoststate.Member || isRejoin):
		d.route = routeReplace
		d.replaces = f.preview.Replaces
		return d, j.checkReplacement(d)
	case j.data.damage != nil:
		return d, errors.Join(f.previewErr, j.data.damage)
	case isRejoin && f.isRunning:
		return d, errHealthy
	case isRejoin:
		return d, errors.Join(f.previewErr, errors.New(`nothing was changed: the cluster cannot replace this member; `+
			`run "kvctl cluster invite" on another host, and then "echo TOKEN | kvd cluster join -" on this host`))
	case d.state == hoststate.Copy:
		return d, errClone
	case !j.hasData() && f.hasForeignCA:
		return d, j.errOccupied("the certificates of another cluster", "them")
	case !j.hasData():
		return d, nil
	}
	d.route, err = j.routeWithData(d.state)
	if err == nil && f.previewErr != nil && !isRejection(f.previewErr) { // The cluster has not checked the data.
		err = requestError{f.previewErr}
	}
	return d, err
}

// whyUnusable returns the reason why this host's data must be set aside. It returns "" if there is no
// data, if the data is usable, or if the token's cluster has no claim to it.
func (j *join) whyUnusable() string {
	f := j.facts
	switch state := hoststate.Of(f.host); {
	case f.preview == nil, state == hoststate.Empty, state == hoststate.Foreign:
		return ""
	case state == hoststate.Unknown:
		return "the token's cluster does not know it"
	case state != hoststate.Former, f.defect != "":
		return f.defect
	case f.host.Listing == hoststate.Separated:
		return "it was recovered as a separate cluster, whose writes are not copied"
	case f.host.Listing == hoststate.Removed && f.host.Identity == hoststate.Same:
		return fmt.Sprintf("member %s has been removed from the cluster", j.data.member)
	}
	return "it belongs to the cluster from before a recovery or restore"
}

// checkReplacement returns an error if this host must not join as a new member.
func (j *join) checkReplacement(d decision) error {
	f := j.facts
	switch p := f.preview; {
	case f.leaveErr != nil:
		return f.leaveErr
	case d.state == hoststate.Unknown && !f.isInteractive:
		return fmt.Errorf("nothing was changed: %s\nto give up this host's data, run %q, and then this command again",
			j.describeUnknown(), j.options.resetCommand())
	case d.discards && f.newMemberErr != nil:
		return requestError{fmt.Errorf("this host cannot join with its data, because %s; "+
			"it cannot join as a new member either: %w", j.whyUnusable(), f.newMemberErr)}
	case p.Obstacle != "":
		return fmt.Errorf("nothing was changed, because this host cannot join as a new member: %s", p.Obstacle)
	case p.ReplacesVoter && j.options.Spare:
		return fmt.Errorf("nothing was changed: %s at %s is a voter, and the cluster would lose that vote if a spare replaced it; "+
			"omit --spare to take its place, or choose a different --name", j.options.Name, strings.Join(p.ReplacesAt, ", "))
	case d.discards && j.supervisor.isManual() && f.isRunning:
		return fmt.Errorf("this host's data must be moved aside, because %s; stop the member and run this command again", j.whyUnusable())
	}
	return nil
}

// describeUnknown states the facts about a cluster that has only an address in common with the local data.
func (j *join) describeUnknown() string {
	return fmt.Sprintf("this host has the data of cluster %s; the token's cluster has the address of one of its members (%s), "+
		"but shows no link to that data, so it may be new and empty\n"+
		`to keep the data, run "kvd cluster reset" on the token's host, start the old members `+
		`(without quorum, run "kvd cluster recover" on one), and join that host to them`,
		j.data.cluster, strings.Join(j.request.token.Addresses, ", "))
}

// routeWithData chooses the route of a host whose member is not replaced. The cluster issues
// certificates only for the data of its own members.
func (j *join) routeWithData(state hoststate.State) (route, error) {
	f := j.facts
	hasOwnCluster := f.host.IsSingleMember && (f.lacksCA || state == hoststate.Foreign)
	hasLostSettings := f.hasCertificates && !j.config.Given("listen-peer-urls") // for example by purging the package
	switch roleErr := errors.Join(j.checkRoleUnchanged()...); {
	case hasOwnCluster && !f.isInteractive:
		return 0, j.errOccupied("the data of a single-member cluster that was bootstrapped on this host or recovered on it", "it")
	case hasOwnCluster:
		return routeAbandon, nil
	case roleErr != nil:
		return 0, roleErr
	case j.configured():
		return routeReturn, nil
	case !j.usesBuiltinCA(), hasLostSettings:
		return routeSetUp, nil
	case f.isRunning:
		return routeMigrate, nil
	case f.hasCertificates && !f.lacksCA:
		return 0, fmt.Errorf("the member in %s is partway through migrating to the cluster's certificates and "+
			"is not running; start it and run this command again", j.data.path)
	}
	return 0, j.errOccupied("the data of a member of another cluster, or of a member of this cluster that must be started first", "it")
}

func (j *join) errOccupied(what, pronoun string) error {
	return fmt.Errorf("%s contains %s; run %q to move %s aside, or choose another data-dir",
		j.data.path, what, j.options.resetCommand(), pronoun)
}

// draft implements observation.
func (j *join) draft(ctx context.Context, d decision) (task, []error) {
	p := j.facts.preview
	isReplaceable := p != nil && j.hasData() && p.Replaces == j.data.member && p.Obstacle == ""
	j.mustServe = isReplaceable && !j.supervisor.isManual() && (d.route != routeReplace || j.hasFailed)
	switch d.route {
	case routeReplace:
		return j.task(), j.planReplacement(ctx)
	case routeAbandon:
		return j.task(), j.planAbandon(ctx)
	case routeReturn:
		return j.planReturn()
	case routeMigrate:
		return planMigrationJoin(j.setup, j.request)
	default:
		return j.task(), j.planNew(ctx)
	}
}

func (j *join) task() task { return task{show: j.show, act: j.act, verify: j.verify} }

// planNew plans the join of a host that has no cluster settings or no data.
func (j *join) planNew(ctx context.Context) []error {
	if j.hasMoved() {
		return append(j.options.checkAddress(), j.planMove()...)
	}
	settings := slices.Concat(j.memberSettings(), []config.Setting{existingState}, j.options.roleSettings())
	problems := append(j.options.checkAddress(), j.planSettings(settings)...)
	if errors.Join(problems...) != nil {
		return problems
	}
	return j.planInheritance(ctx)
}

// planReplacement plans to clear the way for a new member, and then to join as that member.
func (j *join) planReplacement(ctx context.Context) []error {
	j.replacement = &replacement{Preview: j.facts.preview, reason: j.whyUnusable()}
	j.request.replaces = j.replacement.Replaces
	j.data.member = 0
	if j.hasFailed {
		var err error
		j.replacement.key, err = j.data.read(pki.TLSDirectory, pki.KeyFile)
		if err != nil {
			return []error{err}
		}
	}
	if !j.configured() || j.hasMoved() {
		return j.planNew(ctx)
	}
	j.request.peerURL = withTLS(j.config.Advertise.Peer)[0]
	return j.planSettings(j.options.roleSettings())
}

// planAbandon plans the join of a host that has its own single-member cluster.
func (j *join) planAbandon(ctx context.Context) []error {
	var err error
	j.reset, err = observeReset(ctx, j.setup)
	if err == nil {
		_, err = j.reset.decide()
	}
	if err != nil {
		return []error{err}
	}
	j.config.Config = j.reset.after
	j.data.member = 0
	return j.planNew(ctx)
}

// planReturn plans the join of a host that was provisioned before. Either the earlier command was
// interrupted, or the cluster rejects the host's certificate.
func (j *join) planReturn() (task, []error) {
	if j.hasMoved() {
		return j.task(), append(j.planMove(), j.options.checkAddress()...)
	}
	missing, differing := j.config.Diff(append(j.memberSettings(), existingState), config.Reject)
	migrated := len(missing)+len(differing) > 0
	needsMigration := (j.facts.lacksCA || migrated) && j.usesBuiltinCA()
	if needsMigration && j.facts.isRunning && j.data.hasKey() {
		return planMigrationJoin(j.setup, j.request)
	}
	j.request.peerURL = withTLS(j.config.Advertise.Peer)[0]
	return j.task(), j.planSettings(nil)
}
