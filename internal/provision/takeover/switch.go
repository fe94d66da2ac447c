package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/clock"
	"kvd/internal/config"
	servicerecord "kvd/internal/daemon/record"
	"kvd/internal/provision/units"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

const (
	pollInterval     = 100 * time.Millisecond
	progressInterval = 5 * time.Second
	// quorumTimeout replaces Options.Timeout when the member may be unable to reach quorum until
	// the command has run on other hosts.
	quorumTimeout = 10 * time.Second
)

// errNotReady means that a server is running but does not serve requests yet.
var errNotReady = errors.New("it is not ready")

// server is one of the two programs that can run the member.
type server string

const (
	etcd server = "etcd"
	kvd  server = "kvd"
)

func (s server) other() server {
	if s == kvd {
		return etcd
	}
	return kvd
}

func (r *record) unitOf(s server) string {
	if s == kvd {
		return kvdUnit
	}
	return r.Unit
}

// switchUnderLock takes the restart lock, and switches a serving member to target. It returns the hash
// from prepareStop. After a success, the caller must call verifySwitch, which releases the lock.
func (c command) switchUnderLock(ctx context.Context, r *record, target server) (before *member.Hash, err error) {
	err = c.withCluster(ctx, r, func(cc *clusterClient) error {
		err := cc.connect(ctx)
		if err == nil {
			before, err = cc.prepareStop(ctx, c)
		}
		return err
	})
	if err != nil {
		c.releaseLock(ctx, r)
		return nil, unchanged(err)
	}
	if err := c.switchTo(ctx, r, target, c.Timeout); err != nil {
		return nil, c.putBack(ctx, r, target, err)
	}
	return before, nil
}

// verifySwitch verifies the data that target serves, concludes or undoes the switch, and releases the
// restart lock. The last argument is the hash that prepareStop returned, or nil.
func (c command) verifySwitch(ctx context.Context, r *record, target server, before *member.Hash) error {
	c.Printf("Verifying the data.")
	if err := c.withCluster(ctx, r, func(cc *clusterClient) error { return cc.verify(ctx, c, before) }); err != nil {
		return c.putBack(ctx, r, target, err)
	}
	defer c.releaseLock(ctx, r)
	return c.conclude(ctx, r, target)
}

// putBack undoes a switch to target that has failed with err, and releases the restart lock. It returns
// the error to report.
func (c command) putBack(ctx context.Context, r *record, target server, err error) error {
	defer c.releaseLock(ctx, r)
	if ctx.Err() != nil {
		err = errors.New("the command was interrupted")
	}
	ctx = context.WithoutCancel(ctx)
	previous := target.other()
	c.Printf("The switch to %s has failed, so %s is put back.", target, previous)
	failed := c.switchTo(ctx, r, previous, c.Timeout)
	if failed == nil {
		failed = r.finish(ctx, previous)
	}
	if failed != nil {
		return fmt.Errorf("the switch to %s failed: %w\nputting %s back failed too: %w\n"+
			"the member is down; remove the cause, then run \"kvd takeover\" or \"kvd takeover --rollback\"",
			target, err, previous, failed)
	}
	return fmt.Errorf("the switch to %s failed, and %s is running again: %w", target, previous, err)
}

// conclude records that target runs the member, and tells the administrator.
func (c command) conclude(ctx context.Context, r *record, target server) error {
	if err := r.finish(context.WithoutCancel(ctx), target); err != nil {
		return fmt.Errorf("%w\n%s is running; run the command again to complete the switch", err, target)
	}
	c.Printf("This member now runs %s.", target)
	if target == kvd && !r.Offline {
		c.Printf(`Run "kvd takeover" on each remaining host. "kvd takeover --rollback" returns this host to etcd.`)
		if member.ReleaseLine(r.EtcdVersion).Held() {
			c.Printf(`When you no longer need the rollback, run "kvd takeover --finish" on one host.`)
		}
	}
	return nil
}

// finish ends a switch to target.
func (r *record) finish(ctx context.Context, target server) error {
	if target == etcd {
		return r.discard(ctx)
	}
	if _, err := units.Systemctl(ctx, "start", "--no-block", r.Unit); err != nil { // the placeholder
		return err
	}
	r.Complete = true
	r.Sockets = nil
	return r.save()
}

// switchTo stops the other server, prepares the host for target, and starts it. It can be repeated
// from any state.
func (c command) switchTo(ctx context.Context, r *record, target server, timeout time.Duration) error {
	if err := c.stop(ctx, r, target.other()); err != nil {
		return err
	}
	if err := r.prepare(ctx, target); err != nil {
		return err
	}
	if target == etcd && r.clearsCheckpoints {
		c.clearCheckpoints(ctx, r)
	}
	return c.start(ctx, r, target, timeout)
}

// stop stops a server. Afterward, neither server can start until releaseUnits is called.
func (c command) stop(ctx context.Context, r *record, s server) error {
	r.Complete = false
	if err := r.save(); err != nil {
		return err
	}
	for _, unit := range []string{r.Unit, kvdUnit} {
		path := dropInPath(unit, holdName)
		if err := installFile(path, hold(path)); err != nil {
			return err
		}
	}
	if _, err := units.Systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	if isRunning(ctx, r.unitOf(s)) {
		c.Printf("Stopping %s.", s)
	}
	if s == kvd {
		// In the default job mode, a connection to an open socket would cancel the stop.
		if _, err := units.Systemctl(ctx, "stop", kvdUnit, "--job-mode=replace-irreversibly"); err != nil || isRunning(ctx, r.Unit) {
			return err
		}
	}
	// This stops etcd or its placeholder. With this job mode, the units that require etcd keep
	// running.
	_, err := units.Systemctl(ctx, "stop", "--job-mode=ignore-dependencies", r.Unit)
	return err
}

// prepare puts the data and the files in place for target. The other server must have stopped.
func (r *record) prepare(ctx context.Context, target server) error {
	c, err := r.config()
	if err != nil {
		return err
	}
	from := r.EtcdDataDir
	to := r.DataDir
	files := r.install
	if target == etcd {
		from, to = to, from
		files = func() error { return uninstall(r.placeholderFiles()) } // kvd's files stay until etcd works.
	}
	if err := moveData(from, to, c.Member.WALDir); err != nil {
		return err
	}
	if target == etcd {
		if err := restoreOwner(r.EtcdDirs, to); err != nil {
			return err
		}
	}
	if target == kvd && !r.KvdStarted { // What an earlier kvd has served on this host must not keep this member from starting.
		if err := servicerecord.Forget(config.DefaultFile); err != nil {
			return err
		}
	}
	if err := files(); err != nil {
		return err
	}
	return r.enable(ctx, target)
}

// enable makes target the one server that starts at boot. While kvd runs, etcd's unit is a placeholder,
// so it may be enabled or not.
func (r *record) enable(ctx context.Context, target server) error {
	args := []string{"enable", "--no-reload", r.unitOf(target)}
	if target == kvd {
		args = append(args, r.Sockets...)
	}
	if _, err := units.Systemctl(ctx, args...); err != nil {
		return err
	}
	if target == etcd {
		if err := r.disableKvd(ctx); err != nil {
			return err
		}
	}
	if wants := filepath.Join(unitDir, "multi-user.target.wants"); vfs.Exists(wants) { // systemctl does not sync its links.
		return atomicfile.SyncDir(wants)
	}
	return nil
}

// disableKvd disables kvd's units and closes its sockets, after it has recorded which sockets are enabled.
func (r *record) disableKvd(ctx context.Context) error {
	sockets := units.Service{}.Sockets()
	for _, socket := range sockets {
		if _, err := units.Systemctl(ctx, "is-enabled", socket); err == nil && !slices.Contains(r.Sockets, socket) {
			r.Sockets = append(r.Sockets, socket)
		}
	}
	if err := r.save(); err != nil {
		return err
	}
	// Until systemd has reloaded the disabled units, a connection to one socket reopens the other.
	if _, err := units.Systemctl(ctx, append([]string{"disable", kvdUnit}, sockets...)...); err != nil {
		return err
	}
	_, err := units.Systemctl(ctx, append([]string{"stop"}, sockets...)...)
	return err
}

// releaseUnits allows units to start again.
func releaseUnits(ctx context.Context, held ...string) error {
	for _, unit := range held {
		path := dropInPath(unit, holdName)
		if err := remove(path); err != nil {
			return err
		}
		_ = os.Remove(filepath.Dir(path)) // It fails, as intended, if there are other drop-ins.
	}
	_, err := units.Systemctl(ctx, "daemon-reload")
	return err
}

// start starts a server, and waits until it serves linearizable reads. It returns errNotReady if that
// takes longer than timeout.
func (c command) start(ctx context.Context, r *record, s server, timeout time.Duration) error {
	r.KvdStarted = r.KvdStarted || s == kvd
	released := []string{r.Unit} // Until etcd runs, kvd stays held, because its data may have moved.
	if s == kvd {
		released = append(released, kvdUnit)
	}
	if err := errors.Join(r.save(), releaseUnits(ctx, released...)); err != nil {
		return err
	}
	c.Printf("Starting %s.", s)
	unit := r.unitOf(s)
	began := time.Now()
	units.Systemctl(ctx, "reset-failed", unit) //nolint:errcheck // it fails if the unit is not loaded
	if _, err := units.Systemctl(ctx, "start", "--no-block", unit); err != nil {
		return err
	}
	stopAgain := func(why error) error {
		_, err := units.Systemctl(ctx, "stop", "--job-mode=ignore-dependencies", unit)
		held := c.stop(ctx, r, s) // Without the holds, the next boot would start it on the same wrong data.
		return errors.Join(fmt.Errorf("%s was stopped again, and any write that it accepted is not in the cluster: %w", s, why), err, held)
	}
	if s == etcd {
		if err := r.checkNewProcess(ctx); err != nil {
			return stopAgain(err)
		}
	}
	printed := began
	return clock.Backoff{Delay: pollInterval}.Retry(ctx, func(time.Duration) (bool, error) {
		state, err := units.Show(ctx, unit, "ActiveState", "SubState", "StatusText", "Job")
		switch active := state.Get("ActiveState"); {
		case err != nil:
			return false, err
		case state.Get("SubState") == "auto-restart", state.Get("Job") == "" && (active == "failed" || active == "inactive"):
			r.EtcdFailed = r.EtcdFailed || s == etcd
			return false, errors.Join(fmt.Errorf("%s did not start; \"journalctl -u %[1]s\" ends with:\n%s",
				unit, journalSince(ctx, unit, began)), r.save())
		case active == "active" || s == etcd: // etcd may have started on the wrong data, so check it as early as possible.
			err = c.withCluster(ctx, r, func(cc *clusterClient) error { return cc.checkReady(ctx) })
			if err == nil && active == "active" {
				return false, nil
			}
			if errors.Is(err, errOtherData) {
				return false, stopAgain(err)
			}
		}
		if err == nil {
			err = errors.New(strings.TrimSuffix("it is starting: "+state.Get("StatusText"), ": "))
		}
		if time.Since(began) > timeout {
			return false, fmt.Errorf("%s was started, but %w after %s: %w", s, errNotReady, timeout, err)
		}
		if time.Since(printed) >= progressInterval {
			printed = time.Now()
			c.Printf("  Waiting for %s: %v", s, err)
		}
		return true, err
	})
}

// withCluster calls f with the cluster of the running member.
func (c command) withCluster(ctx context.Context, r *record, f func(*clusterClient) error) error {
	settings, err := r.config()
	if err != nil {
		return err
	}
	cc, err := openCluster(settings, c.Credentials)
	if err != nil {
		return err
	}
	defer cc.close()
	if _, err := cc.refresh(ctx); err != nil {
		return err
	}
	return f(cc)
}

// checkReady returns an error unless the local member serves linearizable reads. etcd 3.4 offers no
// such check on its peer port. It counts as ready once it reports a cluster version, which it does
// only after it has reached quorum.
func (cc *clusterClient) checkReady(ctx context.Context) error {
	// If the WAL is not locked, the server is using other data. Comparing IDs would not be enough,
	// because a new single-member cluster with the same URLs has the same IDs.
	if release, err := wal.Lock(cc.config.Paths().Log); err == nil {
		return errors.Join(fmt.Errorf("it %w, and does not use %s; check how its unit starts it",
			errOtherData, cc.config.Member.DataDir), release())
	}
	at := cc.position()
	if at < 0 {
		return fmt.Errorf("member %s is not in the member list", cc.self)
	}
	v, err := cc.versionsOf(ctx, cc.members[at])
	if err == nil && member.ReleaseLine(v.Server).Compare(peer.OldestVersion) < 0 && member.ReleaseLine(v.Cluster).Known() {
		return nil
	}
	return cc.checkServes(ctx, cc.members[at])
}

// verify compares the local member's data with the other members' data. If it is given a hash from
// before the switch, it compares with that hash too. If another member does not respond, verify
// only warns. An error would stop this member to switch it back, which would cost the cluster its
// quorum.
func (cc *clusterClient) verify(ctx context.Context, c Console, before *member.Hash) error {
	if before != nil {
		if err := cc.compareWith(ctx, cc.members[cc.position()], *before); err != nil && !errors.Is(err, errCompacted) {
			return fmt.Errorf("compare the data with that from before the switch: %w", err)
		}
	}
	err := cc.compareData(ctx)
	if err != nil && !errors.Is(err, errDiverged) && cc.checkReady(ctx) == nil {
		c.Printf("Warning: the data was not compared with all members; run \"kvctl doctor\" when they are up: %v", err)
		return nil
	}
	return err
}

// isRunning reports whether a unit has a process that is not being stopped.
func isRunning(ctx context.Context, unit string) bool {
	state, err := units.Show(ctx, unit, "ActiveState", "MainPID")
	isActive := slices.Contains([]string{"active", "activating", "reloading"}, state.Get("ActiveState"))
	return err == nil && isActive && state.Get("MainPID") != "0"
}

// journalSince returns the last lines that a unit has logged since a time, indented.
func journalSince(ctx context.Context, unit string, since time.Time) string {
	out, err := exec.CommandContext(ctx, "journalctl", "--quiet", "--output=cat", "--lines=8",
		"--unit="+unit, "--since=@"+strconv.FormatInt(since.Unix(), 10)).Output()
	if err != nil {
		return "    (" + err.Error() + ")"
	}
	return "    " + strings.ReplaceAll(strings.TrimSpace(string(out)), "\n", "\n    ")
}
