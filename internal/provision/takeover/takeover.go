// Package takeover replaces the etcd service of a host with kvd, and puts etcd back. It implements
// "kvd takeover".
//
// [Run] and [Rollback] first inspect the host and the cluster without changing either, and report
// all problems at once. They then switch the host in steps that can each be repeated. DESIGN.md
// describes the files that they write and the state after an interruption.
package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"kvd/internal/base/etcdversion"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/procedure"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
)

// Options configures a takeover, a rollback or the end of a migration.
type Options struct {
	// Credentials are used for the local member's client port. Files that are not set default to
	// the member's own.
	apiclient.Credentials
	Unit            string // etcd's unit; needed only if the host runs several members
	DryRun          bool
	Yes             bool // Console.Confirm returns without asking
	Offline         bool // all members are stopped before kvd starts on any of them
	AcceptPurgeRisk bool // files may stay where a purge of etcd's package deletes them
	// AcceptDivergenceRisk lets kvd run beside an etcd that applies transactions which kvd rejects.
	AcceptDivergenceRisk bool
	// Snapshot is the file that a rollback to etcd 3.4 restores.
	Snapshot string
	// Timeout limits the wait for the new server to become ready.
	Timeout time.Duration
}

// A Console reports progress to the administrator and asks for confirmation.
type Console interface {
	// Printf prints one line.
	Printf(format string, args ...any)
	// Confirm asks whether the changes just shown may be made, and returns an error if not.
	Confirm() error
}

// command is one run of "kvd takeover".
type command struct {
	Options
	Console
}

// Run replaces the host's etcd with kvd, or completes a takeover that was interrupted.
func Run(ctx context.Context, o Options, console Console) error {
	c := command{o, console}
	return c.exclusively(func(r *record) error {
		switch {
		case r == nil:
		case r.Complete:
			return c.reportComplete(ctx, r)
		case !isRunning(ctx, r.Unit):
			return run(ctx, c.resumeSteps())
		case !c.DryRun: // An earlier command was interrupted while etcd was running.
			if err := r.discard(ctx); err != nil {
				return err
			}
		}
		return run(ctx, c.takeoverSteps())
	})
}

// exclusively calls f with the host's record, which is nil if there is none. It keeps other
// takeover commands on the host from running meanwhile.
func (c command) exclusively(f func(*record) error) error {
	if os.Geteuid() != 0 {
		return errors.New("the command reads etcd's process and changes systemd units: run it as root (sudo)")
	}
	if err := mkdirAll(runtimeDir); err != nil {
		return err
	}
	lock, err := datadir.Acquire(runtimeDir)
	if errors.Is(err, datadir.ErrHeld) {
		return errors.New("another \"kvd takeover\" is running on this host; wait until it has finished")
	} else if err != nil {
		return err
	}
	defer lock.Release() //nolint:errcheck // the process is about to exit

	if err := os.RemoveAll(trialDir); err != nil { // A command that was killed may have left it.
		return err
	}
	r, err := readRecord(recordPath)
	if err != nil {
		return err
	}
	if r != nil && c.Unit != "" && unitName(c.Unit) != r.Unit {
		return unchanged(fmt.Errorf("the takeover on this host is of %s, not %s, "+
			"and the command handles only one member per host", r.Unit, unitName(c.Unit)))
	}
	return f(r)
}

// run runs a procedure, and lists the problems if it is rejected before its plan is shown.
func run[Facts, Plan any](ctx context.Context, steps procedure.Steps[Facts, Plan]) error {
	confirm := steps.Confirm
	isShown := false
	steps.Confirm = func(p Plan) (bool, error) {
		isShown = true
		return confirm(p)
	}
	err := steps.Run(ctx)
	if err != nil && !isShown {
		return unchanged(err)
	}
	return err
}

// takeoverSteps take over from a running etcd.
func (c command) takeoverSteps() procedure.Steps[*plan, *plan] {
	var before *member.Hash
	var recent *plan // the first observation, unless a prompt has followed it
	return procedure.Steps[*plan, *plan]{
		Observe: func(ctx context.Context) (*plan, error) { return c.observeEtcd(ctx, recent) },
		Decide:  decideTakeover,
		Confirm: func(p *plan) (bool, error) {
			p.show(c)
			if c.Yes {
				recent = p
			}
			return c.approved()
		},
		Covers: (*plan).covers,
		Act: func(ctx context.Context, p *plan) error {
			if err := p.record.saveOriginals(); err != nil {
				return unchanged(err)
			}
			if c.Offline {
				return c.continueOffline(ctx, p.record)
			}
			c.Printf("Saving a snapshot to %s.", snapshotPath)
			err := c.withCluster(ctx, p.record, func(cc *clusterClient) error {
				if err := cc.connect(ctx); err != nil {
					return err
				}
				return cc.saveSnapshot(ctx, c, snapshotPath)
			})
			if err != nil {
				return unchanged(fmt.Errorf("save a snapshot: %w", err))
			}
			before, err = c.switchUnderLock(ctx, p.record, kvd)
			return err
		},
		Verify: func(ctx context.Context, p *plan) error {
			if c.Offline { // There is no quorum until the command has run on other hosts.
				return nil
			}
			return c.verifySwitch(ctx, p.record, kvd, before)
		},
	}
}

// approved asks whether the changes just shown may be made. A dry run ends here without an error.
func (c command) approved() (bool, error) {
	if c.DryRun {
		c.Printf("All checks passed. This was a dry run.")
		return false, nil
	}
	err := c.Confirm()
	return err == nil, err
}

// resumeSteps complete a takeover that was approved, and then interrupted after etcd had stopped. The
// member is down, so they do not ask again, or wait for the lock or for the other members.
func (c command) resumeSteps() procedure.Steps[*record, *record] {
	return procedure.Steps[*record, *record]{
		Observe: func(ctx context.Context) (*record, error) {
			r, err := readEditedRecord()
			if err == nil && isRunning(ctx, r.Unit) {
				err = procedure.ErrChanged
			}
			return r, err
		},
		Decide: func(r *record) (*record, error) { return r, nil },
		Confirm: func(*record) (bool, error) {
			if c.DryRun {
				c.Printf("The takeover of this member is not complete. Run the command without --dry-run to continue it.")
			}
			return !c.DryRun, nil
		},
		Covers: func(_, current *record) bool { return !current.Complete },
		Act: func(ctx context.Context, r *record) error {
			if r.Offline {
				return c.continueOffline(ctx, r)
			}
			c.Printf("Continuing an interrupted takeover.")
			if err := c.switchTo(ctx, r, kvd, c.Timeout); err != nil {
				return c.putBack(ctx, r, kvd, err)
			}
			return nil
		},
		Verify: func(ctx context.Context, r *record) error {
			if r.Offline {
				return nil
			}
			return c.verifySwitch(ctx, r, kvd, nil)
		},
	}
}

// reportComplete handles a repeated command.
func (c command) reportComplete(ctx context.Context, r *record) error {
	if !isRunning(ctx, kvdUnit) {
		return errors.New(`kvd has already taken over this member, but it is not running; ` +
			`see "journalctl -u kvd", then run "systemctl start kvd" or "kvd takeover --rollback"`)
	}
	c.Printf("This member already runs kvd.")
	return nil
}

// unchanged wraps err in a message saying that the command has not changed the member.
func unchanged(err error) error {
	return fmt.Errorf("nothing was changed, because:\n%w", bulleted(err))
}

// bulleted formats each of the errors that err joins as a list item.
func bulleted(err error) error {
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok {
		return fmt.Errorf("  - %w", err)
	}
	var items []error
	for _, item := range joined.Unwrap() {
		items = append(items, bulleted(item))
	}
	return errors.Join(items...)
}

// Finish raises the cluster version. Afterward, the old etcd no longer starts on the members' data,
// so no member can simply be rolled back.
func Finish(ctx context.Context, o Options, console Console) error {
	c := command{o, console}
	return c.exclusively(func(r *record) error {
		if r == nil || !r.Complete {
			return unchanged(errors.New(`kvd has not taken over this member; run "kvd takeover" on every host first, ` +
				`or "kvctl cluster raise-version" after a manual migration`))
		}
		if err := r.adoptEdits(); err != nil && !errors.Is(err, errMoved) {
			return unchanged(err)
		}
		return c.withCluster(ctx, r, func(cc *clusterClient) error {
			if err := cc.connect(ctx); err != nil {
				return unchanged(err)
			}
			return run(ctx, c.finishSteps(func(ctx context.Context, dryRun bool) (etcdversion.Change, error) {
				ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
				defer cancel()
				return apiclient.RaiseVersion(ctx, cc.client, dryRun)
			}))
		})
	})
}

// finishSteps raise the cluster version. The member that serves raise decides whether that is safe.
func (c command) finishSteps(
	raise func(ctx context.Context, dryRun bool) (etcdversion.Change, error),
) procedure.Steps[etcdversion.Change, etcdversion.Change] {
	var done etcdversion.Change
	return procedure.Steps[etcdversion.Change, etcdversion.Change]{
		Observe: func(ctx context.Context) (etcdversion.Change, error) { return raise(ctx, true) },
		Decide:  func(change etcdversion.Change) (etcdversion.Change, error) { return change, nil },
		Confirm: func(change etcdversion.Change) (bool, error) {
			if change.From == change.To {
				c.Printf("The cluster version is already %s.", change.To)
				return false, nil
			}
			c.Printf("Raising the cluster version from %s to %s ends the easy rollback on every host: "+
				"etcd %[1]s will no longer start on the members' data.", change.From, change.To)
			return c.approved()
		},
		// Another host may have raised the version meanwhile.
		Covers: func(approved, current etcdversion.Change) bool { return approved.To == current.To },
		Act: func(ctx context.Context, _ etcdversion.Change) (err error) {
			done, err = raise(ctx, false)
			return err
		},
		Verify: func(_ context.Context, change etcdversion.Change) error {
			if done.To != change.To {
				return fmt.Errorf("the cluster version is now %s instead of %s; see \"kvctl status\"", done.To, change.To)
			}
			c.Printf("The cluster version is now %s. To remove what the takeover has left, "+
				"see \"End the migration\" in the guide \"Migrating from etcd\".", change.To)
			return nil
		},
	}
}
