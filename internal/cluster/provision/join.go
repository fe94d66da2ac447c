package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/config"
	"kvd/internal/doctor/notice"
	"kvd/internal/pki"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/state/member"
)

// A join consists of these steps:
//
//	member     creates a token         dataDirectory.createToken, or "kvctl cluster invite"
//	this host  plans                   joinAction: new member, replacement, returning member, or migration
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
	// newMemberErr is why the token admits no new member. It is set only if the host has data.
	newMemberErr error
	// wasSetUp is true if the command found nothing to change.
	wasSetUp bool
}

// joinAction checks that this host can become a member of the token's cluster, and returns the
// action that makes it one.
func joinAction(ctx context.Context, s setup, token pki.Token) (action, []error) {
	o := s.options
	request := &joinRequest{Console: s.Console, data: s.data, token: token, name: o.Name, peerURL: o.peerURL(), external: o.external}
	j := &join{setup: s, request: request, spare: o.Spare}
	trusted, err := s.data.read(pki.TLSDirectory, pki.MembersCAFile)
	if err != nil {
		return nil, []error{err}
	}
	preview, err := j.preview(ctx)
	isDataUnchecked := s.hasData() && err != nil && !isRejection(err)
	sameCA := token.MatchesCA(trusted)
	if preview != nil {
		if !j.spare && s.config.Healing.Spare {
			j.spare = !j.hasVoteToReclaim(ctx, preview)
		}
		j.listed = preview.Members
		j.unlisted = isUnlisted(preview)
		r := j.newReplacement(ctx, preview, sameCA)
		hasForeignCA := trusted != nil && !sameCA && s.usesBuiltinCA()
		isEmpty := !s.hasData() && s.data.damage == nil && !hasForeignCA
		hasPredecessor := r.Replaces != 0 || o.mode == modeRejoin
		if err := j.checkOldCluster(ctx, r); err != nil {
			return nil, []error{err}
		}
		if r.reason != "" && j.newMemberErr != nil {
			return failedRequest(fmt.Errorf("this host cannot join with its data, because %s; "+
				"it cannot join as a new member either: %w", r.reason, j.newMemberErr)), nil
		}
		if r.reason != "" || isEmpty && hasPredecessor {
			return j.run, j.planReplacement(r)
		}
	}
	switch {
	case s.data.damage != nil:
		return nil, []error{err, s.data.damage}
	case o.mode == modeRejoin && s.member.isRunning():
		return nil, []error{errHealthy}
	case o.mode == modeRejoin:
		return nil, []error{err, errors.New(`nothing was changed: the cluster cannot replace this member; ` +
			`run "kvctl cluster invite" on another host, and then "kvd cluster join TOKEN" on this host`)}
	case !j.unlisted && j.isClone():
		return nil, []error{errClone}
	}
	run, problems := j.planOrdinary(ctx, trusted)
	if isDataUnchecked {
		return failedRequest(err), problems
	}
	isReplaceable := preview != nil && s.hasData() && preview.Replaces == s.data.member && preview.Obstacle == ""
	if isReplaceable && !o.NoStart {
		run = j.orReplace(run)
		j.mustServe = true
	}
	return run, problems
}

// planOrdinary plans a join that replaces no member. trusted holds the CAs that the host trusts.
func (j *join) planOrdinary(ctx context.Context, trusted []byte) (action, []error) {
	s := j.setup
	o := j.options
	token := j.request.token
	hasData := j.hasData()
	// A malformed token has no addresses. It is reported separately, and must not count as a CA
	// mismatch.
	otherCA := token.Addresses != nil && !token.MatchesCA(trusted) && o.external == nil
	switch {
	case !hasData && trusted != nil && otherCA:
		return nil, append(j.planNew(), j.errOccupied("the certificates of another cluster", "them"))
	case !hasData:
		return j.run, j.planNew()
	case (otherCA || j.unlisted) && len(s.knownMembers(ctx)) == 1:
		return j.run, j.planReplace(ctx)
	case s.checkRoleUnchanged() != nil:
		return nil, s.checkRoleUnchanged()
	case s.configured():
		return j.planReturn(otherCA)
	case o.external != nil: // The cluster checks which member the data belongs to.
		return j.run, j.planNew()
	// The settings were lost, for example by purging the package.
	case trusted != nil && !s.config.Given("listen-peer-urls"):
		return j.run, j.planNew()
	case s.member.isRunning():
		return planMigrationJoin(s, j.request)
	case trusted != nil && !otherCA: // A migration was interrupted.
		return nil, []error{fmt.Errorf("the member in %s is partway through migrating to the cluster's certificates and "+
			"is not running; start it and run this command again", s.data.path)}
	}
	return nil, []error{j.errOccupied("the data of a member of another cluster, "+
		"or of a member of this cluster that must be started first", "it")}
}

func (j *join) errOccupied(what, pronoun string) error {
	return fmt.Errorf("%s contains %s; run %q to move %s aside, or choose another data-dir",
		j.data.path, what, j.options.resetCommand(), pronoun)
}

// planNew plans the join of a host that has no cluster settings or no data.
func (j *join) planNew() []error {
	if j.hasMoved() {
		return append(j.options.checkAddress(), j.planMove()...)
	}
	settings := slices.Concat(j.memberSettings(), []config.Setting{existingState}, j.options.roleSettings())
	return append(j.options.checkAddress(), j.planSettings(settings)...)
}

// planReplace plans the join of a host that has its own single-member cluster. Only an interactive
// user may decide to abandon that cluster.
func (j *join) planReplace(ctx context.Context) []error {
	if !j.Interactive() {
		return []error{j.errOccupied("the data of a single-member cluster that was bootstrapped on this host or recovered on it", "it")}
	}
	var err error
	j.reset, err = newReset(ctx, j.setup)
	if err != nil {
		return []error{err}
	}
	j.config.Config = j.reset.after
	j.data.member = 0
	return j.planNew()
}

// planReturn plans the join of a host that was provisioned before. Either the earlier command was
// interrupted, or the cluster rejects the host's certificate. The cluster decides whether the host
// is one of its members.
func (j *join) planReturn(otherCA bool) (action, []error) {
	if j.hasMoved() {
		return j.run, append(j.planMove(), j.options.checkAddress()...)
	}
	missing, differing := j.config.Diff(append(j.memberSettings(), existingState), config.Reject)
	migrated := len(missing)+len(differing) > 0
	needsMigration := (otherCA || migrated) && j.usesBuiltinCA()
	if needsMigration && j.member.isRunning() && j.data.hasKey() {
		return planMigrationJoin(j.setup, j.request)
	}
	j.request.peerURL = withTLS(j.config.Advertise.Peer)[0]
	return j.run, j.planSettings(nil)
}

func (j *join) run(ctx context.Context) error {
	if j.options.DryRun {
		return j.dryRun(ctx)
	}
	j.wasSetUp = len(j.remainingSteps(ctx)) == 0
	if err := j.confirmPlan(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, j.options.Wait)
	defer cancel()
	if err := j.prepare(ctx); err != nil {
		return err
	}
	if err := j.request.open(); err != nil {
		return err
	}
	response, err := j.sendFirst(ctx)
	if j.isCompleteDespite(ctx, err) {
		return j.report(ctx)
	}
	if err != nil {
		return j.request.abandon(err)
	}
	if err := j.install(ctx, response); err != nil {
		return withRepeatHint(err)
	}
	// Print this warning last, because users read the last lines.
	defer j.warnOfMissingBackup(response.Settings)
	if j.options.NoStart && (j.config.stale || !j.member.isRunning()) {
		j.askForStart()
		return nil
	}
	return j.awaitRole(ctx, response)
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
		return errors.New(notice.Undersized)
	case err != nil && j.spare:
		return withRepeatHint(fmt.Errorf("the spare has not received the cluster's data yet: %w", err))
	case err != nil:
		return withRepeatHint(fmt.Errorf("the member has not been promoted to voter yet: %w", err))
	case !response.IsVoter:
		j.reportSpare(response.Settings)
		return nil
	}
	j.member.awaitPromotion(ctx)
	return j.report(ctx)
}

// confirmPlan asks for confirmation if the plan abandons a cluster or --ask was given. It validates
// the token first, so that the user does not confirm a join that must fail.
func (j *join) confirmPlan(ctx context.Context) error {
	if j.replacement != nil {
		return j.confirmReplacement(ctx)
	}
	asksForChanges := j.options.Ask && j.config.hasChanges()
	if j.reset == nil && !asksForChanges {
		return nil
	}
	if err := j.request.check(ctx, j.reset == nil); err != nil {
		return err
	}
	if j.reset == nil {
		j.showChanges()
		return j.Confirm()
	}
	j.showReset()
	return j.reset.confirm(ctx)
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
		if j.options.NoStart {
			return fmt.Errorf("%s is missing, but the running member still uses that key; "+
				"stop the member and run this command again", j.data.tlsPath(pki.KeyFile))
		}
		if err := j.awaitRestartLock(ctx); err != nil {
			return err
		}
		if err := j.service.stop(ctx); err != nil {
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
	if err := j.adoptBackup(ctx, response); err != nil {
		return err
	}
	inherited := j.inheritCompaction(response.Settings)
	if inherited != nil {
		if err := j.data.shareCompaction(); err != nil {
			return err
		}
	}
	inherited = append(inherited, j.inheritSelfHealing(response.Settings)...)
	if !j.options.Ask || j.reset != nil {
		j.showChanges()
	} else if inherited != nil {
		j.Printf("The cluster shares these settings, so they are also added: %q", inherited)
	}
	if !j.hasData() && !j.configured() {
		j.Printf("To undo this, run \"kvctl member remove %s\" and then %q.", response.Member, j.options.resetCommand())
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
	if j.options.NoStart || j.hasData() || !slices.Contains([]string{"activating", "active"}, j.service.state(ctx)) {
		return nil
	}
	return j.service.stopWithSockets(ctx)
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
	for _, peer := range response.Cluster {
		rejoin.Cluster = append(rejoin.Cluster, bootstrap.Seed(peer))
	}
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
