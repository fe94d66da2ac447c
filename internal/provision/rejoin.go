package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/procedure"
	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/pki"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
)

// cluster is the part of the cluster's API that a rejoin uses. Its methods return the errors of
// etcd's client.
type cluster interface {
	replace.Changer
	// members returns the member list. It needs quorum.
	members(ctx context.Context) (member.ClusterID, []member.Member, error)
	// survey needs quorum. It probes the members, except those for which isLocal returns true, which
	// count as down.
	survey(ctx context.Context, isLocal func(member.Member) bool) (survey.Cluster, error)
	// afterAddition returns the member list in the response to the last addition. A separate request for
	// the list would fail if the new member were needed for quorum.
	afterAddition() []member.Member
	// past asks the members what their cluster has been through.
	past(ctx context.Context, members []member.Member) clusterPast
	// listens reports whether any of the URLs accepts connections.
	listens(ctx context.Context, urls []string) bool
}

// rejoin runs "kvd member rejoin". Each step checks what is already in place, so an interrupted run
// can be repeated.
type rejoin struct {
	Printer
	self        identity
	options     RejoinOptions
	cluster     cluster
	supervisor  supervisor
	running     bool                 // the service is running the member
	serving     bool                 // that member has also finished starting
	old         *bootstrap.OldMember // holds no lock while the member is running
	initial     []member.Member      // the names and peer URLs in initial-cluster
	local       localMember
	maxLearners int
	autopilot   bool // spares do not count toward maxLearners
	spare       bool // the option spare
	tieBreaker  bool
	dataDir     string
	walDir      string
	confirmed   func() (bool, error)
	now         func() time.Time

	record      survey.Record // the last one seen
	recordSince time.Time
	isStale     bool      // an observation has already used self, old, running and serving
	newID       member.ID // the member that apply has added
	// reinspect reads the local member again. It may be nil.
	reinspect func(context.Context) error
	// mayLeave returns an error if the cluster of the local data is still in use. next holds the
	// members of the cluster to join. It may be nil.
	mayLeave func(ctx context.Context, next []member.Member) error
}

func (r *rejoin) run(ctx context.Context) error {
	withHint := func(err error) error {
		if needsLogin(err) {
			return err
		}
		return withRepeatHint(err)
	}
	return procedure.Steps[rejoinFacts, rejoinPlan]{
		Observe: r.observe,
		Decide: func(f rejoinFacts) (rejoinPlan, error) {
			p, err := r.plan(f)
			return p, withAdvice(err)
		},
		Confirm: func(p rejoinPlan) (bool, error) {
			r.printPlan(p)
			if r.options.DryRun {
				r.Printf(dryRunEnded)
				return false, nil
			}
			return true, r.confirm()
		},
		Covers: rejoinPlan.covers,
		Act:    func(ctx context.Context, p rejoinPlan) error { return withHint(r.apply(ctx, p)) },
		Verify: func(ctx context.Context, p rejoinPlan) error { return withHint(r.verify(ctx, p.promote)) },
	}.Run(ctx)
}

// observe inspects the host and the cluster. It waits for transient obstacles to pass.
func (r *rejoin) observe(ctx context.Context) (f rejoinFacts, err error) {
	if r.isStale && r.reinspect != nil {
		if err := r.reinspect(ctx); err != nil {
			return f, err
		}
	}
	r.isStale = true
	if err := r.old.MaySetAside(); err != nil {
		return f, fmt.Errorf("nothing was changed, because the old data cannot be moved aside: %w", err)
	}
	_ = r.retry(ctx, func() error { // The decision reports an obstacle that remains.
		f, err = r.gather(ctx)
		if err != nil {
			return err
		}
		_, obstacle := r.plan(f)
		return obstacle
	})
	return f, withAdvice(err)
}

func (r *rejoin) gather(ctx context.Context) (f rejoinFacts, err error) {
	f.cluster, err = r.survey(ctx)
	if err != nil {
		return f, err
	}
	all := f.cluster.Members.Membership()
	f.earlier, _ = bootstrap.ReadRejoin(r.dataDir) // nil on error
	_, isListed := f.cluster.Members.Find(r.self.ID)
	hasOwnIDs := isListed && !r.isForeign(f.cluster.ID, all)
	if r.self.ID != 0 && (!hasOwnIDs || r.isForgotten(f)) {
		f.past = r.cluster.past(ctx, r.elsewhere(f.cluster.Members.Where(survey.Member.IsUp).Membership()))
	}
	if r.mayLeave != nil && !hasOwnIDs {
		f.leaveErr = r.mayLeave(ctx, all)
	}
	f.update, f.updateErr = r.planUpdate(ctx, all)
	return f, nil
}

// elsewhere omits the member at this host's peer URLs, because a connection could start it.
func (r *rejoin) elsewhere(all []member.Member) []member.Member {
	return slices.DeleteFunc(slices.Clone(all), func(m member.Member) bool { return r.self.isAt(&m) })
}

// survey surveys the cluster. It does not connect to this host's socket units, which would start the member.
func (r *rejoin) survey(ctx context.Context) (survey.Cluster, error) {
	c, err := r.cluster.survey(ctx, func(m member.Member) bool {
		isOwn := m.ID == r.self.ID || m.Name == r.self.Name || r.self.isAt(&m)
		return isOwn && !r.supervisor.isManual() && r.self.isLocal(ctx, m.PeerURLs)
	})
	if c.Record != r.record {
		r.record = c.Record
		r.recordSince = r.now()
	}
	c.RecordAge = r.now().Sub(r.recordSince)
	return c, err
}

// confirm returns nil if the plan that was just printed may be carried out.
func (r *rejoin) confirm() error {
	if r.options.Yes {
		return nil
	}
	if yes, err := r.confirmed(); err != nil || !yes {
		return errors.Join(errors.New("canceled; nothing was changed"), err)
	}
	return nil
}

// apply carries out the plan. The order matters. The member is removed from the cluster before it
// is stopped, so that hosts that rejoin at the same time cannot take the quorum away together. The
// rejoin file is written before the data is moved, so that a start never finds an empty directory
// without it.
func (r *rejoin) apply(ctx context.Context, p rejoinPlan) error {
	if m := p.update; m != nil {
		if err := r.cluster.Change(ctx, member.Change{Type: raftpb.ConfChangeUpdateNode, ID: m.ID, Member: *m}); err != nil {
			return withAdvice(fmt.Errorf("change the peer URL of %s: %w", m.Name, err))
		}
	}
	all, err := r.change(ctx, p)
	if err != nil {
		return withAdvice(err)
	}
	added, _ := member.Report{Members: all}.At(p.request.New.PeerURLs)
	r.newID = added.ID
	next := &bootstrap.Rejoin{Member: r.newID, Name: r.self.Name, Promote: p.promote}
	next.Cluster = seedsOf(pki.PeersOf(all, r.newID, r.self.Name))
	if err := next.Write(r.dataDir); err != nil {
		return err
	}
	if err := r.setDataAside(); err != nil {
		return err
	}
	return r.supervisor.start(ctx, startTimeout, func() (restart bool, err error) {
		r.old.Release()
		return false, nil
	})
}

// stop stops the service, if there is one, and locks the data that it leaves.
func (r *rejoin) stop(ctx context.Context) error {
	if r.supervisor.isManual() {
		return nil
	}
	if err := r.supervisor.stop(ctx); err != nil {
		return err
	}
	r.old.Release()
	old, err := bootstrap.Inspect(bootstrap.Options{DataDir: r.dataDir, WALDir: r.walDir})
	if err != nil {
		return err
	}
	r.old = old
	return nil
}

// verify waits until the new member has started, unless the administrator starts it. If promote is
// set, it also waits until that member is a voter.
func (r *rejoin) verify(ctx context.Context, promote bool) error {
	id := r.newID
	if r.supervisor.isManual() {
		r.Printf("Done. Start kvd now. It will join as member %s and fetch the data.", id)
		if promote {
			r.Printf("It is promoted to voter once it has caught up; check with 'kvctl member list'.")
		}
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		_, all, err := r.cluster.members(ctx)
		self, _ := member.Report{Members: all}.Member(id)
		awaitsPromotion := promote && self.Learner
		if self.Started() && !awaitsPromotion {
			if promote {
				r.local.awaitPromotion(ctx)
			}
			r.Printf("Done. This host has rejoined the cluster as member %s.", id)
			return nil
		}
		if clock.Sleep(ctx, joinPollInterval) != nil {
			return errors.Join(fmt.Errorf("member %s has started, but has not caught up yet; check with 'kvctl member list'", id), err)
		}
	}
}

// change makes the changes to the cluster, and stops the service before the addition. It returns the
// member list with the new member. Each attempt plans anew, because a failed step
// may have had its effect.
func (r *rejoin) change(ctx context.Context, p rejoinPlan) (all []member.Member, err error) {
	report := func(s replace.Step) {
		switch s.Kind {
		case replace.Remove:
			r.Printf("Removed member %s.", s.Member.ID)
		case replace.Add:
			all = r.cluster.afterAddition()
			added, _ := member.Report{Members: all}.At(s.Member.PeerURLs)
			r.Printf("Added it again, as member %s.", added.ID)
		default:
		}
	}
	var c survey.Cluster
	err = r.retry(ctx, func() (err error) {
		c, err = r.survey(ctx)
		if err != nil {
			return err
		}
		all = c.Members.Membership()
		steps, obstacle := replace.Plan(c, p.request)
		if obstacle != nil {
			return obstacle
		}
		addition := len(steps)
		if steps.Has(replace.Add) {
			addition--
		}
		if err := replace.Execute(ctx, r.cluster, steps[:addition], report); err != nil {
			return err
		}
		if err := r.stop(ctx); err != nil {
			return err
		}
		err = replace.Execute(ctx, r.cluster, steps[addition:], report)
		if errors.Is(err, rpctypes.ErrTooManyLearners) { // The plan has assumed this host's max-learners.
			return fmt.Errorf("%w; the lowest max-learners of all voters applies, and it is 1 for a voter that is down or runs etcd", err)
		}
		down := c.Members.Without(p.request.Old).Voters().Where(survey.Member.IsDown)
		if len(down) > 0 && errors.Is(err, rpctypes.ErrUnhealthy) {
			return fmt.Errorf("%w; etcd 3.5 adds no member while a voter is down, so start or remove %s, "+
				"or name a kvd member with --endpoints", err, down.Labels())
		}
		return err
	})
	listed := survey.MembersOf(all).IDs()
	corrupt := slices.DeleteFunc(c.Corrupt, func(id member.ID) bool { return id != 0 && !slices.Contains(listed, id) })
	if err == nil && len(corrupt) > 0 {
		r.Printf("The cluster still has a CORRUPT alarm (member %v; 0 means the whole cluster) and rejects requests. "+
			"After replacing all corrupt members, run 'kvctl alarm disarm'.", corrupt)
	}
	return all, err
}

// retry repeats a request for as long as the cluster rejects it for a transient reason, for up to
// RetryFor. The cluster rejects membership changes until its members have been connected for a few
// seconds, and while a previously rejoined member is still a learner.
func (r *rejoin) retry(ctx context.Context, try func() error) error {
	began := r.now()
	first := true
	var err error
	canceled := clock.Backoff{Delay: time.Second}.Retry(ctx, func(time.Duration) (bool, error) {
		err = try()
		limit := r.options.RetryFor
		awaitsAnotherHost := hasCause(err, replace.Busy) || errors.Is(err, rpctypes.ErrLeaseExist) || isOverLearnerLimit(err)
		if !r.supervisor.isManual() && awaitsAnotherHost {
			limit = startTimeout // Another host that rejoins may need as long to catch up.
		}
		transient := awaitsAnotherHost || errors.Is(err, rpctypes.ErrUnhealthy) || errors.Is(err, rpctypes.ErrMemberNotEnoughStarted)
		if !transient || r.now().Sub(began) > limit {
			return false, nil
		}
		if first {
			first = false
			r.Printf("Waiting for up to %v: the cluster does not accept membership changes yet (%v).", limit, err)
		}
		return true, nil
	})
	if canceled != nil {
		return errors.Join(err, canceled)
	}
	return err
}

func hasCause(err error, cause replace.Cause) bool {
	obstacle, ok := errors.AsType[*replace.Obstacle](err)
	return ok && obstacle.Cause == cause
}

func isOverLearnerLimit(err error) bool {
	return hasCause(err, replace.TooManyLearners) || errors.Is(err, rpctypes.ErrTooManyLearners)
}

// seedsOf returns the member list of a rejoin file, which tells the next start how to join the cluster.
func seedsOf(peers []pki.Peer) (seeds []bootstrap.Seed) {
	for _, peer := range peers {
		seeds = append(seeds, bootstrap.Seed(peer))
	}
	return seeds
}

// setDataAside moves the old data aside, and deletes it if --delete was given.
func (r *rejoin) setDataAside() error {
	aside, err := r.old.SetAside(bootstrap.AsideMark + r.old.AsideDate(r.now(), r.dataDir))
	if err != nil {
		return err
	}
	for _, path := range aside {
		if !r.options.Delete {
			r.Printf("The old data is in %s. Delete it when you no longer need it for analysis.", path)
			continue
		}
		if err := datadir.RemoveAll(path); err != nil {
			return fmt.Errorf("delete the old data: %w", err)
		}
		r.Printf("Deleted the old data.")
	}
	return nil
}

// needsLogin reports whether the cluster has rejected a request because it did not come from root.
func needsLogin(err error) bool {
	denials := []error{rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied, rpctypes.ErrUserNotFound}
	return err != nil && slices.ContainsFunc(denials, func(denial error) bool {
		return errors.Is(err, denial) || strings.Contains(err.Error(), rpctypes.ErrorDesc(denial)) // etcd sends some only as text.
	})
}

// withAdvice adds a remedy to the errors that an operator can act on.
func withAdvice(err error) error {
	switch {
	case isOverLearnerLimit(err):
		return fmt.Errorf("%w; promote or remove the other learner first, or, if at least two other voters are running, "+
			"add this member with --voter", err)
	case errors.Is(err, rpctypes.ErrUnhealthy), errors.Is(err, rpctypes.ErrMemberNotEnoughStarted):
		return fmt.Errorf("%w; the change could cause quorum loss; check that the other members are running, and try again", err)
	case needsLogin(err):
		return fmt.Errorf("%w; log in as root with --user root:PASSWORD, or with --user root and the password in %s",
			err, apiclient.PasswordVariable)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, rpctypes.ErrNoLeader), errors.Is(err, rpctypes.ErrTimeout):
		return fmt.Errorf("%w; the other members are unreachable, or have no quorum without this member; "+
			"if quorum is permanently lost, run 'kvd cluster recover' on a surviving host", err)
	}
	return err
}
