package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/clock"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/mirror"
	"kvd/internal/health/remedy"
)

const mirrorReportInterval = 30 * time.Second

// mirrorOptions holds the flags of "make-mirror".
type mirrorOptions struct {
	prefix       string
	rev          int64
	maxTxnOps    uint
	destPrefix   string
	noDestPrefix bool
	extraKeys    string

	cert, key, cacert string
	insecureTransport bool
	user, password    string
}

func newMirrorCommand(p *program) *cobra.Command {
	var o mirrorOptions
	cmd := &cobra.Command{
		Use:   "make-mirror [options] <destination>",
		Short: "Continuously mirrors keys to another cluster",
		Long: `Copies all keys, or the keys with a prefix, to another cluster, and then replicates
changes until interrupted. Every 30 seconds, it prints the total number of changes
replicated. The destination is a comma-separated list of endpoints of one cluster.

$ kvctl make-mirror --prefix app/ --dest-prefix copy/app/ http://10.1.0.1:2379

With --rev, the initial copy is skipped and replication starts at that revision. On exit,
if it has replicated any change, the command prints the --rev value with which to resume.

If the destination's prefix has keys that the source lacks, the initial copy fails before
it writes anything, unless --extra-keys says what to do. Use "delete" for a standby, so
that keys that were deleted while no mirror ran are deleted there too, and "keep" to merge.
"delete" fails if the source has fewer than half as many keys as the destination, because
it may have lost its data. Under the name etcdctl, the default is "keep".

Leases are not mirrored.
`,
		GroupID: groupUtility,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runMakeMirror(p, cmd, args, &o) }),
	}
	fs := cmd.Flags()
	fs.StringVar(&o.prefix, "prefix", "", "mirror only the keys with this prefix")
	fs.Int64Var(&o.rev, "rev", 0, "skip the initial copy and replicate changes from this revision (0 to copy first)")
	fs.UintVar(&o.maxTxnOps, "max-txn-ops", 128, "maximum number of operations per transaction at the destination")
	fs.StringVar(&o.destPrefix, "dest-prefix", "", "prefix at the destination (default: the value of --prefix)")
	fs.BoolVar(&o.noDestPrefix, "no-dest-prefix", false, "remove the prefix from keys at the destination")
	fs.StringVar(&o.extraKeys, "extra-keys", "", "delete or keep the destination's keys that the source lacks at the initial copy")
	o.bindCredentials(fs)
	return cmd
}

// bindCredentials declares the flags for connecting to the destination.
func (o *mirrorOptions) bindCredentials(fs *pflag.FlagSet) {
	fs.StringVar(&o.cert, "dest-cert", "", "file containing the client TLS certificate for the destination")
	fs.StringVar(&o.key, "dest-key", "", "file containing the client TLS private key for the destination")
	fs.StringVar(&o.cacert, "dest-cacert", "", "file containing the CA certificates for verifying the destination")
	fs.BoolVar(&o.insecureTransport, "dest-insecure-transport", true, "connect without TLS unless the destination specifies it")
	fs.StringVar(&o.user, "dest-user", "", "username[:password] for the destination; prompts if no password is given")
	fs.StringVar(&o.password, "dest-password", "", "password for the destination; if set, --dest-user must not include one")
}

// newDestination returns a session for the destination cluster.
func (s *session) newDestination(endpoints []string, user *clientv3.AuthConfig, o *mirrorOptions) *session {
	spec := s.Spec.Clone()
	spec.Endpoints = endpoints
	spec.Secure = &clientv3.SecureConfig{Cert: o.cert, Key: o.key, Cacert: o.cacert, InsecureTransport: o.insecureTransport}
	spec.Auth = user
	s.shell = remedy.Shell{} // From here on, a hint may concern either cluster.
	destination := newSession(s.program)
	destination.Spec = spec
	destination.Logger = s.Logger
	destination.LastWarning = s.LastWarning
	return destination
}

func runMakeMirror(p *program, cmd *cobra.Command, args []string, o *mirrorOptions) error {
	extraKeys := mirror.ExtraKeys(o.extraKeys)
	switch {
	case len(args) != 1:
		return cli.Failf(cli.ExitBadArgs, "make-mirror takes one destination argument")
	case o.noDestPrefix && o.destPrefix != "":
		return cli.Failf(cli.ExitBadArgs, "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one")
	case o.maxTxnOps == 0:
		return cli.Failf(cli.ExitBadArgs, "--max-txn-ops must be at least 1")
	case !slices.Contains([]mirror.ExtraKeys{mirror.RejectExtraKeys, mirror.DeleteExtraKeys, mirror.KeepExtraKeys}, extraKeys):
		return cli.Failf(cli.ExitBadArgs, "--extra-keys must be delete or keep, not %q", o.extraKeys)
	case p.etcdctl && extraKeys == mirror.RejectExtraKeys:
		extraKeys = mirror.KeepExtraKeys
	}
	if o.destPrefix == "" && !o.noDestPrefix {
		o.destPrefix = o.prefix
	}
	// Like etcdctl, read the destination's password first. Scripts pipe in both passwords in that
	// order.
	user, err := p.login(o.user, o.password, "Destination Password: ")
	if err != nil {
		return err
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	destination := s.newDestination(strings.Split(args[0], ","), user, o)
	m := o.newMirror(s)
	m.ExtraKeys = extraKeys
	m.Destination, err = destination.Connect()
	if err != nil {
		return err
	}
	defer closeClient(m.Destination)
	m.Source, err = s.Connect()
	if err != nil {
		return err
	}
	defer closeClient(m.Source)
	s.reportWaiting(m.Source)
	destination.reportWaiting(m.Destination)
	return mirrorUntilSignal(s, destination, m)
}

// mirrorUntilSignal runs the mirror until it fails or a signal arrives, and prints how to resume.
func mirrorUntilSignal(s, destination *session, m *mirror.Mirror) error {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	defer signal.Stop(signals)
	ctx, cancel := context.WithCancel(context.Background())
	var stopped os.Signal
	var working sync.WaitGroup
	working.Go(func() {
		select {
		case stopped = <-signals:
			cancel()
		case <-ctx.Done():
		}
	})
	working.Go(func() { reportMirrorProgress(ctx, s.program, m) })
	err := m.Run(ctx)
	cancel()
	working.Wait()
	if errors.Is(err, rpctypes.ErrCompacted) {
		// The usual hint, to use a newer revision, would silently skip changes.
		s.warnf("The source has compacted changes that were not mirrored. Run the command without --rev to copy all keys again, " +
			"and with --extra-keys=delete to delete the keys that the source no longer has.\n")
		return err
	}
	if last := m.LastRevision(); last > 0 {
		s.warnf("Changes were replicated up to revision %d. To resume, use --rev=%d.\n", last, last+1)
	}
	switch stopped {
	case nil:
		return mirrorError(s, destination, err)
	case syscall.SIGTERM:
		exitBySIGTERM()
	}
	return &cli.Error{Code: exitInterruptedMirror}
}

// newMirror returns a mirror without clients that shows its progress on the session's terminal.
func (o *mirrorOptions) newMirror(s *session) *mirror.Mirror {
	return &mirror.Mirror{
		Prefix: o.prefix, DestinationPrefix: o.destPrefix, Revision: o.rev, MaxTxnOps: int(o.maxTxnOps),
		StartCopy:   func(keys int64) mirror.Progress { return s.bar("copying", keys, progress.Count("keys")) },
		StartFollow: func() mirror.Progress { return s.bar("following", 0, progress.Count("changes")) },
	}
}

// mirrorError adds a hint about the cluster that caused err.
func mirrorError(source, destination *session, err error) error {
	if _, ok := errors.AsType[mirror.DestinationError](err); ok {
		return destination.clusterError(cli.ExitError, err)
	}
	if errors.Is(err, mirror.ErrWatchEnded) {
		return err
	}
	return source.clusterError(cli.ExitError, err)
}

// exitBySIGTERM terminates the process with an unhandled SIGTERM. A service manager treats that as
// a clean stop, whereas it treats a nonzero exit code as a failure.
func exitBySIGTERM() {
	signal.Reset(syscall.SIGTERM)
	if syscall.Kill(os.Getpid(), syscall.SIGTERM) == nil {
		time.Sleep(time.Second) // the signal may be delivered to another thread
	}
}

// exitInterruptedMirror is the exit code after SIGINT. Shells report the same code for an
// interrupted etcdctl.
const exitInterruptedMirror = 130

// reportMirrorProgress periodically prints the number of replicated changes.
func reportMirrorProgress(ctx context.Context, p *program, m *mirror.Mirror) {
	for range clock.Every(ctx, mirrorReportInterval) {
		if p.terminal {
			fmt.Fprint(p.errs, progress.EraseLine)
		}
		_ = p.printResult(m.Changes(), "%d", m.Changes()) // an output error must not stop the mirror
	}
}
