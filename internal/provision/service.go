package provision

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision/units"
)

const (
	// startTimeout is how long a command waits for a member to become ready. A member may have a
	// large database to load.
	startTimeout = 10 * time.Minute
	// quorumTimeout replaces startTimeout when the member may be unable to reach quorum until the
	// user runs a command on the other hosts.
	quorumTimeout = 20 * time.Second
	// restartLockTimeout is how long a command waits until the member may stop. The lock of a member
	// that does not come back expires within this time.
	restartLockTimeout = 6 * time.Minute
	// startAttempt is how long a command waits for the data directory's lock. A member that fails
	// at startup releases it within this time.
	startAttempt = 10 * time.Second
)

// errStarting means that the member was started but is not ready yet. systemd continues to wait for
// it.
var errStarting = errors.New("the member was started but is not ready yet")

// service is the systemd service that reads a configuration file. Only systemdSupervisor changes its state.
type service struct {
	unit string
	// known is true if the unit can be assumed to run the member: either it is the packaged unit
	// for the configuration file, or the command itself will start the unit.
	known bool
}

// unitFor returns the name of the service that reads a configuration file.
func unitFor(file string) string {
	if name := strings.TrimSuffix(filepath.Base(file), ".toml"); name != "kvd" {
		return "kvd@" + name
	}
	return "kvd"
}

// isPackaged reports whether file is a path from which the packaged units read their configuration.
func isPackaged(file string) bool {
	return filepath.Dir(file) == filepath.Dir(config.DefaultFile) && filepath.Ext(file) == ".toml"
}

// user returns the IDs of the user that the service runs as. ok is false if systemd does not report
// one.
func (s service) user(ctx context.Context) (uid, gid int, ok bool) {
	if !s.known {
		return 0, 0, false
	}
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	name, err := exec.CommandContext(ctx, "systemctl", "show", "--property=User", "--value", s.unit).Output()
	if err != nil {
		return 0, 0, false
	}
	found, err := user.Lookup(strings.TrimSpace(string(name)))
	if err != nil {
		return 0, 0, false
	}
	uid, badUser := strconv.Atoi(found.Uid)
	gid, badGroup := strconv.Atoi(found.Gid)
	return uid, gid, badUser == nil && badGroup == nil
}

// systemdSupervisor controls the member through a unit, which reads the configuration from file.
type systemdSupervisor struct {
	Printer
	unit, file string
}

func (systemdSupervisor) isManual() bool { return false }

func (d systemdSupervisor) announce(format string, args ...any) { d.Printf(format, args...) }

func (d systemdSupervisor) state(ctx context.Context) string {
	p, _ := units.Show(ctx, d.unit, "ActiveState") // empty on error
	return p.Get("ActiveState")
}

func (d systemdSupervisor) needsReplacement(ctx context.Context) bool {
	p, err := units.Show(ctx, d.unit, "ActiveState", "ExecMainStatus")
	return err == nil && p.Get("ActiveState") == "failed" && p.Get("ExecMainStatus") == strconv.Itoa(daemon.ExitReplace)
}

func (d systemdSupervisor) startSteps(ctx context.Context, s setup) (remaining steps) {
	p, _ := units.Show(ctx, d.unit, "UnitFileState") // empty on error
	remaining.add(p.Get("UnitFileState") == "disabled", "enable the service "+d.unit)
	remaining.add(!s.member.isRunning(), "start the service "+d.unit)
	remaining.add(s.needsRestart(), s.wording.restartStep)
	return remaining
}

func (d systemdSupervisor) start(ctx context.Context, limit time.Duration, prepare func() (bool, error)) error {
	d.Printf("Starting the service.")
	if err := systemctl(ctx, "enable", d.unit); err != nil {
		return err
	}
	switch restart, err := prepare(); {
	case err != nil:
		return err
	case restart:
		return d.await(ctx, limit, "restart")
	}
	return d.await(ctx, limit, "start")
}

func (d systemdSupervisor) restart(ctx context.Context, s setup, limit time.Duration) (bool, error) {
	if err := s.awaitRestartLock(ctx); err != nil {
		return true, withRepeatHint(err)
	}
	d.Printf("Restarting the service.")
	return true, d.await(ctx, limit, "restart")
}

// await runs "systemctl start" or "systemctl restart", which returns when the member is ready.
func (d systemdSupervisor) await(ctx context.Context, limit time.Duration, operation string) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := systemctl(ctx, operation, d.unit)
	switch {
	case err == nil:
		return nil
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return fmt.Errorf(`%w; "systemctl status %s" shows what it is waiting for`, errStarting, d.unit)
	}
	return fmt.Errorf("%w\nsee the member's logs with \"journalctl -u %s\"", err, d.unit)
}

func (d systemdSupervisor) stop(ctx context.Context) error {
	if packaged, err := units.ParseService(d.unit); err == nil {
		if err := packaged.StopSockets(ctx); err != nil {
			return err
		}
	}
	if err := systemctl(ctx, "stop", d.unit); err != nil {
		return err
	}
	systemctl(ctx, "reset-failed", d.unit) //nolint:errcheck // this fails if systemd has unloaded the stopped unit
	return nil
}

func (d systemdSupervisor) stopForLostKey(ctx context.Context, s setup) error {
	if err := s.awaitRestartLock(ctx); err != nil {
		return err
	}
	return systemctl(ctx, "stop", d.unit)
}

// disable leaves the socket units disabled, because a connection to them would bootstrap a new cluster.
func (d systemdSupervisor) disable(ctx context.Context) error {
	if packaged, err := units.ParseService(d.unit); err == nil {
		args := append([]string{"disable", "--now"}, packaged.Sockets()...)
		systemctl(ctx, args...) //nolint:errcheck // a custom unit may have no socket units
	}
	return systemctl(ctx, "disable", "--now", d.unit)
}

func (d systemdSupervisor) closeIdleSockets(ctx context.Context, m localMember) error {
	if packaged, ok := units.ServiceOf(d.file); ok && !m.isRunning() {
		return packaged.StopSockets(ctx)
	}
	return nil
}

func (d systemdSupervisor) allowBackupDirs(ctx context.Context, dirs []string) (bool, error) {
	if packaged, ok := units.ServiceOf(d.file); ok {
		return true, packaged.AllowBackupDirs(ctx, dirs)
	}
	return false, nil
}

func systemctl(ctx context.Context, args ...string) error {
	_, err := units.Systemctl(ctx, args...)
	if errors.Is(err, exec.ErrNotFound) {
		return errors.New("systemctl was not found; use --no-start (--no-stop for a reset), and start and stop the member manually")
	}
	return err
}
