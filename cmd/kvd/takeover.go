package main

import (
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/provision/takeover"
)

const takeoverHelp = `Replaces the etcd service of this host with kvd, while the cluster serves
clients. Run it as root on each host. It supports etcd 3.5 to 3.7, and etcd 3.4
with --offline.

The command reads the settings from etcd's running process. It first checks the
versions, health and data of all members. It also checks that kvd's service can
access the data directory, TLS keys and ports, and that kvd can open a copy of
the data. It then saves a snapshot, takes the cluster's restart lock, moves
leadership away, swaps the services and compares the data again. If the switch
fails, it puts etcd back. If the command is interrupted, run it again.

Afterward, kvd.service runs as etcd's user with /etc/kvd/kvd.toml. etcd's unit
remains as a placeholder, so that the units that depend on it keep working.`

func newTakeoverCommand(t *tool) *cobra.Command {
	var o takeover.Options
	var access connection
	var rollback, finish bool
	cmd := &cobra.Command{
		Use:   "takeover",
		Short: "Replaces this host's etcd service with kvd, or puts etcd back",
		Long:  takeoverHelp,
		Example: `  kvd takeover --dry-run
  kvd takeover
  kvd takeover --rollback
  kvd takeover --finish`,
		Args: cobra.NoArgs,
		Run: t.run(func(*cobra.Command, []string) error {
			run := takeover.Run
			switch {
			case o.Snapshot != "" && !rollback:
				return cli.Failf(cli.ExitBadArgs, "--snapshot-file requires --rollback")
			case o.Timeout <= 0:
				return cli.Failf(cli.ExitBadArgs, "--timeout must be positive, but is %v", o.Timeout)
			case rollback:
				run = takeover.Rollback
			case finish:
				run = takeover.Finish
			}
			signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) // A lost SSH connection must not leave the member down.
			ctx, stop := cli.InterruptContext()
			defer stop()
			o.Credentials = access.Credentials
			return run(ctx, o, console{in: t.in, out: t.out, yes: o.Yes})
		}),
	}
	flags := cmd.Flags()
	access.add(flags)
	flags.BoolVar(&o.DryRun, "dry-run", false, "Run the checks and print the plan without changing anything")
	flags.BoolVar(&o.Yes, "yes", false, "Do not ask for confirmation")
	flags.BoolVar(&rollback, "rollback", false, "Return this host to etcd, with all writes since the takeover")
	flags.BoolVar(&finish, "finish", false, "Raise the cluster version once all hosts run kvd. "+
		"After that, returning to etcd 3.6 needs a downgrade, and returning to 3.5 is impossible")
	flags.BoolVar(&o.Offline, "offline", false, "Stop etcd, and start kvd only when no member runs etcd; required for etcd 3.4")
	flags.StringVar(&o.Snapshot, "snapshot-file", "", "File with the snapshot that a rollback to etcd 3.4 restores")
	flags.StringVar(&o.Unit, "unit", "", "etcd's systemd unit, if several members run on this host")
	flags.BoolVar(&o.AcceptPurgeRisk, "accept-purge-risk", false,
		"Allow files to stay in /var/lib/etcd, which a purge of Debian's etcd-server package deletes")
	flags.BoolVar(&o.AcceptDivergenceRisk, "accept-divergence-risk", false,
		"With authentication, allow kvd to run beside etcd before 3.5.30 or 3.6.11, although their data can diverge")
	flags.DurationVar(&o.Timeout, "timeout", 5*time.Minute, "How long to wait for the new server to become ready")
	cmd.MarkFlagsMutuallyExclusive("rollback", "finish")
	return cmd
}
