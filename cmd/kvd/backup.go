package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/external"
	"kvd/internal/backup/restore"
	"kvd/internal/daemon"
)

func newBackupCommand(t *tool) *cobra.Command {
	group := &cobra.Command{
		Use:   "backup <subcommand>",
		Short: "Lists, verifies and runs continuous backups",
	}
	t.addFileFlags(group)
	group.AddCommand(newBackupListCommand(t), newBackupVerifyCommand(t), newBackupRunCommand(t))
	group.AddCommand(newBackupServeCommand(t), newBackupHistoryCommand(t))
	return group
}

// verifyFlags are the flags of "kvd backup verify".
type verifyFlags struct {
	keyFile  string
	dir      string
	throttle bool // set when a member runs the command on its own host
}

func newBackupVerifyCommand(t *tool) *cobra.Command {
	f := &verifyFlags{}
	cmd := &cobra.Command{
		Use:   "verify <target>",
		Short: "Verifies a continuous backup by restoring it into a scratch directory",
		Long: `Verifies a continuous backup. Once a day, the cluster uploads a hash of its
keys. This command restores the backup up to the newest hash and compares the
restored keys with that hash. It also reads all later segments. The command
needs no running cluster and changes nothing at the target. If data is missing,
damaged or different, it reports the problem and exits with code 1.

The leader runs the same verification every night, and reports the result in its
metrics, in its logs and in "kvctl status".`,
		Example: `  kvd backup verify s3://backups/kvd
  kvd backup verify file:///mnt/backup --backup-key-file backup.key --dir /var/tmp`,
		Run: t.run(func(_ *cobra.Command, args []string) error { return runBackupVerify(t, f, args) }, reportFormats()...),
	}
	flags := cmd.Flags()
	flags.StringVar(&f.keyFile, "backup-key-file", "", "Key file of an encrypted backup")
	flags.StringVar(&f.dir, "dir", "",
		"Parent of the scratch directory, which needs space for the database (default: $TMPDIR, or /var/tmp)")
	flags.BoolVar(&f.throttle, "gently", false, "Use at most a quarter of one CPU, for running on a member's host")
	_ = cmd.MarkFlagDirname("dir") // fails only for an unknown flag
	return cmd
}

func runBackupVerify(t *tool, f *verifyFlags, args []string) error {
	if len(args) != 1 && !daemon.IsChild() {
		return cli.Failf(cli.ExitBadArgs, "verify requires exactly one argument, the URL of the backup")
	}
	stopGuard := daemon.GuardChild(t.errs)
	defer stopGuard()
	progress := t.fileOptions().Progress
	if f.throttle {
		progress = restore.Throttle(progress)
	}
	ctx, stop := cli.InterruptContext()
	defer stop()
	keys, err := backup.ReadKeys(f.keyFile)
	if err != nil {
		return err
	}
	history, err := openToVerify(ctx, args, keys)
	if err != nil {
		return withChildExitCode(err)
	}
	dir, err := restore.MakeTempDir(f.dir, "kvd-verify-*")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir) //nolint:errcheck // a leftover directory is harmless and clearly named
	verified, err := restore.Verify(ctx, history, dir, progress)
	if errors.Is(err, context.Canceled) {
		return errors.New("canceled; no problem had been found so far")
	}
	if err != nil {
		return withChildExitCode(err)
	}
	return printVerified(t, history.Cluster, verified)
}

// openToVerify lists the backup. A member's child has the name of the hash as a second argument.
func openToVerify(ctx context.Context, args []string, keys backup.Keys) (*backup.History, error) {
	if len(args) > 1 {
		return backup.OpenForHash(ctx, args[0], keys, args[1])
	}
	return backup.Open(ctx, args[0], keys)
}

func printVerified(t *tool, cluster string, verified restore.Verified) error {
	output := verifyOutput{
		Cluster:  cluster,
		At:       verified.At.String(),
		Time:     verified.Time,
		Revision: verified.KeysHash.Revision,
		Hash:     verified.Hash,
	}
	return t.printReport(output, []field{
		{"cluster", output.Cluster},
		{"point in time", output.At},
		{"time of the hash", output.Time.Format(time.RFC3339Nano)},
		{"verified revision", output.Revision},
		{"hash", output.Hash},
		{"later segments read", verified.Rest},
	}, nil, nil)
}

// verifyOutput is the output of "kvd backup verify".
type verifyOutput struct {
	Cluster  string    `json:"cluster"`
	At       string    `json:"moment"`
	Time     time.Time `json:"time"`
	Revision int64     `json:"revision"`
	Hash     uint32    `json:"hash"`
}

// verifyBackupArgs returns the arguments of the child process that verifies a member's backup.
func verifyBackupArgs(target, hash, keyFile string) []string {
	return []string{"backup", "verify", target, hash, "--gently", "--backup-key-file=" + keyFile}
}

// withChildExitCode gives err a private exit code if this process is a member's child and the backup is
// broken. For users and scripts, every failed verification has exit code 1.
func withChildExitCode(err error) error {
	if daemon.IsChild() && restore.IsBroken(err) {
		return cli.Fail(daemon.ExitBackupBroken, err)
	}
	return err
}

// backupRun holds the flags of "kvd backup run".
type backupRun struct {
	endpoints []string
	connection
	keyFile string
	options external.Options
}

func newBackupRunCommand(t *tool) *cobra.Command {
	r := &backupRun{}
	cmd := &cobra.Command{
		Use:   "run <target> --endpoints {client URLs}",
		Short: "Continuously backs up an etcd cluster through its client API",
		Long: `Backs up a cluster whose members cannot back themselves up, such as an etcd cluster,
and runs until it is stopped. The command saves a snapshot, then watches all keys and
uploads the changes every 5 seconds. "kvd restore" reads the result like any other
continuous backup. You do not need this command if a kvd member can become the
leader, because a kvd leader uploads the backup itself. In that case, set the
"backup" option on the members.

Keys, revisions and leases are backed up as they change. Compactions, users and roles
are checked once a minute. If users or roles have changed, the command takes a new
snapshot, at most every 5 minutes. With authentication enabled, it needs a user that
can read all keys and save snapshots (the root role). Run one instance per cluster, as
a service.`,
		Example: `  kvd backup run s3://backups/etcd --endpoints https://10.0.0.1:2379,https://10.0.0.2:2379 \
    --cacert ca.crt --cert client.crt --key client.key`,
		Run: t.run(func(_ *cobra.Command, args []string) error {
			if len(args) != 1 || len(r.endpoints) == 0 {
				return cli.Failf(cli.ExitBadArgs, "backup run requires the URL of the backup and --endpoints")
			}
			r.options.Target = args[0]
			r.options.Logger = slog.New(slog.NewTextHandler(t.errs, nil))
			if err := r.run(); err != nil {
				return err
			}
			return t.printOutcome(struct{}{})
		}),
	}
	flags := cmd.Flags()
	flags.StringSliceVar(&r.endpoints, "endpoints", nil, "Client URLs of the cluster")
	r.connection.add(flags)
	flags.StringVar(&r.keyFile, "backup-key-file", "", "Key file for encrypting the backup")
	flags.IntVar(&r.options.Retention.All, "backup-keep-all", 2,
		"Days for which every point in time can be restored, counted back from the newest backup; 0 keeps everything")
	flags.IntVar(&r.options.Retention.Daily, "backup-keep-daily", 30,
		"Days for which one snapshot per day is kept, counted back from the newest backup")
	flags.DurationVar(&r.options.Interval, "interval", 5*time.Second, "Time between two backup segments")
	return cmd
}

func (r *backupRun) run() error {
	keys, err := backup.ReadKeys(r.keyFile)
	if err != nil {
		return err
	}
	r.options.Keys = keys
	ctx, stop := cli.InterruptContext()
	defer stop()
	// the client must outlive the signal, to process the last events
	connected, err := r.Dial(context.Background(), r.endpoints)
	if err != nil {
		return err
	}
	defer connected.Close()
	return external.Run(ctx, connected, r.options)
}
