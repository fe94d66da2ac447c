package daemon

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"kvd/internal/api"
	"kvd/internal/api/httpapi"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/systemd"
)

// ErrRestart means that auto-rejoin continues in a new process. A member that has failed cannot be
// shut down cleanly, so it is not replaced within the same process.
var ErrRestart = errors.New("auto-rejoin needs a restart")

// restartPause keeps a start that fails repeatedly from using a whole core.
const restartPause = 500 * time.Millisecond

// Reexec replaces the process with a new one that has the same ID, arguments and environment. It is
// for ErrRestart without a service manager, and returns only if it fails.
func Reexec() error {
	executable, err := os.Executable()
	if err != nil {
		return err
	}
	time.Sleep(restartPause)
	return os.NewSyscallError("execve", syscall.Exec(executable, os.Args, os.Environ()))
}

// rejoinSuffix is the suffix of the default auto-rejoin-dir.
const rejoinSuffix = "-rejoin"

// rejoinDir returns auto-rejoin-dir or its default. The packaged units prepare a state directory
// for it, because the service can write nowhere else.
func rejoinDir(c *config.Config, getenv func(string) string) string {
	if c.Healing.RejoinDir != "" {
		return c.Healing.RejoinDir
	}
	if dir := systemd.RecordDirectory(getenv); dir != "" {
		return dir
	}
	dir, err := filepath.Abs(c.Member.DataDir)
	if err != nil {
		dir = c.Member.DataDir
	}
	return dir + rejoinSuffix
}

// checkRejoinDir returns an error if auto-rejoin-dir would be lost together with the data.
func checkRejoinDir(c *config.Config) error {
	if !c.Healing.AutoRejoin || c.Healing.RejoinDir == "" {
		return nil
	}
	data, err := filepath.Abs(c.Member.DataDir)
	if err != nil {
		return err
	}
	dir, err := filepath.Abs(c.Healing.RejoinDir)
	if err != nil {
		return err
	}
	if below, err := filepath.Rel(data, dir); err == nil && filepath.IsLocal(below) {
		return fmt.Errorf("%s is inside data-dir, but must survive its loss; choose another directory", dir)
	}
	return nil
}

// CheckNotSuperseded returns an error if auto-rejoin's record shows that the host has replaced the member
// whose data is in the data directory.
func CheckNotSuperseded(c *config.Config) error {
	if !c.Healing.AutoRejoin {
		return nil
	}
	_, err := (&autorejoin.Host{Member: identityOptions(c), Dir: rejoinDir(c, os.Getenv)}).CheckNotSuperseded()
	return err
}

// autoRejoin connects package autorejoin to a member. Its methods do nothing if the option is off.
type autoRejoin struct {
	host     *autorejoin.Host     // nil if the option is off
	recovery *autorejoin.Recovery // not nil while the member has no usable data
	replaced bool                 // this process has replaced the member
}

func newAutoRejoin(p *process, notices *health.Board) *autoRejoin {
	c := p.config
	if !c.Healing.AutoRejoin || c.Unsafe.ForceNewCluster {
		return &autoRejoin{}
	}
	return &autoRejoin{host: &autorejoin.Host{
		Member:     identityOptions(c),
		Dir:        rejoinDir(c, os.Getenv),
		Interval:   c.Healing.RejoinInterval,
		TieBreaker: c.Healing.LeaderPriority == 0,
		BuiltinCA:  hasManagedCertificates(c),
		Notices:    notices,
		Logger:     p.logger,
		Advertised: func() []string { return config.URLStrings(AtCurrentAddress(c).Advertise.Peer) },
	}}
}

// beforeListen inspects the data directory. With the built-in CA it also replaces the member if
// necessary, because no port can be opened without a certificate.
func (a *autoRejoin) beforeListen(ctx context.Context, p *process) (err error) {
	if a.host == nil {
		return nil
	}
	if err := checkRejoinDir(p.config); err != nil {
		return asConfigError(fmt.Errorf("auto-rejoin-dir: %w", err))
	}
	a.host.MissingMount = record.CheckMounted(recordDir(p.config), p.config, "/etc")
	if a.host.MissingMount != nil { // The entry may be outdated, so a first start continues.
		p.logger.Warn("the data directory's file system may be missing", "error", a.host.MissingMount)
	}
	warnIfRecordSharesMount(p.config, p.logger)
	if id, err := a.host.CheckNotSuperseded(); err != nil {
		return fmt.Errorf("%w; otherwise: %w", err, &RemovedError{Member: id, DataDir: p.config.Member.DataDir})
	}
	a.recovery, err = a.host.Prepare(ctx)
	if err != nil || a.recovery == nil || !a.host.BuiltinCA {
		return err
	}
	return a.recover(ctx, p, nil)
}

// beforeOpen returns once it is safe to open the data directory. Meanwhile it borrows the peer
// ports, on which members without data find each other.
func (a *autoRejoin) beforeOpen(ctx context.Context, p *process) error {
	if a.recovery == nil {
		return nil
	}
	var borrowed []net.Listener
	for _, port := range p.ports.peer {
		shared := &sharedListener{Listener: port.Listener}
		port.Listener = shared
		borrowed = append(borrowed, shared.lend())
	}
	serving, stop := context.WithCancel(ctx)
	defer stop()
	served := make(chan error, 1)
	handler := a.recovery
	go func() { served <- httpapi.Serve(serving, handler, nil, borrowed...) }()
	client := peer.NewClient(peerClientOptions(p.config, p.tls.peers.Client))
	defer client.Close()
	err := a.recover(ctx, p, client)
	stop()
	return errors.Join(err, <-served)
}

func (a *autoRejoin) recover(ctx context.Context, p *process, client *peer.Client) (err error) {
	p.status.set("asking the other members, because this one has no usable data")
	a.replaced, err = a.recovery.Run(ctx, client, p.status.set)
	a.recovery = nil
	return err
}

// openFailed returns the result of a start that could not open the data directory. The new member
// that auto-rejoin has added fails to join if the membership has changed meanwhile. The result is
// then ErrRestart, so that the next process asks the other members again.
func (a *autoRejoin) openFailed(ctx context.Context, err error) error {
	if a.replaced && ctx.Err() == nil && !wal.Exists(a.host.Member.Paths().Log) {
		return fmt.Errorf("%w: %w", ErrRestart, err)
	}
	return err
}

// exitError returns the error with which the process exits. If err shows that the member must be
// replaced, it records that for the next start.
func (a *autoRejoin) exitError(err error) error {
	if a.host == nil || err == nil {
		return err
	}
	if hasDiverged(err) {
		a.host.Notices.Post(health.AutoRejoin, health.Blocked, "this member is not replaced, "+
			"because its data may be the version to keep; compare the members, and replace the wrong ones manually")
	}
	removed, wasRemoved := errors.AsType[*RemovedError](err)
	mustRejoin := isDamage(err) || wasRemoved && a.host.Removes(removed.Member)
	if !mustRejoin {
		return err
	}
	if markErr := a.host.MarkDamaged(err); markErr != nil {
		return errors.Join(err, fmt.Errorf("auto-rejoin cannot replace the member: %w", markErr))
	}
	return fmt.Errorf("%w: %w", ErrRestart, err)
}

// isDamage reports whether err means that this member's data is unusable.
func isDamage(err error) bool {
	_, inWAL := errors.AsType[*wal.CorruptError](err)
	_, inStore := errors.AsType[*store.CorruptError](err)
	isInconsistent := errors.Is(err, bootstrap.ErrInconsistent) || errors.Is(err, replica.ErrMismatch)
	mustReplace := MustReplace(err) && !hasDiverged(err)
	return inWAL || inStore || isInconsistent || mustReplace || errors.Is(err, autorejoin.ErrAlarm)
}

// hasDiverged reports whether err means that this member has readable data that the others lack,
// for example because this host was restored, or because the others were rolled back or
// bootstrapped again. A hash mismatch at startup also counts, because it can mean either divergence
// or damage. Only an operator can decide which data to keep.
func hasDiverged(err error) bool {
	return errors.Is(err, maintenance.ErrHistory) || errors.Is(err, replica.ErrDiverged) || errors.Is(err, maintenance.ErrCorrupt)
}

// newRejoinHelper returns the part of auto-rejoin that runs on a connected member, or nil if the
// option is off.
func (m *memberRole) newRejoinHelper(host *autorejoin.Host) *autorejoin.Helper {
	if host == nil {
		return nil
	}
	return &autorejoin.Helper{
		Host: host, ID: m.opened.ID, Peers: m.transport.Client(), Ready: m.api.CaughtUp,
		Cluster: rejoinCluster{m.api.Membership(), m.cluster.surveyor, m.config.Raft.PreVote},
	}
}

// rejoinCluster implements autorejoin.Cluster.
type rejoinCluster struct {
	api.Membership
	*survey.Surveyor
	preVote bool
}

// HasHadElection implements autorejoin.Cluster.
func (c rejoinCluster) HasHadElection() bool {
	status := c.Replica.Status()
	members := c.Replica.View().Members.Members()
	// A raised term counts only with pre-vote. Without pre-vote, a member raises its term even if
	// no other member has started.
	termWasRaised := c.preVote && status.Term > member.BootstrapTerm
	hasCommitted := status.Commit > uint64(len(members))
	return termWasRaised || status.Leader != 0 || hasCommitted
}

// sharedListener lends a listener to a temporary server, without closing the socket when that server
// stops. The owner must not call Accept until the borrower's Accept has returned.
//
// An Accept on the underlying listener cannot be interrupted, so the borrower leaves it pending, and
// the owner takes its result. The goroutine that runs the pending Accept exits when the listener is
// closed.
type sharedListener struct {
	net.Listener
	pending chan accepted // nil if no Accept is pending
}

type accepted struct {
	conn net.Conn
	err  error
}

// Accept implements net.Listener.
func (l *sharedListener) Accept() (net.Conn, error) {
	if l.pending == nil {
		return l.Listener.Accept()
	}
	a := <-l.pending
	l.pending = nil
	return a.conn, a.err
}

// lend returns the borrower's listener.
func (l *sharedListener) lend() net.Listener {
	closed := make(chan struct{})
	return borrowedListener{l, closed, sync.OnceFunc(func() { close(closed) })}
}

type borrowedListener struct {
	*sharedListener
	closed  <-chan struct{}
	release func()
}

// Accept implements net.Listener.
func (l borrowedListener) Accept() (net.Conn, error) {
	if l.pending == nil {
		pending := make(chan accepted, 1)
		l.pending = pending
		go func() {
			conn, err := l.Listener.Accept()
			pending <- accepted{conn, err}
		}()
	}
	select {
	case a := <-l.pending:
		l.pending = nil
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener. It leaves the socket open.
func (l borrowedListener) Close() error {
	l.release()
	return nil
}
