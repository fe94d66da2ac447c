// Package daemon runs a kvd process, either a cluster member or a proxy, from startup to shutdown.
//
// It assembles the packages below it, starts them in order, and stops them in reverse order. The type
// process holds what both roles share: the configuration, ports, TLS, the systemd status and the main
// loop. The types memberRole and proxyRole hold the rest.
//
// It also makes the decisions that need several of those packages:
//
//   - whether a member that is reported as removed exits (removal_reports.go);
//   - whether a recovery has caused a split brain (split_brain.go);
//   - whether a new cluster begins with authentication (root_password.go);
//   - when force-new-cluster may take effect again (recovery.go);
//   - which failures lead to an auto-rejoin (auto_rejoin.go);
//   - which address a member uses after its host has moved (host_address.go);
//   - whether the configuration would allow the next start (validate.go, config_monitor.go).
//
// A member starts in this order:
//
//  1. It compares the host with the service's record, and then opens or inherits its sockets. From
//     then on, connections wait in the kernel.
//  2. Package bootstrap opens the data directory, or creates a new member in it.
//  3. A member that has data compares it with that of the running members.
//  4. The replica, the watch hub and the transport start, and the member serves its peers, the local
//     socket and the web UI. The API's start gate holds most requests, and /readyz reports why.
//  5. The member publishes its name and URLs through Raft. Once that entry is applied, the member
//     accepts connections on its client ports, logs that it is ready and notifies systemd.
//
// At shutdown, a leader first transfers its leadership. The member then stops accepting clients,
// stops its services, closes its files, and saves the key index if it is large.
package daemon

import (
	"cmp"
	"context"
	"errors"
	"os"

	"golang.org/x/sys/unix"

	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/logging"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/systemd"
)

// Inputs holds what the command passes to Run.
type Inputs struct {
	Config   *config.Config
	Logger   *logging.Logger
	Version  string // kvd's version
	Commit   string // the commit that kvd was built from
	Notifier systemd.Notifier
	Root     string // the file system root for reading cgroup limits; "" means /
	// Reload delivers the new configuration, or the error from reading it, each time the operator
	// requests a reload.
	Reload <-chan Reload
	// RestartRequests delivers requests for a coordinated restart. It may be nil.
	RestartRequests <-chan os.Signal
	// CheckUnit returns an error if the service would fail to start again. RestartUnit asks systemd
	// to restart it. Both are required if Notifier is connected to systemd.
	CheckUnit, RestartUnit func(ctx context.Context) error
	// LoadConfig reads the configuration again. If it is nil, the configuration is not monitored.
	LoadConfig func() (*config.Config, error)
	// UnitVerdict is CheckUnit for that monitor. It returns the output of a failed check, or an error
	// if the service cannot be checked.
	UnitVerdict func(ctx context.Context) (faults string, err error)
	Files       vfs.FS // the file system of the WAL; nil means the operating system's
	// VerifyBackup returns the arguments with which this binary verifies a hash object at a target.
	// That command must call GuardChild, work in TMPDIR, and exit with ExitBackupBroken if the
	// backup is damaged. If VerifyBackup is nil, backups are not verified.
	VerifyBackup func(target, hash, keyFile string) (args []string)
}

// Reload is the result of reading the configuration again.
type Reload struct {
	Config *config.Config
	Err    error
}

// Run starts a member or a proxy and runs it until ctx is canceled or it fails. After a disk
// failure, Run returns without waiting for anything, and the caller must exit. It returns a
// *ConfigError if restarting is pointless until the configuration is changed.
func Run(ctx context.Context, in Inputs) error {
	p := newProcess(in)
	for _, w := range in.Config.Warnings {
		p.logger.Warn(w)
	}
	p.settings.logLimit(p.logger)
	kind, err := kindOf(in.Config)
	err = cmp.Or(checkRecord(in.Config), datadir.Explain(err))
	if err != nil {
		if !errors.Is(err, record.ErrNotMounted) { // The service manager retries until the disk is there.
			err = asConfigError(err)
		}
		p.status.set("not started: " + err.Error())
		return err
	}
	defer createMarker(upgradeReport, "cannot report a failed check to this process", p.logger)()
	if kind == datadir.Proxy {
		return p.runProxy(ctx, nil)
	}
	if kind == datadir.Member && in.Config.Proxy.Mode != "off" {
		p.logger.Warn("ignoring the proxy option because the data directory belongs to a member",
			"data-dir", in.Config.Member.DataDir, "proxy", in.Config.Proxy.Mode)
	}
	if warning := lostSettings(in.Config); warning != "" {
		p.logger.Warn(warning)
	}
	err = p.runMember(ctx)
	var full *bootstrap.FullError
	if !errors.As(err, &full) || in.Config.Proxy.Fallback != "proxy" {
		return err
	}
	p.logger.Warn("the discovered cluster is full; running as a proxy for it", "peer-urls", full.PeerURLs)
	return newProcess(in).runProxy(ctx, full.PeerURLs)
}

// kindOf returns whether a process with this configuration runs as a member or as a proxy, as far
// as that is known before discovery. The content of the data directory decides. The proxy option
// applies only if the directory is empty.
func kindOf(c *config.Config) (datadir.Kind, error) {
	kind, err := datadir.Identify(c.Member.DataDir)
	if err == nil && kind == datadir.Empty && c.Proxy.Mode != "off" {
		kind = datadir.Proxy
	}
	return kind, err
}

// ConfigError means that the process cannot run with the current configuration.
type ConfigError struct{ Err error }

func (e *ConfigError) Error() string { return e.Err.Error() }

// Unwrap returns the underlying error.
func (e *ConfigError) Unwrap() error { return e.Err }

// asConfigError wraps a startup error in a ConfigError, unless the disk is full or failing. Those
// conditions are not caused by the configuration, so the service manager should retry.
func asConfigError(err error) error {
	if errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) || errors.Is(err, unix.EIO) {
		return err
	}
	return &ConfigError{err}
}

// ExitReplace is the exit status of a member that must be replaced, because another start with the
// same data would fail in the same way.
const ExitReplace = 65

// MustReplace reports whether an error from Run means that the member must be replaced.
func MustReplace(err error) bool {
	return errors.Is(err, replica.ErrLogRegressed) || errors.Is(err, replica.ErrDiverged) ||
		errors.Is(err, maintenance.ErrCorrupt) || errors.Is(err, maintenance.ErrHistory)
}
