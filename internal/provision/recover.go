package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/procedure"
	"kvd/internal/config"
	"kvd/internal/pki"
)

// recovery runs "kvd cluster recover", which makes the local member the only member of its cluster.
// It also holds the steps that it shares with the type restoration.
//
// The command does not edit the member's data. It stops the member and starts it with a request,
// for which it repeats the check of the other members. An interrupted command therefore either
// has had no effect, or has left a single-member cluster, with which the next run continues.
type recovery struct {
	setup
	recoveryFacts // the basis of the plan that is being shown or carried out
	claim         claim
	quietTargets  []string // the backup targets that this command has watched without seeing an upload
}

// Recover runs "kvd cluster recover" without --from. It returns a PlanError if it shows no plan.
// After a failure or an interruption, it is safe to run it again.
func Recover(ctx context.Context, o *Options, c Console) error {
	r, err := newRecovery(o, c)
	defer r.data.close()
	if err == nil {
		err = r.planAddress()
	}
	if err != nil {
		return PlanError{withRootHint(err)}
	}
	return withRootHint(r.run(ctx))
}

// newRecovery inspects the host. The caller must close the data directory even if newRecovery
// fails.
func newRecovery(o *Options, c Console) (*recovery, error) {
	o.route = defaultRouteAddress
	if err := o.adaptToHost(); err != nil {
		return &recovery{setup: setup{data: &dataDirectory{}}}, err
	}
	o.NoStart = o.NoStart || !hasSystemctl()
	s, err := inspect(o, c)
	r := &recovery{setup: s}
	if err != nil && !errors.Is(err, errUnreadableWAL) {
		return r, err
	}
	o.defaultsFromConfig(s.config.Config)
	return r, errors.Join(o.complete()...)
}

// planAddress plans to replace the configured address if the host has lost it, or if --address names
// another.
func (r *recovery) planAddress() error {
	c, o := r.config, r.options
	old := configuredAddress(c.Config)
	if old == "" || !o.Given("address") && !lostAddress(c.Config) {
		return nil
	}
	if err := o.findAddress(r.Console, true); err != nil || o.Address == old {
		return err
	}
	if c.path == "" {
		return fmt.Errorf("nothing was changed: the member's variables have the address %s; change it to %s there", old, o.Address)
	}
	c.oldAddress = old
	_, move := c.AtAddress(old, o.Address)
	return errors.Join(append(c.plan(move, config.Overwrite), o.checkAddress()...)...)
}

// usesTokens reports whether hosts join this cluster with a token.
func (r *recovery) usesTokens() bool { return r.configured() || r.data.has(pki.KeysFile) }

// joinAdvice tells the user how this host joins a cluster that runs on other hosts.
func (r *recovery) joinAdvice(l localState) string {
	if r.usesTokens() {
		return `run "kvctl cluster invite" there and "echo TOKEN | kvd cluster join -" here`
	}
	if l.id == 0 && len(r.configuredMembers()) == 0 { // A new host does not know the kind of cluster.
		return `run "kvctl cluster invite" there and "echo TOKEN | kvd cluster join -" here (with static configuration, ` +
			`set up kvd.toml and run "kvd member rejoin")`
	}
	return `run "kvd member rejoin" here`
}

// checkSurvivor asks the other members, and returns an error unless quorum is lost and this member
// has the best data that is left.
func (r *recovery) checkSurvivor(ctx context.Context) error {
	r.recoveryFacts = r.observeSurvivor(ctx, r.local)
	return cmp.Or(ctx.Err(), r.decideRecovery())
}

func (r *recovery) observeSurvivor(ctx context.Context, l localState) recoveryFacts {
	f := recoveryFacts{local: l}
	if f.isRecovered() {
		return f
	}
	f = r.observe(ctx, l, nil)
	if len(f.others.Live()) == 0 {
		f.backups = r.watchOwnBackups(ctx, l)
	}
	return f
}

// recoverySteps are the steps of a recovery or a restore. Each has only one course of action, so its plan
// consists of the facts that allow it.
type recoverySteps = procedure.Steps[recoveryFacts, recoveryFacts]

func (r *recovery) run(ctx context.Context) error {
	defer r.claim.release()
	isShown := false
	err := recoverySteps{
		Observe: func(ctx context.Context) (recoveryFacts, error) {
			l, err := r.readLocalState(ctx)
			if err != nil {
				return recoveryFacts{}, err
			}
			return r.observeSurvivor(ctx, l), nil
		},
		Decide: func(f recoveryFacts) (recoveryFacts, error) { return f, f.withMemberState(f.decideRecovery()) },
		Confirm: func(f recoveryFacts) (bool, error) {
			r.recoveryFacts = f
			isShown = true
			return true, r.confirm(ctx)
		},
		Covers: recoveryFacts.covers,
		Act: func(ctx context.Context, f recoveryFacts) error {
			r.recoveryFacts = f
			if r.mustRestart() {
				if err := r.prepareStart(ctx); err != nil {
					return err
				}
			}
			return r.startAsSoleMember(ctx)
		},
		Verify: func(ctx context.Context, _ recoveryFacts) error {
			return r.finish(ctx, r.others.RunningIn(r.local.cluster))
		},
	}.Run(ctx)
	if err != nil && !isShown {
		return PlanError{err}
	}
	return err
}

func (r *recovery) mustRestart() bool { return !r.isRecovered() || r.config.hasChanges() }

func (r *recovery) confirm(ctx context.Context) error {
	switch {
	case r.local.isPending:
		r.Printf("This host has the restored cluster %s, which has not started yet.", r.local.cluster)
		r.showOthers()
		r.Printf("This command lets it start. Any writes that the earlier members have accepted since the restore are left behind.")
	case r.local.isSoleMember():
		r.Printf("This host already has the only member of cluster %s.", r.local.cluster)
	default:
		r.showPlan()
	}
	if r.hasCorruptAlarm(ctx, r.local) {
		r.Printf("Warning: this member has a CORRUPT alarm, so its data may be damaged. Prefer another survivor, or a backup (--from).\n" +
			"This command does not clear the alarm.")
	}
	r.showChanges()
	r.showNewCA()
	if r.mustRestart() || r.lacksCAKeys() {
		return r.Confirm()
	}
	return nil
}

const splitBrainWarning = "A host that does not respond may only be cut off from this one. If such hosts still have quorum, they\n" +
	"keep serving as a separate cluster (split brain), and you must later discard the writes of one side."

func (r *recovery) showPlan() {
	r.Printf("Cluster %s has no quorum.\n  this member: its log ends at %s", r.local.cluster, r.local.log)
	r.showOthers()
	r.Printf("This command will:\n  - restart this member as the only member of the cluster, with its whole log\n" +
		"  - remove all other members; those that still run will exit, and their hosts must join again\n" +
		"  - raise the revision and compact the history, so that clients that watch keys read them again")
	r.Printf("Writes that the other members committed without this one are lost. If a stopped member still has its\n" +
		"data, cancel and start it, or run this command on its host to see where its log ends.")
	r.Printf(splitBrainWarning)
	r.warnOfNewerBackup()
}

// lacksCAKeys reports whether the cluster uses the built-in CA, but this host is not a signer.
func (r *recovery) lacksCAKeys() bool { return r.configured() && !r.data.has(pki.KeysFile) }

func (r *recovery) showNewCA() {
	if r.lacksCAKeys() {
		r.Printf("This host does not hold the CA keys, so a new CA will be created. " +
			"Every client will need the new ca.crt;\n" +
			"see \"Lost CA keys\" in the disaster recovery guide. " +
			"If a surviving host has the directory authority, run this command there instead.\n" +
			"Before a failed host returns, disable its service or wipe it. " +
			"It does not trust the new CA, so it may not learn of its removal.")
	}
}

// prepareStart stops the member, checks the other members again, and writes the settings.
func (r *recovery) prepareStart(ctx context.Context) error {
	if err := r.stopMember(ctx); err != nil {
		return withRepeatHint(err)
	}
	r.claimPort(ctx)
	var err error
	r.local.log, err = logEnd(r.data.layout.Paths()) // The member may have run since the plan was made.
	if err != nil {
		return withRepeatHint(err)
	}
	if err := r.checkAgain(ctx, r.checkSurvivor); err != nil {
		return err
	}
	return withRepeatHint(r.commitSettings())
}

// startAsSoleMember starts the member with a request to remove any others. Only --no-start leaves that request behind.
func (r *recovery) startAsSoleMember(ctx context.Context) error {
	paths := r.data.layout.Paths()
	switch {
	case r.isRecovered():
		return r.startService(ctx)
	case !r.supervisor.isManual() && !r.local.isPending: // A restored member must keep its request even if the start fails.
		return paths.RequestForceDuring(func() error { return r.startService(ctx) }, r.ownURLs...)
	}
	if err := paths.RequestForce(r.ownURLs...); err != nil {
		return withRepeatHint(err)
	}
	r.showRequestLifetime()
	return r.startService(ctx)
}

func (r *recovery) showRequestLifetime() {
	if r.supervisor.isManual() {
		r.Printf("The recovery takes effect if the member starts within %.0f minutes. After that, run this command again.",
			bootstrap.RequestLifetime.Minutes())
	}
}

// stopMember stops the service and its sockets, which would start it again.
func (r *recovery) stopMember(ctx context.Context) error {
	if r.supervisor.isManual() {
		if r.local.running {
			return errors.New("the member is running; " + r.wording.howToStop)
		}
		return nil
	}
	r.Printf("Stopping the service.")
	if err := r.supervisor.stop(ctx); err != nil {
		return err
	}
	r.local.running = false
	old, err := bootstrap.Inspect(r.data.layout) // This fails if a member still runs outside the service.
	if err == nil {
		old.Release()
	}
	return err
}

// commitSettings writes the planned settings. On a signer whose address has changed, it first issues
// certificates for the new address.
func (r *recovery) commitSettings() error {
	if r.config.moved() && r.configured() && !r.lacksCAKeys() {
		if err := (creation{r.setup}).createCA(); err != nil {
			r.Printf("The certificates for the new address will be issued by the running member (%v).", err)
		}
	}
	return r.config.commit(createdComment)
}
