package provision

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/base/bounded"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// Source is the backup or snapshot that "kvd cluster recover --from" restores.
type Source struct {
	Name string // its URL or path, for messages
	// Target and KeyFile are the full URL and the key file of a continuous backup. They are empty for a
	// snapshot file.
	Target, KeyFile string
	// Selection distinguishes the states that Name can refer to, such as points in time.
	Selection string
	// End returns the revision at which the selection ends in a continuous backup. It is nil if that cannot change.
	End func(*backup.History) int64
	// Fetch returns a database whose digests it has verified. It may build the database in the
	// directory scratch. If the backup's cluster is still running, Fetch must first wait for the
	// backup to catch up with that cluster.
	Fetch   func(ctx context.Context, scratch string, running RunningRevision) (Fetched, error)
	Replace member.ClusterID // the running cluster that the user wants to replace; 0 if none
	Files   offline.Options
}

// restoredFile is the file, in the member directory, that records which command restored the member.
// It lets a repeated command recognize its own result instead of restoring again and discarding the
// writes made since.
const restoredFile = "kvd/restored-from"

// restoredRevisionFile holds Fetched.End.
const restoredRevisionFile = "kvd/restored-revision"

func (s Source) record() string { return fmt.Sprintf("%q %q %s\n", s.Name, s.Selection, s.Replace) }

// restoration runs "kvd cluster recover --from".
type restoration struct {
	*recovery
	source Source
	fresh  bool // the host has no cluster settings or has lost its certificates, so it gets a new CA
	isCopy bool // the cluster that has written the source is known to be running

	// These are zero until the source has been read.
	fetched  Fetched
	contents offline.Contents
}

// Restore runs "kvd cluster recover --from". It reads and verifies the source before it asks for
// confirmation. It returns a PlanError if the state of the hosts rules out the restore before that.
func Restore(ctx context.Context, o *Options, from Source, c Console) error {
	base, err := newRecovery(o, c)
	defer base.data.close()
	r := &restoration{recovery: base, source: from}
	if err == nil {
		r.local, err = r.readLocalState(ctx)
	}
	var run action
	if err == nil {
		run, err = r.plan(ctx)
	}
	if err != nil {
		return PlanError{withRootHint(err)}
	}
	return withRootHint(run(ctx))
}

func (r *restoration) plan(ctx context.Context) (action, error) {
	if err := r.planSettings(); err != nil {
		return nil, err
	}
	// The file is missing unless this command restored the member.
	done, _ := bounded.ReadFile(filepath.Join(r.data.layout.Paths().Member, restoredFile))
	isRepeated := string(done) == r.source.record() && r.local.id != 0
	text := fmt.Sprintf("this command has already restored %s as cluster %s; "+
		"to discard that cluster and restore again, use --replace=%[2]s", r.source.Name, r.local.cluster)
	switch {
	case isRepeated && r.local.isSoleMember() && r.local.damage == nil:
		if err := r.checkSourceUnchanged(ctx); err != nil {
			return nil, fmt.Errorf(`nothing was changed: %w, and %s; to continue with that cluster as it is, `+
				`run "kvd cluster recover" without --from`, err, text)
		}
		r.Printf("Note: %s. Nothing is restored now.", text)
		return r.recovery.run, nil
	// The end of a backup includes the writes of the cluster that has continued it, so a second disaster needs no other command.
	case isRepeated && r.source.End == nil:
		return nil, errors.New("nothing was changed: " + text)
	}
	dir := r.data.layout.Paths().Member
	if info, err := os.Lstat(dir); err == nil && (!info.IsDir() || datadir.IsMountPoint(dir)) {
		return nil, fmt.Errorf("nothing was changed: %s is a link or a mount point, which a restore cannot replace; "+
			"set data-dir to a directory on that disk", dir)
	}
	return r.run, r.checkOldCluster(ctx)
}

// planSettings plans the settings of a host that has never been set up, and otherwise a change of
// address.
func (r *restoration) planSettings() error {
	given := slices.ContainsFunc([]string{"initial-advertise-peer-urls", "listen-peer-urls", "listen-client-urls"}, r.config.Given)
	data, _ := vfs.Glob(filepath.Join(r.data.path, "member*")) // This includes data that was set aside.
	if !given && len(data) == 0 {
		if r.config.path == "" {
			return errNoConfigFile
		}
		r.fresh = true
		if err := r.options.findAddress(r.Console, true); err != nil {
			return err
		}
		settings := slices.Concat(r.memberSettings(), r.compactionSettings(true)) // A restore keeps no history.
		problems := append(r.options.checkAddress(), r.setup.planSettings(settings)...)
		return errors.Join(append(problems, r.config.checkWritable())...)
	}
	r.fresh = r.configured() && !r.data.has(pki.TLSDirectory, pki.PeerFile)
	return r.planAddress()
}

func (r *restoration) createsCA() bool { return r.fresh && !r.data.has(pki.KeysFile) }

// removesOthers reports whether the local member's cluster has quorum, so that a restore must remove its other members.
func (f recoveryFacts) removesOthers() bool {
	l := f.local
	return l.running && (len(f.others.Live().RunningIn(l.cluster)) > 0 || f.others.AreQuorumOf(l.report(), l.id))
}

// decide returns an error if a cluster is serving, unless the user has named that cluster with --replace
// and the local member can shut it down. It also rejects a source that is outdated. It does no I/O.
func (r *restoration) decide(f recoveryFacts) error {
	l, named := f.local, r.source.Replace
	var s survey.Member
	if withQuorum := f.others.Live(); len(withQuorum) > 0 {
		s = withQuorum[0]
	}
	live := s.IsUp()
	mayShutDown := s.Report.Cluster == l.cluster && f.removesOthers()
	unknown := f.others.Where(survey.Member.IsUnknown)
	switch {
	case live && !l.running && l.isIntactMemberOf(s.Report):
		return fmt.Errorf("nothing was changed: %s has quorum in cluster %s, and this host's member is stopped; "+
			"start it%s; to discard that cluster, then add --replace=%[2]s",
			s, s.Report.Cluster, f.howToStart)
	case live && !mayShutDown:
		return fmt.Errorf("nothing was changed: %s has quorum in cluster %s, without this host; "+
			"to join that cluster, %s; to discard it, run this command on that host with --replace=%[2]s",
			s, s.Report.Cluster, f.howToJoin)
	// l.cluster is 0 if an interrupted run has moved the data aside.
	case named != 0 && named != l.cluster && l.cluster != 0:
		return fmt.Errorf(`nothing was changed: this host is not a member of cluster %s; check --replace against "kvctl status"`, named)
	case f.removesOthers() && named == 0:
		return fmt.Errorf("nothing was changed: cluster %s is running on this host and has quorum; "+
			"to shut it down and discard its newer writes, add --replace=%[1]s; "+
			`to put back only some keys, use "kvd restore --into"`, l.cluster)
	case len(unknown) > 0:
		return f.errUnknown(unknown[0])
	// The command cannot shut down a quorum that the survey has not found, because it does not know which
	// members to remove last.
	case !f.removesOthers() && f.localQuorum != nil:
		return f.localQuorum
	}
	return cmp.Or(f.checkBackupsStopped(), r.checkNothingNewer(f))
}

func (r *restoration) run(ctx context.Context) error {
	defer r.claim.release()
	if err := r.data.prepare(ctx, r.service); err != nil {
		return err
	}
	err := restore.WithScratchDir(r.data.path, func(scratch string) error {
		fetched, contents, err := r.verify(ctx, scratch)
		if err != nil {
			return restore.ExplainMemberSpace(fmt.Errorf("nothing was changed, because %s cannot be restored: %w",
				r.source.Name, err), r.data.path)
		}
		r.fetched = fetched
		r.contents = contents
		return r.steps().Run(ctx)
	})
	if err == nil { // The member may need the space of the scratch directory.
		err = r.startService(ctx)
	}
	if err != nil {
		return err
	}
	return r.finish(ctx, nil)
}

// steps returns the steps that put the fetched source in place of the local member.
func (r *restoration) steps() recoverySteps {
	return recoverySteps{
		Observe: func(ctx context.Context) (recoveryFacts, error) {
			l, err := r.readLocalState(ctx)
			if err != nil {
				return recoveryFacts{}, err
			}
			return r.observeOldCluster(ctx, l), nil
		},
		Decide: func(f recoveryFacts) (recoveryFacts, error) { return f, f.withMemberState(r.decide(f)) },
		Confirm: func(f recoveryFacts) (bool, error) {
			r.recoveryFacts = f
			r.showPlan()
			return true, r.Confirm()
		},
		Covers: func(approved, current recoveryFacts) bool {
			return approved.covers(current) && approved.removesOthers() == current.removesOthers()
		},
		Act: func(ctx context.Context, f recoveryFacts) error {
			r.recoveryFacts = f
			if err := r.stopOldCluster(ctx); err != nil {
				return withRepeatHint(err)
			}
			r.claimPort(ctx)
			// A host that has removed all other members needs no check, because no second host can have
			// done the same.
			if !f.removesOthers() {
				if err := r.checkAgain(ctx, r.checkOldCluster); err != nil {
					return err
				}
			}
			return withRepeatHint(r.replace(ctx))
		},
		Verify: func(context.Context, recoveryFacts) error {
			_, err := wal.IdentityOf(r.data.layout.Paths().Log)
			return err
		},
	}
}

// verify fetches the source, reads all of it, and checks that the disk can hold it.
func (r *restoration) verify(ctx context.Context, scratch string) (fetched Fetched, contents offline.Contents, err error) {
	r.Printf("Reading and verifying %s.", r.source.Name)
	fetched, err = r.source.Fetch(ctx, scratch, r.runningRevision)
	if err != nil {
		return fetched, contents, err
	}
	status, err := offline.StatusOf(fetched.Path, r.source.Files)
	if err != nil {
		return fetched, contents, err
	}
	if err := r.checkSpace(status); err != nil {
		return fetched, contents, err
	}
	contents, err = offline.ContentsOf(ctx, fetched.Path, r.source.Files)
	return fetched, contents, err
}

// checkSpace returns an error if the restored member does not fit beside the old data. Otherwise the
// restore would fail only after the old cluster has been shut down.
func (r *restoration) checkSpace(source offline.Status) error {
	// The copy omits the source's free pages, and its own pages are at least half full.
	needed := map[string]int64{r.data.path: min(source.TotalSize, 2*source.RowBytes)}
	needed[cmp.Or(r.config.Member.WALDir, r.data.path)] += wal.DefaultSegmentBytes
	for dir, bytes := range needed {
		if free, err := datadir.FreeBytes(dir); err == nil && free < bytes {
			return fmt.Errorf("the new member needs %s in %s, but only %s are free; free some space and run the command again",
				prose.Bytes(bytes), dir, prose.Bytes(free))
		}
	}
	return nil
}

func (r *restoration) showPlan() {
	r.showSource()
	if len(r.others) > 0 {
		r.Printf("The other hosts:")
		r.showOthers()
	}
	r.Printf("This command will:")
	if r.removesOthers() {
		r.Printf("  - shut down the running cluster %s, by removing its other members", r.local.cluster)
	}
	if r.data.has("member") {
		r.Printf("  - %smove this host's data aside to %s…", r.wording.stopStep, filepath.Join(r.data.path, bootstrap.AsidePrefix))
	}
	revision := max(r.contents.Revision, restore.FirstRevision)
	r.Printf("  - restore revision %d as a new single-member cluster%s", revision, r.wording.startStep)
	if r.createsCA() {
		r.Printf("  - create a new CA, so that clients need new certificates")
	}
	if !r.replacesSource() {
		r.Printf("  - leave the source's cluster alone: the result is a copy, and does not replace it")
	}
	r.showBackup()
	r.Printf("All writes after revision %d are lost, including changes to users and roles.", revision)
	if !r.removesOthers() && r.others.Any(survey.Member.IsDown) {
		r.Printf(splitBrainWarning)
	}
	r.showChanges()
	if !r.fresh {
		r.showNewCA()
	}
}

// stopOldCluster stops the local member, and the other members if the user has asked for that.
func (r *restoration) stopOldCluster(ctx context.Context) error {
	if r.removesOthers() && r.supervisor.isManual() { // stopMember would fail, but only after the others are removed.
		return errors.New("the member is running; with --no-start, stop it first, and stop kvd on the other hosts too")
	}
	if err := r.checkAdoption(); err != nil {
		return err
	}
	if r.removesOthers() {
		if err := r.removeOthers(ctx); err != nil {
			return fmt.Errorf("%w; stop kvd on the other hosts instead", err)
		}
	}
	return r.stopMember(ctx)
}

// replace puts the restored member in place of the old one. The cluster settings are written first, so
// that a start after an interruption does not bootstrap an empty cluster. Putting the member in place
// comes last, so that a restored member always has its backup target, its request and its restoredFile.
func (r *restoration) replace(ctx context.Context) error {
	succession := r.succession()
	if err := r.writeSettings(ctx); err != nil {
		return err
	}
	highest := max(r.highestRevision(ctx), r.fetched.Highest)
	if err := r.setAside(); err != nil { // The certificates stay.
		return err
	}
	c := r.config
	as := r.data.layout
	urls := config.URLStrings(c.Advertise.Peer)
	as.Name = c.Member.Name
	as.Advertised = urls
	as.Cluster = []bootstrap.Seed{{Name: c.Member.Name, PeerURLs: urls}}
	as.Token = "kvd-" + rand.Text()
	as.KeepOtherFiles = true
	staged := func(dir string) error {
		if err := r.data.Write(filepath.Join(dir, restoredFile), []byte(r.source.record())); err != nil {
			return err
		}
		if err := r.data.Write(filepath.Join(dir, restoredRevisionFile), fmt.Append(nil, r.fetched.End)); err != nil {
			return err
		}
		return r.adoptSource(ctx)
	}
	job := &offline.Restore{
		Snapshot: r.fetched.Path, Member: as, FromClock: true, Highest: highest, Unverified: true, Staged: staged,
		Succession: func(offline.Contents) bootstrap.Succession { return succession },
	}
	made, err := job.Run(ctx, r.source.Files)
	if err != nil {
		return err
	}
	r.Printf("Restored cluster %s. Its revision is higher than any earlier one, so clients that watch keys read them again.", made.Cluster)
	r.showRequestLifetime()
	return nil
}

func (r *restoration) writeSettings(ctx context.Context) error {
	if r.fresh {
		if err := (creation{r.setup}).createCA(); err != nil {
			return err
		}
	}
	if err := r.commitSettings(); err != nil {
		return err
	}
	// A value from the environment cannot be changed here, and does no harm to a restored member.
	if missing, _ := r.config.Diff([]config.Setting{existingState}, config.Overwrite); len(missing) > 0 && r.config.path != "" {
		return r.config.write(bootstrappedComment, missing...)
	}
	return nil
}
