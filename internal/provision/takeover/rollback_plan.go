package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/config"
	servicerecord "kvd/internal/daemon/record"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// rollbackMethod is the way in which a member returns to etcd.
type rollbackMethod int

const (
	whileServing  rollbackMethod = iota // under the restart lock; a failure puts kvd back
	withoutQuorum                       // the other members may be down
	fromSnapshot                        // for etcd 3.4, which cannot read kvd's WAL
)

// rollbackFacts is one observation of the host and the cluster.
type rollbackFacts struct {
	record    *record
	method    rollbackMethod
	kvd, etcd *config.Config // kvd's current settings, and etcd's at the takeover
	etcdFiles []settingsFile
	// etcdVersion is the version of the binary that would start.
	etcdVersion string
	members     []member.Member
	// clusterVersion is the highest that the data or any member shows.
	clusterVersion member.Version
	// databaseBytes includes free pages. It is 0 if etcd continues on the data that it has left.
	databaseBytes int64
	// clusterBytes is the size of the running members' data, which a stopped member receives when it catches up.
	clusterBytes int64
	snapshot     string
	snapshotTime time.Time
	// isOnOtherMount is true if the administrator has to move the data to etcd's directory.
	isOnOtherMount bool
	// problems are the probes that have failed.
	problems []error
}

// rollbackPlan is a rollback that may proceed.
type rollbackPlan struct {
	rollbackFacts
	lines []string // what the administrator approves
}

func (c command) observeRollback(ctx context.Context) (f rollbackFacts, err error) {
	r, err := readEditedRecord()
	if err != nil {
		return f, err
	}
	f = rollbackFacts{record: r, members: r.Members, etcdVersion: r.installedVersion(ctx), snapshot: c.Snapshot}
	f.kvd, err = r.config()
	if err != nil {
		return f, err
	}
	f.etcd, err = loadWithoutDropIns(r.EtcdConfig)
	if err != nil {
		return f, err
	}
	f.etcdFiles, f.problems = r.inspectEtcd(ctx)
	f.problems = append(f.problems, f.observeMove())
	if c.Snapshot != "" && r.isFromEtcd34() {
		f.method = fromSnapshot
		f.problems = append(f.problems, f.observeSnapshot())
		return f, nil
	}
	if !isRunning(ctx, kvdUnit) || r.isFromEtcd34() {
		f.method = withoutQuorum
	}
	f.problems = append(f.problems, f.observeMember(ctx, c))
	return f, nil
}

// observeMove checks whether the data can return to etcd's directory, if the takeover has moved it.
func (f *rollbackFacts) observeMove() error {
	r := f.record
	current := filepath.Join(r.DataDir, memberDir)
	if r.DataDir == r.EtcdDataDir || !vfs.Exists(current) {
		return nil
	}
	f.isOnOtherMount = !canRename(current, r.EtcdDataDir)
	if wal.Exists(filepath.Join(r.EtcdDataDir, memberDir, "wal")) {
		return fmt.Errorf("another member has been created in %s since the takeover; move it elsewhere", r.EtcdDataDir)
	}
	return nil
}

func (f *rollbackFacts) observeSnapshot() error {
	info, err := os.Stat(f.snapshot)
	if err == nil {
		f.databaseBytes = info.Size()
		f.snapshotTime = info.ModTime()
	}
	if _, missing := exec.LookPath("etcdctl"); missing != nil {
		return errors.Join(err, fmt.Errorf("the restore needs etcdctl %s; install it", f.record.EtcdVersion))
	}
	return err
}

// observeMember checks that etcd would get the data that kvd has last served, and inspects that data.
func (f *rollbackFacts) observeMember(ctx context.Context, c command) error {
	r := f.record
	if r.KvdStarted { // Until then, the service's record describes an earlier kvd.
		_, dir := config.UnitDirectories(config.DefaultFile)
		if err := servicerecord.CheckLatest(dir, f.kvd); err != nil {
			return fmt.Errorf("etcd would not get the latest data of %s: %w", kvdUnit, err)
		}
	}
	cc, err := openCluster(f.kvd, c.Credentials)
	if err != nil {
		return err
	}
	defer cc.close()
	cc.members = r.Members
	switch {
	case r.isFromEtcd34():
		return cc.checkUnusedByKvd(ctx, r)
	case f.method == whileServing:
		err = f.observeRunning(ctx, c, cc)
	case r.KvdStarted:
		err = f.observeStopped()
		f.clusterBytes = cc.bytesInUse(ctx)
	}
	f.members = cc.members
	for _, v := range cc.versions(ctx) {
		if line := member.ReleaseLine(v.Cluster); line.Compare(f.clusterVersion) > 0 {
			f.clusterVersion = line
		}
	}
	return err
}

// observeRunning also checks that the cluster can do without the member.
func (f *rollbackFacts) observeRunning(ctx context.Context, c command, cc *clusterClient) error {
	unhealthy := func(err error) error {
		return errors.Join(err, errors.New(`to roll back regardless of the cluster's health, run "systemctl stop kvd" first`))
	}
	own, err := cc.refresh(ctx)
	if err != nil {
		return unhealthy(err)
	}
	f.clusterVersion = member.ReleaseLine(own.Cluster)
	// The service record may be missing, and a copy of a running member is recent only for a moment.
	if paths := f.kvd.Paths(); !datadir.Held(paths.Own) {
		return fmt.Errorf("kvd does not use the data in %s, which etcd would get; %s", paths.Data, servicerecord.CopyRemedy)
	}
	if err := cc.connect(ctx); err != nil {
		return unhealthy(err)
	}
	if err := cc.checkHealthBetweenRestarts(ctx, c); err != nil {
		return unhealthy(err)
	}
	f.databaseBytes, err = cc.databaseBytes(ctx)
	return err
}

// observeStopped reads the member's data. It does not rely on any response, because all members may be down.
func (f *rollbackFacts) observeStopped() error {
	paths := f.kvd.Paths()
	stored, err := paths.ClusterVersion()
	if err != nil {
		return fmt.Errorf("read the cluster version from the member's data: %w", err)
	}
	f.clusterVersion = stored.Line()
	f.databaseBytes, err = sizeOfDatabase(paths)
	return err
}

// decideRollback returns the plan, or every reason why etcd cannot run the member now. It is pure.
func decideRollback(f rollbackFacts) (rollbackPlan, error) {
	r := f.record
	p := rollbackPlan{rollbackFacts: f, lines: f.describe()}
	problems := slices.Clone(f.problems)
	reject := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	for _, file := range f.etcdFiles {
		problems = append(problems, r.checkEdit(file))
	}
	if f.snapshot != "" && f.method != fromSnapshot {
		reject("etcd %s can start on the current data; omit --snapshot-file", f.etcdVersion)
	}
	if line := f.clusterVersion; line.Compare(member.ReleaseLine(f.etcdVersion)) > 0 {
		reject("the cluster version has been raised to %d.%d, so etcd %s cannot start on the data; "+
			`if a downgrade is in progress, wait for it, or see "Migrate back to etcd" in the guide "Migrating from etcd"`,
			line.Major, line.Minor, f.etcdVersion)
	}
	quota := editedQuota(f.etcd.Store.QuotaBytes, f.etcdFiles)
	if err := checkQuota(f.clusterBytes, quota); err != nil {
		reject("once this member has caught up, %w; "+
			"set quota-backend-bytes to a larger number in etcd's unit or a file that the unit names", err)
	} else if err := checkQuota(f.databaseBytes, quota); err != nil {
		reject("%w; set quota-backend-bytes to a larger number in etcd's unit or a file that the unit names, "+
			"or release the free pages with %s", err, map[rollbackMethod]string{
			whileServing:  `"kvctl defrag" on this member`,
			withoutQuorum: `"kvd defrag --data-dir=` + f.kvd.Member.DataDir + `"`,
			fromSnapshot:  `"kvctl defrag" and save the snapshot again`,
		}[f.method])
	}
	if f.method == withoutQuorum && f.clusterBytes == 0 && len(f.members) > 1 && quota > 0 && quota < f.kvd.Store.QuotaBytes {
		p.lines = append(p.lines, "Warning: etcd's quota is below kvd's, and no member has reported the size of the cluster's data.")
	}
	if f.isOnOtherMount {
		const manual = "the data is no longer on the same mount as etcd's directory, so the command will exit and ask you to move it"
		p.lines = append(p.lines, "Warning: "+manual+".")
		if f.method == whileServing {
			reject(`%s; do not move it yet, but run "systemctl stop kvd" and the command again`, manual)
		}
	}
	// A stopped member has no service to lose, and after a failed start, etcd's URLs may have been corrected.
	peers := checkListeners("peers", f.kvd.Listen.Peer, f.etcd.Listen.Peer)
	if peers != nil && f.method == whileServing && !r.EtcdFailed {
		reject(`%w, where other members would not reach it; return the member to those URLs, `+
			`or, to roll back regardless, run "systemctl stop kvd" first`, peers)
	}
	for _, err := range []error{peers, checkListeners("clients", f.kvd.Listen.Client, f.etcd.Listen.Client)} {
		if err != nil {
			p.lines = append(p.lines, fmt.Sprintf("Warning: %v.", err))
		}
	}
	return p, errors.Join(problems...)
}

func (f *rollbackFacts) describe() []string {
	r := f.record
	if f.method == fromSnapshot {
		return []string{
			fmt.Sprintf("The rollback stops kvd, sets its data aside, and starts %s (etcd %s) with the data in %s.",
				r.Unit, f.etcdVersion, f.snapshot),
			"Writes that were made after that snapshot are lost. Use the same file on every host.",
		}
	}
	return []string{
		fmt.Sprintf("The rollback stops kvd, and starts %s (etcd %s) with the data in %s, including all writes since the takeover.",
			r.Unit, f.etcdVersion, r.EtcdDataDir),
		fmt.Sprintf("etcd uses its old settings. kvd's configuration is kept in %s.", lastConfigPath),
	}
}

// clearsCheckpoints reports whether the rollback must clear the lease checkpoints in the member's files.
// Other members that run kvd clear them through the log as soon as they see etcd. That is better, because
// all members still agree if kvd is put back.
func (f *rollbackFacts) clearsCheckpoints() bool {
	return f.method != whileServing || len(f.members) == 1
}

// covers reports whether the approval of p also holds for the current plan.
func (p rollbackPlan) covers(current rollbackPlan) bool {
	return p.method == current.method && slices.Equal(p.lines, current.lines) &&
		p.snapshotTime.Equal(current.snapshotTime) && sameMembers(p.members, current.members)
}
