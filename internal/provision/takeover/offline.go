package takeover

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/bootstrap"
	"kvd/internal/cluster/procedure"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
)

// continueOffline advances an offline migration as far as it can: it stops etcd and prepares the
// host, and it starts kvd only if no other member still runs etcd.
func (c command) continueOffline(ctx context.Context, r *record) error {
	if err := c.stop(ctx, r, etcd); err != nil {
		return err
	}
	settings, err := r.config()
	if err != nil {
		return err
	}
	if !r.KvdStarted {
		r.EtcdLogEnd = logEnd(settings)
		c.Printf("Saving a snapshot to %s.", snapshotPath)
		if err := copyAsSnapshot(settings.Paths().Database, snapshotPath); err != nil {
			return fmt.Errorf("save a snapshot: %w\netcd is stopped; run the command again, or \"kvd takeover --rollback\"", err)
		}
	}
	cc, err := openCluster(settings, c.Credentials)
	if err != nil {
		return err
	}
	defer cc.close()
	if err := r.prepare(ctx, kvd); err != nil {
		return err
	}
	return c.offlineStartSteps(r, cc).Run(ctx)
}

// olderEtcd holds the results of findOlderEtcd.
type olderEtcd struct{ running, silent survey.Members }

// offlineStartSteps start kvd on a prepared host, unless another member still runs etcd.
func (c command) offlineStartSteps(r *record, cc *clusterClient) procedure.Steps[olderEtcd, olderEtcd] {
	return procedure.Steps[olderEtcd, olderEtcd]{
		Observe: func(ctx context.Context) (e olderEtcd, _ error) {
			e.running, e.silent = cc.findOlderEtcd(ctx, r.Members)
			return e, nil
		},
		Decide: func(e olderEtcd) (olderEtcd, error) {
			if r.KvdStarted { // The administrator has already accepted the risk.
				e.silent = nil
			}
			return e, nil
		},
		Confirm: func(e olderEtcd) (bool, error) {
			if len(e.running) > 0 {
				c.Printf("This member is stopped and ready for kvd, but etcd is still running on %s.", e.running.Labels())
				c.Printf(`Run "kvd takeover --offline" there, and then here again. "kvd takeover --rollback" starts etcd again.`)
				return false, nil
			}
			if len(e.silent) > 0 {
				c.Printf(`Warning: %s cannot be reached, and may start etcd again. `+
					`Such a member cannot rejoin until "kvd takeover --offline" has run there.`, e.silent.Labels())
				if c.Confirm() != nil {
					return false, errors.New(`canceled; this member stays stopped; run the command again, or "kvd takeover --rollback"`)
				}
			}
			return true, nil
		},
		// A member that falls silent now was seen without etcd, and may be starting kvd.
		Covers: func(_, current olderEtcd) bool { return len(current.running) == 0 },
		Act: func(ctx context.Context, _ olderEtcd) error {
			if err := c.start(ctx, r, kvd, quorumTimeout); errors.Is(err, errNotReady) {
				c.Printf("kvd is waiting for a quorum of members.")
			} else if err != nil {
				return fmt.Errorf("%w\nremove the cause, and run the command again", err)
			}
			return nil
		},
		Verify: func(ctx context.Context, _ olderEtcd) error {
			if err := c.conclude(ctx, r, kvd); err != nil {
				return err
			}
			c.Printf(`Run "kvd takeover --offline" again on each host that does not run kvd yet. ` +
				`Then "kvctl doctor", with root's credentials, compares the members' data.`)
			return nil
		},
	}
}

// findOlderEtcd returns the members that run an etcd older than kvd's version, and those whose hosts do
// not respond. A refused connection means that the host is up and its member is stopped, so such a
// member is in neither list.
func (cc *clusterClient) findOlderEtcd(ctx context.Context, members []member.Member) (running, silent survey.Members) {
	for _, m := range survey.MembersOf(members) {
		switch v, err := cc.versionsOf(ctx, m.Member); {
		case errors.Is(err, syscall.ECONNREFUSED):
		case err != nil:
			silent = append(silent, m)
		case member.ReleaseLine(v.Server).Compare(member.ReleaseLine(member.EtcdVersion)) < 0:
			running = append(running, m)
		}
	}
	return running, silent
}

// copyAsSnapshot copies a member's database, and appends the checksum that a snapshot has. It fails if
// etcd commits meanwhile.
func copyAsSnapshot(database, path string) error {
	from, err := os.Open(database)
	if err != nil {
		return err
	}
	defer from.Close()
	to, err := atomicfile.Create(path, atomicfile.Options{})
	if err != nil {
		return err
	}
	defer to.Discard()
	before, err := metaPages(from)
	if err != nil {
		return err
	}
	sum := sha256.New()
	if _, err := io.Copy(io.MultiWriter(to, sum), from); err != nil {
		return err
	}
	if after, err := metaPages(from); err != nil || !bytes.Equal(before, after) {
		return cmp.Or(err, errors.New("etcd keeps writing to its database; stop your applications first"))
	}
	if _, err := to.Write(sum.Sum(nil)); err != nil {
		return err
	}
	return to.Commit()
}

// metaPages returns the first two pages of a database. Every commit changes one of them.
func metaPages(database *os.File) ([]byte, error) {
	pages := make([]byte, 2*os.Getpagesize())
	_, err := database.ReadAt(pages, 0)
	return pages, err
}

// logEnd returns the last entry of a member's WAL, or the zero value if the WAL cannot be read to its end.
func logEnd(c *config.Config) peer.LogEnd {
	end, err := c.Paths().LogEnd()
	if err != nil {
		return peer.LogEnd{}
	}
	return end
}

// checkUnusedByKvd returns an error unless etcd 3.4 can continue on the member's data. That is so as long as
// kvd has had no quorum: it has added no entry to this member's WAL, and the other members that respond
// neither have quorum under kvd nor have been restored from a snapshot.
func (cc *clusterClient) checkUnusedByKvd(ctx context.Context, r *record) error {
	isUnchanged := !r.KvdStarted || r.EtcdLogEnd.Index > 0 && r.EtcdLogEnd == logEnd(cc.config)
	hosts := survey.Probe(ctx, cc.peers, r.Members)
	if isUnchanged && len(hosts.Where(runsKvd).Live()) == 0 && len(cc.etcdOfOtherCluster(hosts)) == 0 {
		return nil
	}
	return fmt.Errorf("etcd %s cannot start on the data of a cluster that kvd has served. "+
		"Stop your applications, run \"kvctl snapshot save FILE\" once, "+
		"copy that file to each host, and run \"kvd takeover --rollback --snapshot-file=FILE\" on each. "+
		"If no member runs, use a copy of one host's %s, which lacks the writes since the takeover", r.EtcdVersion, snapshotPath)
}

func runsKvd(m survey.Member) bool { return m.PeerStatus != nil }

// etcdOfOtherCluster returns the members that run etcd with another cluster ID than the local member's.
func (cc *clusterClient) etcdOfOtherCluster(hosts survey.Members) survey.Members {
	return hosts.Where(func(m survey.Member) bool { return m.IsUp() && !runsKvd(m) && m.Report.Cluster != cc.id })
}

// restoreSnapshot stops kvd and replaces its member with one that etcdctl has restored.
func (c command) restoreSnapshot(ctx context.Context, r *record, settings *config.Config) error {
	dir := r.DataDir
	if vfs.Exists(settings.Paths().Member) { // An interrupted takeover may not have moved the data.
		dir = settings.Member.DataDir
	}
	owner, err := datadir.OwnerOf(dir)
	if err != nil {
		return err
	}
	stage, err := datadir.NewStage(filepath.Join(dir, memberDir+datadir.StageSuffix), owner)
	if err != nil {
		return err
	}
	defer stage.Remove() //nolint:errcheck // the next attempt empties it
	restored := filepath.Join(dir, memberDir+datadir.StageSuffix, "data")
	if err := runEtcdctlRestore(ctx, c.Snapshot, restored, settings.Member.Name, r.Members); err != nil {
		return unchanged(err)
	}
	if err := c.checkSameSnapshot(ctx, settings, restored, r.Members); err != nil {
		return unchanged(err)
	}
	asideName := bootstrap.AsidePrefix + time.Now().UTC().Format("20060102T150405Z")
	paths := settings.Paths()
	if settings.Member.WALDir != "" || !canMove(settings, settings.Member.DataDir) {
		c.Printf("Moving kvd's data to the subdirectory %s of %s and of %s.", asideName, paths.Snap, paths.Log)
		return replaceInPlace(restored, paths, asideName, func() error { return c.stop(ctx, r, kvd) })
	}
	if err := stage.Chown(); err != nil {
		return err
	}
	if err := c.stop(ctx, r, kvd); err != nil {
		return err
	}
	if current := settings.Paths().Member; vfs.Exists(current) {
		aside := filepath.Join(filepath.Dir(current), asideName)
		if err := datadir.Move(current, aside); err != nil {
			return err
		}
		c.Printf("kvd's data is now in %s.", aside)
	}
	return datadir.MoveBetween(restored, dir, memberDir)
}

// checkSameSnapshot returns an error if a member that already runs etcd belongs to another cluster than
// the member that was restored into dir.
func (c command) checkSameSnapshot(ctx context.Context, settings *config.Config, dir string, members []member.Member) error {
	restored := *settings
	restored.Member.DataDir = dir
	restored.Member.WALDir = ""
	cc, err := openCluster(&restored, c.Credentials)
	if err != nil {
		return err
	}
	defer cc.close()
	if others := cc.etcdOfOtherCluster(survey.Probe(ctx, cc.peers, members)); len(others) > 0 {
		return fmt.Errorf("etcd runs on %s, but was not restored from %s; use the same file on every host. "+
			"To restore a host that already runs etcd, first run \"kvd takeover --offline\" there", others.Labels(), c.Snapshot)
	}
	return nil
}

// runEtcdctlRestore restores a snapshot into dir, for the member with the given name.
func runEtcdctlRestore(ctx context.Context, snapshot, dir, name string, members []member.Member) error {
	var seeds, own []string
	for _, m := range members {
		for _, url := range m.PeerURLs {
			seeds = append(seeds, labelOf(m)+"="+url)
		}
		if m.Name == name {
			own = m.PeerURLs
		}
	}
	slices.Sort(seeds)
	file, err := os.Open(snapshot)
	if err != nil {
		return err
	}
	defer file.Close()
	// The token determines the cluster ID. Members that restore different files, or that still run
	// kvd, therefore cannot join each other.
	token := sha256.New()
	if _, err := io.Copy(token, file); err != nil {
		return err
	}
	restore := exec.CommandContext(ctx, "etcdctl", "snapshot", "restore", snapshot, "--data-dir="+dir, "--name="+name,
		"--initial-cluster="+strings.Join(seeds, ","), "--initial-advertise-peer-urls="+strings.Join(own, ","),
		fmt.Sprintf("--initial-cluster-token=%x", token.Sum(nil)))
	restore.Env = []string{"ETCDCTL_API=3"}
	if out, err := restore.CombinedOutput(); err != nil {
		return fmt.Errorf("etcdctl snapshot restore: %w\n%s", err, strings.TrimSpace(string(out)))
	}
	return nil
}
