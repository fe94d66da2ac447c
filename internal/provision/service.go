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

// service is the systemd service that reads a configuration file.
type service struct {
	unit string
	// known is true if the unit can be assumed to run the member: either it is the packaged unit
	// for the configuration file, or the command itself will start the unit.
	known bool
}

func newService(o *Options) service {
	s := service{unit: "kvd", known: !o.NoStart || isPackaged(o.ConfigFile)}
	if name := strings.TrimSuffix(filepath.Base(o.ConfigFile), ".toml"); name != s.unit {
		s.unit += "@" + name
	}
	return s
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

// await runs "systemctl start" or "systemctl restart", which returns when the member is ready. It
// returns errStarting if that takes longer than limit.
func (s service) await(ctx context.Context, limit time.Duration, operation string) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := systemctl(ctx, operation, s.unit)
	switch {
	case err == nil:
		return nil
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return fmt.Errorf(`%w; "systemctl status %s" shows what it is waiting for`, errStarting, s.unit)
	}
	return fmt.Errorf("%w\nsee the member's logs with \"journalctl -u %s\"", err, s.unit)
}

func (s service) enable(ctx context.Context) error { return systemctl(ctx, "enable", s.unit) }

func (s service) stop(ctx context.Context) error { return systemctl(ctx, "stop", s.unit) }

// stopWithSockets stops the service and its socket units, and lets it start again even if it has been failing.
func (s service) stopWithSockets(ctx context.Context) error {
	if packaged, err := units.ParseService(s.unit); err == nil {
		if err := packaged.StopSockets(ctx); err != nil {
			return err
		}
	}
	if err := s.stop(ctx); err != nil {
		return err
	}
	systemctl(ctx, "reset-failed", s.unit) //nolint:errcheck // this fails if systemd has unloaded the stopped unit
	return nil
}

// enableAndStart enables and starts the service, and waits until the member is ready.
func (s service) enableAndStart(ctx context.Context) error {
	if err := s.enable(ctx); err != nil {
		return err
	}
	return s.await(ctx, startTimeout, "start")
}

// state returns the unit's ActiveState, or "" if it is unknown.
func (s service) state(ctx context.Context) string {
	p, _ := units.Show(ctx, s.unit, "ActiveState") // empty on error
	return p.Get("ActiveState")
}

// isDisabled reports whether the service does not start at boot.
func (s service) isDisabled(ctx context.Context) bool {
	p, _ := units.Show(ctx, s.unit, "UnitFileState") // empty on error
	return p.Get("UnitFileState") == "disabled"
}

// needsReplacement reports whether the member has exited because it must be replaced.
func (s service) needsReplacement(ctx context.Context) bool {
	p, err := units.Show(ctx, s.unit, "ActiveState", "ExecMainStatus")
	return err == nil && p.Get("ActiveState") == "failed" && p.Get("ExecMainStatus") == strconv.Itoa(daemon.ExitReplace)
}

// disable stops the service and prevents a reboot or a connection from starting it. The socket
// units stay disabled, because a connection to them would bootstrap a new cluster.
func (s service) disable(ctx context.Context) error {
	if packaged, err := units.ParseService(s.unit); err == nil {
		args := append([]string{"disable", "--now"}, packaged.Sockets()...)
		systemctl(ctx, args...) //nolint:errcheck // a custom unit may have no socket units
	}
	return systemctl(ctx, "disable", "--now", s.unit)
}

func systemctl(ctx context.Context, args ...string) error {
	_, err := units.Systemctl(ctx, args...)
	if errors.Is(err, exec.ErrNotFound) {
		return errors.New("systemctl was not found; use --no-start (--no-stop for a reset), and start and stop the member manually")
	}
	return err
}
