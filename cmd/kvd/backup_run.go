package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/external"
)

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
			return r.run()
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
