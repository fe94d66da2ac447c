package takeover

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"syscall"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/shell"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/procedure"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
)

// Rollback returns the host to etcd, with all writes that were made since the takeover.
func Rollback(ctx context.Context, o Options, console Console) error {
	c := command{o, console}
	return c.exclusively(func(r *record) error {
		if r == nil {
			if _, err := findEtcd("/proc", c.Unit); err != nil {
				return errors.New(`there is nothing to roll back, because "kvd takeover" has not run on this host`)
			}
		}
		if r == nil || !r.Complete && isRunning(ctx, r.Unit) {
			c.Printf("This member already runs etcd.")
			if r == nil || c.DryRun {
				return nil
			}
			c.releaseLock(ctx, r)
			return r.discard(ctx)
		}
		return run(ctx, c.rollbackSteps())
	})
}

func (c command) rollbackSteps() procedure.Steps[rollbackFacts, rollbackPlan] {
	var before *member.Hash
	return procedure.Steps[rollbackFacts, rollbackPlan]{
		Observe: c.observeRollback,
		Decide:  decideRollback,
		Confirm: func(p rollbackPlan) (bool, error) {
			for _, line := range p.lines {
				c.Printf("%s", line)
			}
			return c.approved()
		},
		Covers: rollbackPlan.covers,
		Act: func(ctx context.Context, p rollbackPlan) (err error) {
			p.record.databaseBytes = p.databaseBytes
			p.record.clearsCheckpoints = p.clearsCheckpoints()
			if p.method != whileServing {
				return c.rollBackWithoutQuorum(ctx, p)
			}
			before, err = c.switchUnderLock(ctx, p.record, etcd)
			return err
		},
		Verify: func(ctx context.Context, p rollbackPlan) error {
			if p.method != whileServing { // There may be no member to compare the data with.
				return c.conclude(ctx, p.record, etcd)
			}
			return c.verifySwitch(ctx, p.record, etcd, before)
		},
	}
}

func (c command) rollBackWithoutQuorum(ctx context.Context, p rollbackPlan) error {
	r := p.record
	if p.method == fromSnapshot {
		if err := c.restoreSnapshot(ctx, r, p.kvd); err != nil {
			return err
		}
		r.KvdStarted = false
		return c.startEtcdWithoutQuorum(ctx, r)
	}
	// Until it is held, kvd can start or reach quorum, and so change the data.
	if err := c.stop(ctx, r, kvd); err != nil {
		return err
	}
	p.problems = []error{p.observeMember(ctx, c)}
	if _, err := decideRollback(p.rollbackFacts); err != nil {
		return fmt.Errorf("%w\nthis member is stopped; \"kvd takeover\" starts kvd again", err)
	}
	return c.startEtcdWithoutQuorum(ctx, r)
}

// startEtcdWithoutQuorum switches a stopped member to etcd. The other members may be down too, so it
// does not require etcd to become ready.
func (c command) startEtcdWithoutQuorum(ctx context.Context, r *record) error {
	err := c.switchTo(ctx, r, etcd, quorumTimeout)
	switch {
	case errors.Is(err, errNotReady):
		c.Printf("etcd is running but not ready yet. It needs a quorum of members, so continue on the other hosts.")
	case errors.Is(err, syscall.EXDEV): // Before kvd is held, a socket or a reboot could start it without its data.
		paths := shell.Quote(filepath.Join(r.DataDir, memberDir))
		if fixtures := filepath.Join(r.DataDir, fixturesDir); vfs.Exists(fixtures) {
			paths = shell.Quote(fixtures) + " " + paths
		}
		return fmt.Errorf(`the member stays down until its data is on etcd's mount; run "mv %s %s/", and then the command again`,
			paths, shell.Quote(r.EtcdDataDir))
	case err != nil:
		return fmt.Errorf("%w\nthe member is down; remove the cause, then run \"kvd takeover --rollback\" or \"kvd takeover\"", err)
	case !r.Offline:
		c.releaseLock(ctx, r)
	}
	return nil
}

// clearCheckpoints keeps etcd from shortening leases. The data must be in etcd's directory, and both servers
// held. A failure is only a warning, because etcd may be the only way to bring the member back.
func (c command) clearCheckpoints(ctx context.Context, r *record) {
	settings, err := r.config()
	if err == nil {
		o := offline.Options{Timeout: requestTimeout}
		err = o.ClearCheckpoints(ctx, bootstrap.Options{DataDir: r.EtcdDataDir, WALDir: settings.Member.WALDir})
	}
	if err != nil {
		c.Printf("Warning: long leases can expire early unless etcd runs with --feature-gates=LeaseCheckpoint=true: %v", err)
	}
}

// checkNewProcess waits briefly for the etcd process that has just been started, and returns an error if
// its settings name another data directory or too small a quota. The settings can be read well before
// etcd is able to serve a client.
func (r *record) checkNewProcess(ctx context.Context) error {
	const interval, limit = 2 * time.Millisecond, 5 * time.Second
	for began := time.Now(); time.Since(began) < limit && clock.Sleep(ctx, interval) == nil; {
		etcd, err := findEtcd("/proc", r.Unit)
		if err != nil || etcd.environ == nil { // The environment appears last during exec.
			continue
		}
		started := &plan{etcd: etcd, record: &record{}}
		text, _ := started.importSettings() // If the settings cannot be read, checkReady decides.
		c, err := loadWithoutDropIns(text)
		if text == "" || err != nil {
			break
		}
		if !sameFile(c.Member.DataDir, r.EtcdDataDir) {
			return fmt.Errorf("it was started with the data directory %s, and does not use %s; check how its unit starts it",
				c.Member.DataDir, r.EtcdDataDir)
		}
		return checkQuota(r.databaseBytes, c.Store.QuotaBytes)
	}
	return nil
}
