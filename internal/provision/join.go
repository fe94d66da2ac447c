package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/state/member"
)

// A join consists of these steps:
//
//	member     creates a token         dataDirectory.createToken, or "kvctl cluster invite"
//	this host  plans                   join.decide: new member, replacement, returning member, or migration
//	this host  sends the request       joinRequest.send, through pki.JoinClient
//	member     checks the token, connects back, adds a learner and signs: pki.JoinServer
//	this host  installs the response   join.install: certificates, rejoin file, settings, start
//	this host  waits for promotion     joinRequest.poll repeats the request
//
// The request is idempotent, so the command can be run again after an interruption at any step.

// Scripts match these lines, so they must not change.
const (
	isMember      = "This host is a member of the cluster, and votes."
	startManually = "Start the member now, and run this command once more."
)

// join runs "kvd cluster join".
type join struct {
	setup
	request *joinRequest
	facts   joinFacts
	// hasFailed is true if this command has already started the member, which then rejected its data.
	hasFailed bool
	// checked holds the results of checkData that no prompt has followed.
	checked map[member.ID]string
	// reset moves aside a single-member cluster that was bootstrapped on this host. It is nil if
	// there is none.
	reset *reset
	// replacement is nil unless this host takes the place of an earlier member.
	replacement *replacement
	// spare is true if a new member is not to be promoted.
	spare bool
	// unlisted is true if the token's cluster does not list the local member. Comparing CAs cannot
	// detect that, because a restored cluster keeps the CA of the old one.
	unlisted bool
	// mustServe is true if the token's cluster has quorum without the local member, whose data may turn
	// out to be unusable. The join then succeeds only once that member has served a request.
	mustServe bool
	// listed is the member list of the token's cluster, or nil if that is unknown.
	listed []member.Member
	// wasSetUp is true if the command found nothing to change.
	wasSetUp bool
	// inheritsBucket is true if the command has given this host a backup target that needs credentials.
	inheritsBucket bool

	response *pki.JoinResponse // the installed response; nil if the host needed none
	deadline time.Time         // the end of Options.Wait
}

// Join runs "kvd cluster join".
func Join(ctx context.Context, o *Options, token pki.Token, c Console) error {
	o.mode = max(o.mode, modeJoin)
	o.route = func([]string) string { return sourceAddress(token.Addresses) }
	var j *join
	hasFailed := false
	checked := map[member.ID]string{}
	cmd := &command{Console: c, options: o}
	cmd.observe = func(ctx context.Context, s setup) (observation, error) {
		if cmd.wasAsked {
			clear(checked)
		}
		request := &joinRequest{Console: c, data: s.data, token: token, name: o.Name, peerURL: o.peerURL(), external: o.external}
		j = &join{setup: s, request: request, spare: o.Spare, hasFailed: hasFailed, checked: checked}
		return j, j.observe(ctx)
	}
	err := cmd.run(ctx)
	if err == nil || !cmd.hasActed || !j.mustServe || !j.needsReplacement(ctx) {
		return err
	}
	// Some damage, such as a disk that was rolled back, shows only once the member has valid
	// certificates and hears from the leader. Replacing it is a new plan.
	c.Printf("The member did not stay up: %s.", exitedUnusable)
	hasFailed = true
	return cmd.run(ctx)
}

func (j *join) act(ctx context.Context) error {
	j.wasSetUp = len(j.remainingSteps(ctx)) == 0
	j.deadline = time.Now().Add(j.options.Wait)
	ctx, cancel := context.WithDeadline(ctx, j.deadline)
	defer cancel()
	if err := j.prepare(ctx); err != nil {
		return err
	}
	if err := j.request.open(); err != nil {
		return err
	}
	response, err := j.sendFirst(ctx)
	if j.isCompleteDespite(ctx, err) {
		return nil
	}
	if err != nil {
		return j.request.abandon(err)
	}
	if err := j.install(ctx, response); err != nil {
		return withRepeatHint(err)
	}
	j.response = response
	return nil
}

func (j *join) verify(ctx context.Context) error {
	ctx, cancel := context.WithDeadline(ctx, j.deadline)
	defer cancel()
	if j.response == nil {
		return j.report(ctx)
	}
	// Print this warning last, because users read the last lines.
	defer j.warnAboutBackup(j.response.Settings)
	if j.supervisor.isManual() && (j.config.stale || !j.member.isRunning()) {
		j.askForStart()
		return nil
	}
	return j.awaitRole(ctx, j.response)
}

// awaitRole waits until the started member is a voter or a spare, and reports the result. last is the cluster's
// latest response.
func (j *join) awaitRole(ctx context.Context, last *pki.JoinResponse) error {
	j.request.client.IsServing = j.hasData() // The next host of a migration may now restart.
	var learner learnerStatus
	response, err := j.request.poll(ctx, last, func(r *pki.JoinResponse) bool {
		if r.IsVoter {
			return true
		}
		learner = j.member.learnerStatus(ctx)
		return learner.undersized || learner.spare && j.config.Healing.Spare
	})
	switch {
	case err == nil && !response.IsVoter && learner.undersized:
		return errors.New(health.New(health.Undersized).WithRemedy())
	case err != nil && j.spare:
		return withRepeatHint(fmt.Errorf("the spare has not received the cluster's data yet: %w", err))
	case err != nil:
		return withRepeatHint(fmt.Errorf("the member has not been promoted to voter yet: %w", err))
	case !response.IsVoter:
		j.reportSpare(response.Settings)
		return nil
	}
	j.member.awaitPromotion(ctx)
	// A voter that returns may find no quorum, and without one the cluster sends no keys.
	if response.SendsKeys && !last.IsVoter {
		j.awaitKeys(ctx)
	}
	return j.report(ctx)
}

// awaitKeys waits until the new voter has the CA keys, so that it can be the survivor of a recovery as soon as the command ends.
func (j *join) awaitKeys(ctx context.Context) {
	const timeout, interval = 10 * time.Second, 50 * time.Millisecond
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for !j.data.has(pki.KeysFile) {
		if clock.Sleep(ctx, interval) != nil {
			j.Printf("Warning: this host has not received the CA keys. If the cluster's keys are sealed, "+
				"its service needs the credential %s. \"kvctl cluster authority\" lists the signers.", pki.Credential)
			return
		}
	}
}

// show prints the plan if it gives something up or --ask was given. It validates the token first, so
// that the user does not confirm a join that must fail.
func (j *join) show(ctx context.Context) (asks bool, err error) {
	asksForChanges := j.options.Ask && j.config.hasChanges()
	switch {
	case j.options.DryRun:
		return false, j.dryRun(ctx)
	case j.replacement != nil:
		j.showReplacement()
		if j.options.Ask {
			j.showChanges()
		}
		return true, nil
	case j.reset == nil && !asksForChanges:
		return false, nil
	}
	if err := j.request.check(ctx, j.reset == nil); err != nil {
		return false, err
	}
	if j.reset == nil {
		j.showChanges()
	} else {
		j.showReset()
	}
	return true, nil
}

func (j *join) showReset() {
	j.Printf("This host already has its own single-member cluster. To join another cluster, this command will:")
	j.reset.show()
}

// prepare prepares the data directory for a member of the token's cluster.
func (j *join) prepare(ctx context.Context) error {
	if err := j.clearData(ctx); err != nil {
		return err
	}
	if j.reset != nil {
		if err := j.reset.run(ctx); err != nil {
			return err
		}
	}
	hasLostKey := j.hasData() && j.usesBuiltinCA() && !j.data.hasKey()
	if hasLostKey && j.member.isRunning() {
		// The running member would still present the lost key when the cluster connects back.
		if err := j.supervisor.stopForLostKey(ctx, j.setup); err != nil {
			return err
		}
	}
	return j.data.prepare(ctx, j.service)
}

// sendFirst repeats the join request until the cluster has issued this host's certificates. The
// cluster connects back to a host that it does not know yet, so the command listens on the peer
// address meanwhile. If the cluster may already know the host, sendFirst first tries without
// listening, to avoid taking the port from a member that is starting.
func (j *join) sendFirst(ctx context.Context) (*pki.JoinResponse, error) {
	wasAdded := j.data.has(bootstrap.RejoinFile)
	isReturning := j.hasData() && !j.config.moved() && j.request.client.Certificate != nil
	if wasAdded || isReturning {
		if response, err := j.request.send(ctx); !isRejection(err) || j.isServing() {
			return response, err
		}
	}
	stop, err := j.request.serveIdentity(ctx)
	if err == nil {
		defer stop()
	} else if !j.member.isRunning() {
		return nil, err
	}
	return j.request.send(ctx)
}

// isCompleteDespite reports whether err rejects a token that this host no longer needs.
func (j *join) isCompleteDespite(ctx context.Context, err error) bool {
	return isRejection(err) && !j.config.hasChanges() && j.isVoter(ctx)
}

// isVoter reports whether this host is already a voting member of the token's cluster.
func (j *join) isVoter(ctx context.Context) bool {
	if j.unlisted || !j.request.matchesTrustedCA() || !j.isServing() {
		return false
	}
	// The preview may have gone unanswered during planning, and the local member may vote in another cluster.
	preview, err := j.request.preview(ctx, true)
	isUnanswered := err != nil && !isRejection(err)
	isElsewhere := preview != nil && isUnlisted(preview)
	if isUnanswered || isElsewhere {
		return false
	}
	_, self, _ := j.member.members(ctx) // On error, self is nil.
	return self != nil && !self.IsLearner
}

// install stores the cluster's response, writes the settings and starts the member.
func (j *join) install(ctx context.Context, response *pki.JoinResponse) error {
	if err := j.stopWaitingService(ctx); err != nil {
		return err
	}
	if err := j.store(response); err != nil {
		return err
	}
	inherited := j.inheritLate(response.Settings)
	if !j.options.Ask || j.reset != nil {
		j.showChanges()
	} else if inherited != nil {
		j.Printf("The cluster shares these settings, so they are also added: %q", inherited)
	}
	if !j.hasData() && !j.configured() {
		j.Printf("To undo this, run \"kvctl member remove %s\" and then \"%s\".", response.Member, j.options.resetCommand())
	}
	if err := j.allowBackup(ctx); err != nil {
		return err
	}
	if err := j.commitSettings(joinedComment); err != nil {
		return err
	}
	if !response.IsVoter {
		j.warnOfClosedPorts(ctx, response.Cluster)
		return j.start(ctx, j.options.Wait)
	}
	if err := j.start(ctx, quorumTimeout); !errors.Is(err, errStarting) {
		return err
	}
	// This member may not become ready until the other members are running again. j.report explains
	// this to the user.
	return nil
}

// stopWaitingService stops a service that runs without data, as it does while auto-rejoin waits. That
// process would otherwise become the new member with the settings that it has read at its start.
func (j *join) stopWaitingService(ctx context.Context) error {
	if j.hasData() || !slices.Contains([]string{"activating", "active"}, j.supervisor.state(ctx)) {
		return nil
	}
	return j.supervisor.stop(ctx)
}

// store writes the certificates and, for a member without data, the rejoin file that directs its
// first start.
func (j *join) store(response *pki.JoinResponse) (err error) {
	switch {
	case !j.usesBuiltinCA():
	case j.hasData():
		err = j.data.host().Refresh(response.Certificates, time.Now())
	default:
		err = j.data.host().Write(response.Certificates)
	}
	if err != nil || j.hasData() {
		return err
	}
	// The membership may change before this member starts. The member list therefore goes into the
	// rejoin file, which every run rewrites, instead of the configuration.
	rejoin := &bootstrap.Rejoin{Member: response.Member, Name: j.options.Name, Promote: !j.spare, Command: "kvd cluster join"}
	rejoin.Cluster = seedsOf(response.Cluster)
	return rejoin.Write(j.data.path)
}

// report prints the state of the cluster and the next step.
func (j *join) report(ctx context.Context) (err error) {
	if j.mustServe {
		if err := j.awaitServing(ctx); err != nil {
			return withRepeatHint(fmt.Errorf("the member has not joined the cluster: %w", err))
		}
	}
	if j.config.moved() { // If there is no quorum now, the member updates its peer URL later.
		err = j.member.updatePeerURL(ctx, j.options.peerURL())
	}
	var state *clusterState
	if err == nil {
		state, err = j.member.clusterState(ctx)
	}
	if err == nil && j.isSeparateCluster(memberlist.Convert(state.members), member.ID(state.self)) {
		return fmt.Errorf("the member on this host runs in another cluster than the token's; "+
			"to give up its data, run %q, and then this command again", j.options.resetCommand())
	}
	if j.wasSetUp {
		j.Printf(alreadySetUp)
	}
	j.Printf(isMember)
	j.reportTieBreaker()
	if err != nil {
		j.Printf("The cluster has no quorum yet (%v).\n"+
			"Next: run \"kvctl doctor\" to see which members are missing. Start them, or run this command on their hosts.", err)
		return nil
	}
	state.checkLinks(ctx, j.Console, j.config.Config)
	j.Printf("%s\n%s", state, state.next(j.usesBuiltinCA()))
	return nil
}
