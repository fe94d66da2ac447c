package provision

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/procedure"
	"kvd/internal/daemon/record"
	"kvd/internal/state/member"
)

// A PlanError lists the problems that a command has found before it showed its plan.
type PlanError struct{ error }

// Unwrap returns the problems.
func (e PlanError) Unwrap() error { return e.error }

// requestError is a failure or rejection by the cluster. It has a different exit status from a PlanError.
type requestError struct{ error }

// An observation is what create, join or reset has found on the host and in the cluster at one time.
type observation interface {
	// decide is a pure function.
	decide() (decision, error)
	// draft plans and validates the settings that a decision needs. It changes nothing.
	draft(context.Context, decision) (task, []error)
}

// A decision holds what the operator approves, apart from the settings.
type decision struct {
	state    hoststate.State
	route    route
	member   member.ID // the member whose data the host has, or 0
	discards bool      // that data is moved aside
	replaces member.ID // the member to remove from the cluster, or 0
	spare    bool      // a new member is not promoted
	others   string    // the members that may still count on the local one
}

// A route is one of the ways in which a command sets up a host.
type route int

const (
	routeSetUp   route = iota // add the settings that the host lacks
	routeReturn               // renew the certificates of a member that has its settings
	routeMove                 // follow a new address
	routeConvert              // add certificates to a single member
	routeMigrate              // move a running member to a new CA
	routeReissue              // replace the lost certificates of a migrated signer
	routeReplace              // join as a new member, in place of an old one
	routeAbandon              // reset a single-member cluster, and join as a new member
)

// A task carries out a decision.
type task struct {
	// show prints the plan, and reports whether it needs confirmation. It runs on the first observation,
	// and the other functions on the second.
	show   func(context.Context) (asks bool, err error)
	act    action
	verify action // nil if act verifies each of its steps
}

// command runs create, join or reset through package procedure.
type command struct {
	Console
	options *Options
	isReset bool
	observe func(context.Context, setup) (observation, error)

	opened    []*dataDirectory
	wasAsked  bool // a person has confirmed the plan
	isPlanned bool // the first plan was valid
	hasActed  bool
	approved  []string // the changes that were shown; see setup.changes
	task      task
}

// hostPlan is an observation, and what was decided from it.
type hostPlan struct {
	setup    setup
	observed observation
	problems error // with the options
	decision decision
}

// run runs the command. If the situation changes and no person has approved the old plan, it starts
// again, so that a script does not fail because its member is just starting or exiting.
func (c *command) run(ctx context.Context) (err error) {
	defer func() {
		for _, d := range c.opened {
			d.close()
		}
		c.opened = nil
	}()
	const attempts = 3
	for range attempts {
		err = procedure.Steps[hostPlan, hostPlan]{
			Observe: c.inspect,
			Decide:  hostPlan.decide,
			Confirm: func(p hostPlan) (bool, error) { return c.confirm(ctx, p) },
			Covers:  func(approved, current hostPlan) bool { return approved.decision == current.decision },
			Act:     c.act,
			Verify:  c.verify,
		}.Run(ctx)
		if !errors.Is(err, procedure.ErrChanged) || c.wasAsked {
			break
		}
	}
	if _, isRequest := errors.AsType[requestError](err); err == nil || isRequest || c.isPlanned {
		return withRootHint(err)
	}
	return PlanError{err}
}

// inspect completes the options, and observes the host.
func (c *command) inspect(ctx context.Context) (p hostPlan, err error) {
	o := c.options
	p.setup, err = inspect(o, c.Console)
	c.opened = append(c.opened, p.setup.data)
	mayReplace := o.mode != 0 && !errors.Is(err, fs.ErrPermission)
	if errors.Is(err, errUnreadableWAL) && (c.isReset || mayReplace) {
		p.setup.data.damage = err
		err = nil
	}
	if !c.isReset {
		if p.setup.config.Config != nil {
			o.defaultsFromConfig(p.setup.config.Config)
		}
		p.problems = errors.Join(slices.Concat(o.FlagErrors, o.complete())...)
		p.problems = errors.Join(p.problems, o.findAddress(c.Console, err == nil && p.problems == nil))
	}
	if err == nil {
		p.observed, err = c.observe(ctx, p.setup)
	}
	if err != nil {
		return p, errors.Join(p.problems, err)
	}
	return p, nil
}

func (p hostPlan) decide() (_ hostPlan, err error) {
	p.decision, err = p.observed.decide()
	if _, isRequest := errors.AsType[requestError](err); isRequest && p.problems != nil {
		return p, p.problems
	}
	if err != nil {
		return p, errors.Join(p.problems, err)
	}
	return p, nil
}

// draft sets c.task. It reports all problems at once.
func (c *command) draft(ctx context.Context, p hostPlan) error {
	var problems []error
	c.task, problems = p.observed.draft(ctx, p.decision)
	if err := errors.Join(p.problems, errors.Join(problems...)); err != nil || c.isReset {
		return err
	}
	return errors.Join(p.setup.planStartOver(), p.setup.config.checkWritable(), p.setup.checkSockets(ctx))
}

// confirm shows the whole plan, and then asks at most once.
func (c *command) confirm(ctx context.Context, p hostPlan) (bool, error) {
	if err := c.draft(ctx, p); err != nil {
		return false, err
	}
	c.isPlanned = true
	startsOver := p.setup.data.givenUp != ""
	if startsOver {
		c.Printf("%s This command starts over with a new member.", p.setup.data.givenUp)
	}
	asks, err := c.task.show(ctx)
	if err != nil || c.options.DryRun {
		return false, err
	}
	c.approved = p.setup.changes()
	if asks || (startsOver && c.Interactive()) {
		c.wasAsked = !c.options.Yes
		err = c.Confirm()
	}
	return err == nil, err
}

func (c *command) act(ctx context.Context, p hostPlan) error {
	if err := c.draft(ctx, p); err != nil {
		return err
	}
	if !slices.Equal(c.approved, p.setup.changes()) {
		return procedure.ErrChanged
	}
	if !c.isReset {
		if err := p.setup.supervisor.closeIdleSockets(ctx, p.setup.member); err != nil {
			return err
		}
	}
	c.hasActed = true
	return c.task.act(ctx)
}

func (c *command) verify(ctx context.Context, _ hostPlan) error {
	if c.task.verify == nil {
		return nil
	}
	return c.task.verify(ctx)
}

// changes describes the drafted changes to the host, so that two drafts can be compared.
func (s setup) changes() []string {
	all := []string{s.data.path, s.data.givenUp}
	for _, setting := range s.config.planned {
		all = append(all, setting.String())
	}
	slices.Sort(all)
	return all
}

// planStartOver compares the planned member with the service's record. If the record would keep a new
// member from starting, it plans to discard the record.
func (s setup) planStartOver() error {
	planned, err := s.config.preview()
	isJoin := s.options.mode != 0
	if err != nil || s.member.isRunning() || (isJoin && s.hasData()) { // The cluster judges the data of a joining host.
		return nil // writing the configuration reports the error
	}
	err = record.CheckFromOutside(planned)
	conflict, isConflict := errors.AsType[*record.ConflictError](err)
	if !isConflict {
		return withRootHint(err)
	}
	fate := "No data of it is left there."
	if !conflict.DataIsGone() {
		fate = "That data may still exist; it will be neither used nor deleted."
	}
	// A script must not replace a cluster with an empty one because a disk is not mounted.
	mayStartOver := isJoin || conflict.DataIsGone() || s.Interactive()
	if s.hasData() || !mayStartOver {
		return fmt.Errorf("nothing was changed, because the member would not start: %w", conflict)
	}
	s.data.givenUp = fmt.Sprintf("Earlier, %s.\n%s", conflict.Recorded(), fate)
	return nil
}
