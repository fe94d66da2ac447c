package provision

import (
	"context"
	"fmt"
	"time"

	"kvd/internal/pki"
)

// A supervisor stops and starts the member on this host. It is systemd, or else the operator: with --no-start,
// and in a container. The commands run the same steps with both, and manualSupervisor omits its part of each.
type supervisor interface {
	// isManual reports whether the command can neither stop nor start the member.
	isManual() bool
	// announce prints a line about one of the supervisor's own steps.
	announce(format string, args ...any)
	// state returns the unit's ActiveState, or "" if it is unknown.
	state(context.Context) string
	// needsReplacement reports whether the member has exited because it must be replaced.
	needsReplacement(context.Context) bool
	// startSteps returns what setup.start has left to do.
	startSteps(context.Context, setup) steps
	// start enables the service, and calls prepare, which chooses between a start and a restart. It waits until
	// the member is ready, and returns errStarting if that takes longer than limit.
	start(ctx context.Context, limit time.Duration, prepare func() (restart bool, err error)) error
	// restart restarts the member under the restart lock. attempted is false if the operator has to do that.
	restart(ctx context.Context, s setup, limit time.Duration) (attempted bool, err error)
	// stop stops the service and its socket units, and lets it start again even if it has been failing.
	stop(context.Context) error
	// stopForLostKey stops a running member whose private key is missing, under the restart lock.
	stopForLostKey(context.Context, setup) error
	// disable stops the service and prevents a reboot or a connection from starting it.
	disable(context.Context) error
	// closeIdleSockets stops the socket units of a member that is not running. Otherwise a connection could start
	// the member while it is half configured, and the units could hold the peer port that a joining host needs.
	closeIdleSockets(context.Context, localMember) error
	// allowBackupDirs lets the service write to directories. attempted is false if the operator has to do that.
	allowBackupDirs(ctx context.Context, dirs []string) (attempted bool, err error)
}

// wording holds the parts of messages that depend on how the member is run.
type wording struct {
	howToStart          string // a command in parentheses after a space; empty if it is unknown
	howToStop           string
	stopStep, startStep string // in the plan of a restore
	restartStep         string
	afterReset          string
}

// chooseSupervisor sets the service, the supervisor and the wording from the options.
func (s *setup) chooseSupervisor() {
	o := s.options
	s.service = service{unit: unitFor(o.ConfigFile), known: true}
	s.supervisor = systemdSupervisor{Printer: s.Console, unit: s.service.unit, file: o.ConfigFile}
	s.wording = wording{
		howToStop: "with --no-start, stop it first", stopStep: "stop the service, and ", startStep: ", and start the service",
		afterReset: "kvd cluster create, or echo TOKEN | kvd cluster join -",
	}
	if o.ConfigFile == "" {
		s.wording = wording{afterReset: "kvd member rejoin"}
		s.wording.howToStop = "stop it first, and run this command with its volume and its variables"
	} else if hasSystemctl() {
		s.wording.howToStart = " (systemctl start " + s.service.unit + ")"
	}
	s.wording.restartStep = "restart the member, once it holds the restart lock"
	if o.NoStart {
		s.service.known = isPackaged(o.ConfigFile)
		s.supervisor = manualSupervisor{}
		s.wording.restartStep = "ask you to restart the member"
	}
}

// manualSupervisor leaves the member to the operator.
type manualSupervisor struct{}

func (manualSupervisor) isManual() bool                                      { return true }
func (manualSupervisor) announce(string, ...any)                             {}
func (manualSupervisor) state(context.Context) string                        { return "" }
func (manualSupervisor) needsReplacement(context.Context) bool               { return false }
func (manualSupervisor) stop(context.Context) error                          { return nil }
func (manualSupervisor) disable(context.Context) error                       { return nil }
func (manualSupervisor) closeIdleSockets(context.Context, localMember) error { return nil }

func (manualSupervisor) allowBackupDirs(context.Context, []string) (bool, error) {
	return false, nil
}

func (manualSupervisor) start(context.Context, time.Duration, func() (bool, error)) error {
	return nil
}

func (manualSupervisor) startSteps(_ context.Context, s setup) (remaining steps) {
	remaining.add(s.config.stale || !s.isServing(), "ask you to start the member")
	return remaining
}

func (manualSupervisor) restart(_ context.Context, s setup, _ time.Duration) (bool, error) {
	s.Printf("Restart the member now, and run this command once more.")
	return false, nil
}

func (manualSupervisor) stopForLostKey(_ context.Context, s setup) error {
	return fmt.Errorf("%s is missing, but the running member still uses that key; "+
		"stop the member and run this command again", s.data.tlsPath(pki.KeyFile))
}
