package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision"
	"kvd/internal/replica/peer"
)

func newSnapshotCommand(t *tool) *cobra.Command {
	group := &cobra.Command{
		Use:   "snapshot <subcommand>",
		Short: "Restores and inspects snapshots",
	}
	t.addFileFlags(group)
	group.AddCommand(newSnapshotRestoreCommand(t), newSnapshotStatusCommand(t))
	return group
}

func newSnapshotStatusCommand(t *tool) *cobra.Command {
	return &cobra.Command{
		Use:   "status <filename>",
		Short: "Verifies a snapshot and prints its status",
		Long: `Reads a whole snapshot, or the database of a stopped member, and prints its
hash, revision, number of keys, size and storage version.

The command checks every page and record, and verifies the digest that
"kvctl snapshot save" appends. The exit code is 0 if the file is intact and 1
otherwise, so you can use the command to verify a backup. It rejects the files
of a running member.`,
		Example: `  kvd snapshot status /var/backups/kvd.db
  kvd snapshot status -w table /var/backups/kvd.db`,
		Run: t.run(func(_ *cobra.Command, args []string) error { return runSnapshotStatus(t, args) }, reportFormats()...),
	}
}

func runSnapshotStatus(t *tool, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "snapshot status requires exactly one argument")
	}
	s, err := offline.StatusOf(args[0], t.fileOptions())
	if err != nil {
		return err
	}
	return t.printRow(s,
		[]field{
			{"Hash", s.Hash},
			{"Revision", s.Revision},
			{"Keys", s.TotalKey},
			{"Size", s.TotalSize},
			{"Version", s.Version},
		},
		[]string{"hash", "revision", "total keys", "total size", "version"},
		[]string{
			fmt.Sprintf("%x", s.Hash), fmt.Sprint(s.Revision), fmt.Sprint(s.TotalKey),
			humanize.Bytes(uint64(s.TotalSize)), s.Version,
		})
}

const bumpUsage = "Amount to add to the latest revision; 0 keeps the revision and marks nothing as compacted. " +
	"Without this flag, a single member takes its revision from the clock"

// restoreFlags are the flags that describe the restored member. They have the same names as in
// etcdutl.
type restoreFlags struct {
	name, cluster, token, peerURLs string
	dataDir, walDir                string
	unverified, compacted          bool
	bump, mmap                     uint64
	given                          func(flag string) bool
	// asEtcdutl makes --initial-cluster mandatory for any name other than the default, as in
	// etcdutl.
	asEtcdutl bool
}

func newSnapshotRestoreCommand(t *tool) *cobra.Command {
	f := &restoreFlags{asEtcdutl: true}
	cmd := &cobra.Command{
		Use:   "restore <filename> --data-dir {output dir} [options]",
		Short: "Creates a member of a new cluster from a snapshot",
		Long: `Creates the data directory for a member of a new cluster from a kvd or etcd snapshot.
To restore a cluster of several members, run the command once for each member, with
the same file and the same --initial-cluster. Then start all members. To return a
member to its existing cluster, use "kvd member rejoin" instead. If the old
cluster ever had several members, restored members get new IDs, even with the same
--initial-cluster-token.

Clients may have seen revisions later than the snapshot's. The command therefore
raises the revision and marks all earlier revisions as compacted. Watchers then
receive a compaction error and list their keys again, so that they do not mistake
cached data for current data. A single member takes its revision from the clock, and
gets new IDs. Several members add one billion, which is too little if their cluster
has been recovered or restored since the snapshot was saved; "kvd cluster recover
--from" has no such limit. If no existing client will reconnect, use
--bump-revision=0 to keep the revision.

If a restored member has the peer URL of one of the snapshot's members, the new cluster
replaces the old one: it rejects the other old members, and continues its backup. For
that, the command must be able to read the backup target in the host's configuration.

The snapshot is verified before anything is written, and the new files are renamed
into place only when they are completely on disk. The data directory must be empty
or not exist; move an existing "member" directory out of it first.
If you run the command as root, the files get the owner of the data directory.`,
		Example: `  kvd snapshot restore backup.db --data-dir /var/lib/kvd --name n1 \
    --initial-cluster n1=https://10.0.0.1:2380 --initial-advertise-peer-urls https://10.0.0.1:2380
  kvd snapshot restore backup.db --data-dir test --bump-revision=0`,
		Run: t.run(func(cmd *cobra.Command, args []string) error { return runSnapshotRestore(t, cmd, f, args) }),
	}
	f.addMemberFlags(cmd)
	flags := cmd.Flags()
	flags.BoolVar(&f.unverified, "skip-hash-check", false,
		"Do not verify the snapshot's checksum; required for a database file that was copied from a data directory")
	flags.Uint64Var(&f.mmap, "initial-memory-map-size", 0,
		"Ignored: a restore uses the same amount of memory for any database size")
	flags.Uint64Var(&f.bump, "bump-revision", bootstrap.DefaultBump, bumpUsage)
	flags.BoolVar(&f.compacted, "mark-compacted", true,
		"Treat all revisions before the bumped revision as compacted; requires --bump-revision > 0")
	return cmd
}

// addMemberFlags adds the flags that specify the new member's identity and directories.
func (f *restoreFlags) addMemberFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	f.given = flags.Changed
	flags.StringVar(&f.dataDir, "data-dir", "", "Path to the output data directory")
	flags.StringVar(&f.walDir, "wal-dir", "", "Path to the WAL directory (default: wal-dir from the configuration that "+
		"uses this data directory, or inside --data-dir)")
	flags.StringVar(&f.cluster, "initial-cluster", "default=http://localhost:2380",
		"Names and peer URLs of all members of the restored cluster")
	flags.StringVar(&f.token, "initial-cluster-token", "etcd-cluster",
		"Token that distinguishes the restored cluster from others with the same members")
	flags.StringVar(&f.peerURLs, "initial-advertise-peer-urls", "http://localhost:2380",
		"List of this member's peer URLs to advertise to the rest of the cluster")
	flags.StringVar(&f.name, "name", "default", "Human-readable name for this member")
	_ = cmd.MarkFlagDirname("data-dir") // these calls fail only for an unknown flag
	_ = cmd.MarkFlagDirname("wal-dir")
}

func runSnapshotRestore(t *tool, cmd *cobra.Command, f *restoreFlags, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "snapshot restore requires exactly one argument")
	}
	bumped := cmd.Flags().Changed("bump-revision")
	marked := cmd.Flags().Changed("mark-compacted")
	switch {
	case marked && !f.compacted && bumped && f.bump > 0, marked && f.compacted && bumped && f.bump == 0:
		return cli.Failf(cli.ExitBadArgs, "--mark-compacted required if --bump-revision > 0, "+
			"and has no meaning without; to restore without either use --bump-revision=0")
	case marked && !f.compacted:
		f.bump = 0
	}
	r := offline.Restore{Snapshot: args[0], Bump: f.bump, Unverified: f.unverified}
	done, err := f.describeMember(&r)
	if err != nil {
		return err
	}
	defer done()
	ctx, stop := cli.InterruptContext()
	defer stop()
	outcome, err := f.restore(ctx, t, &r, t.fileOptions())
	if err != nil {
		return explainCancel(err)
	}
	reportRestored(t, &r, outcome, "file")
	return printRestored(t, outcome, "")
}

// restoredOutput is the JSON output of a restore that creates a member.
type restoredOutput struct {
	Cluster  string `json:"cluster"`
	Member   string `json:"member"`
	Revision int64  `json:"revision"`
	At       string `json:"moment,omitempty"`
}

func printRestored(t *tool, outcome offline.Outcome, at string) error {
	return t.printOutcome(restoredOutput{outcome.Cluster.String(), outcome.ID.String(), outcome.Revision, at})
}

// restore performs a restore. If the target is the data directory of this host's configured member, it first asks
// that member's cluster. clusters is as for provision.ManualSuccession.
func (f *restoreFlags) restore(
	ctx context.Context, t *tool, r *offline.Restore, o offline.Options, clusters ...string,
) (offline.Outcome, error) {
	c := config.OfDataDir(r.Member.DataDir, os.Environ(), bounded.ReadConfig)
	if c != nil {
		if err := provision.CheckRestore(ctx, c, r, o); err != nil {
			return offline.Outcome{}, err
		}
	}
	if !t.isEtcdutl {
		r.FromClock = len(r.Member.Cluster) == 1 && r.Bump > 0 && !f.given("bump-revision")
		warn := func(text string) { fmt.Fprintf(t.errs, "Warning: %s.\n", text) }
		r.Succession = provision.ManualSuccession(ctx, c, r.Member.Cluster, warn, clusters...)
	}
	return r.Run(ctx, o)
}

// describeMember fills in the new member from the flags. The caller must call done after the restore.
func (f *restoreFlags) describeMember(r *offline.Restore) (done func(), err error) {
	if err := f.memberOptions(&r.Member); err != nil {
		return nil, err
	}
	// Without the service's TLS settings, only members that use plaintext can be asked.
	client := peer.NewClient(peer.ClientOptions{})
	if c := config.OfDataDir(f.dataDir, os.Environ(), bounded.ReadConfig); c != nil {
		if configured, err := daemon.NewPeerClient(c); err == nil {
			client = configured
		}
	}
	r.Member.Peers = client
	r.AnyToken = !f.given("initial-cluster-token")
	return client.Close, nil
}

// memberOptions fills in o from the flags.
func (f *restoreFlags) memberOptions(o *bootstrap.Options) error {
	if !f.given("initial-cluster") && !f.asEtcdutl { // default to a single-member cluster, as the server does
		f.cluster = f.name + "=" + strings.ReplaceAll(f.peerURLs, ",", ","+f.name+"=")
	}
	peers, err := config.ParseURLs(f.peerURLs)
	if err != nil {
		return fmt.Errorf("--initial-advertise-peer-urls=%s: %w", f.peerURLs, err)
	}
	initial, err := config.ParseInitialCluster(f.cluster)
	if err != nil {
		return fmt.Errorf("--initial-cluster=%s: %w", f.cluster, err)
	}
	f.dataDir = cmp.Or(f.dataDir, f.name+".etcd")
	if !f.given("wal-dir") {
		f.walDir = config.WALDirOf(f.dataDir, os.Environ(), bounded.ReadConfig)
	}
	*o = bootstrap.Options{
		DataDir: f.dataDir, WALDir: f.walDir, Name: f.name, Token: f.token,
		Cluster: initial.Seeds(), Advertised: config.URLStrings(peers),
	}
	return nil
}

// reportRestored describes the restored member. same names what the other members must be restored
// from. It writes to standard error, because etcdutl prints nothing on standard output and scripts
// may rely on that.
func reportRestored(t *tool, r *offline.Restore, outcome offline.Outcome, same string) {
	fmt.Fprintf(t.errs, "Restored %s into %s: member %s (%s) of the new cluster %s, at revision %d.\n",
		r.Snapshot, r.Member.DataDir, outcome.ID, r.Member.Name, outcome.Cluster, outcome.Revision)
	if outcome.Revision != outcome.From {
		fmt.Fprintf(t.errs, "The snapshot is at revision %d. Clients see revision %d, and all earlier revisions as "+
			"compacted (--bump-revision=0 keeps the revision).\n", outcome.From, outcome.Revision)
	}
	if !outcome.Random { // The snapshot's cluster or an earlier restore has the same ID.
		fmt.Fprintln(t.errs, "The Raft term starts again, and clients may already know this cluster ID. Once the cluster runs, "+
			"restart Patroni and any other client that remembers the term, or they may reject the members as stale.")
	}
	// Members are restored separately, so neither a clock nor a host's old data may change the default.
	if t.terminal && r.Bump == bootstrap.DefaultBump && !r.FromClock {
		fmt.Fprintf(t.errs, "If the cluster has been recovered or restored since this data was saved, revisions go back. "+
			"In that case, restore all members with one value, such as --bump-revision=%d.\n",
			bootstrap.NextRevision(outcome.From, t.now())-outcome.From)
	}
	if r.Member.WALDir != "" {
		fmt.Fprintf(t.errs, "Its WAL is in %s (wal-dir).\n", r.Member.WALDir)
	}
	if outcome.FreelistDamage != nil {
		fmt.Fprintf(t.errs, "The snapshot's freelist is damaged (%v), and was rebuilt. "+
			"That affects no data, but check the disk.\n", outcome.FreelistDamage)
	}
	if outcome.Alarms > 0 {
		fmt.Fprintf(t.errs, "The snapshot carries %d alarm(s) from the old cluster. After the new cluster starts, "+
			"run 'kvctl alarm list' and 'kvctl alarm disarm'.\n", outcome.Alarms)
	}
	var others []string
	for _, s := range r.Member.Cluster {
		if s.Name != r.Member.Name {
			others = append(others, s.Name)
		}
	}
	if len(others) > 0 {
		slices.Sort(others)
		fmt.Fprintf(t.errs, "Restore the same %s for the other members, too: %s. "+
			"They do not fetch the data from this member.\n", same, strings.Join(others, ", "))
	}
	if outcome.Token != r.Member.Token && !outcome.Random {
		fmt.Fprintf(t.errs, "The token %q would reuse the old cluster's member IDs, and the old members could then "+
			"overwrite the restored data, so the new members have different IDs. "+
			"The configuration can stay as it is. If you restore a member with etcdutl, pass --initial-cluster-token=%q.\n",
			r.Member.Token, outcome.Token)
	}
}
