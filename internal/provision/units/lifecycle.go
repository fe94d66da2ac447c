package units

import (
	"context"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/state/member"
	"kvd/internal/systemd"
)

const (
	startExtension    = 30 * time.Second
	extensionInterval = time.Second
	// timeoutQueryLimit is how long setsStartTimeout waits for systemd. D-Bus may not respond yet during a boot.
	timeoutQueryLimit = 5 * time.Second
)

// ExtendDefaultTimeout keeps systemd's default timeout from ending the start of this process, which may
// have to wait for other hosts. A timeout that the unit sets itself stays in effect. The caller must call stop.
func ExtendDefaultTimeout(ctx context.Context, n systemd.Notifier) (stop func()) {
	return parallel.Start(ctx, func(ctx context.Context) {
		if !n.Starting() || setsStartTimeout(ctx, ownCgroups()) {
			return
		}
		for range clock.NowAndEvery(ctx, extensionInterval) {
			if !n.Starting() {
				return
			}
			n.ExtendTimeout(startExtension) //nolint:errcheck // it is repeated
		}
	})
}

// setsStartTimeout reports whether the service in the given cgroups sets its start timeout. It assumes so if
// the service cannot be identified, as in a container.
// The unit files also show a timeout that equals the default, and systemd also knows the files that
// this process cannot read.
func setsStartTimeout(ctx context.Context, cgroups string) bool {
	unit := serviceIn(cgroups)
	if unit == "" {
		unit = invokedService()
	}
	declared := Service{}.declared(unit)
	manager := "--system"
	switch {
	case unit == "":
		return true
	case strings.Contains(cgroups, "/user@"):
		manager = "--user"
	case declared["TimeoutStartSec"] != nil || declared["TimeoutSec"] != nil:
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, timeoutQueryLimit)
	defer cancel()
	own, ownErr := Systemctl(ctx, manager, "show", "--value", "--property=TimeoutStartUSec", unit)
	usual, usualErr := Systemctl(ctx, manager, "show", "--value", "--property=DefaultTimeoutStartUSec")
	return ownErr == nil && usualErr == nil && own != usual
}

// SyncSockets runs before every start of a service that has socket units. It reopens the sockets in use
// whose addresses differ from the configuration, and returns their names. The other sockets stay open
// and keep their queued connections.
func (s Service) SyncSockets(ctx context.Context) (reopened []string, err error) {
	if !slices.ContainsFunc(s.socketUnits(), func(u socketUnit) bool { return s.inUse(ctx, u) }) {
		return nil, nil
	}
	// A "systemctl stop" at this point cancels the service's start, but does not interrupt this
	// function. It also runs no ExecStopPost= hook, because there is no process yet. In that case,
	// close the sockets here.
	defer func() {
		p, showErr := Show(ctx, s.unit(), "ActiveState", "Job")
		isStopped := p.Get("ActiveState") == "inactive" || p.Get("ActiveState") == "failed"
		if showErr == nil && isStopped && p.Get("Job") == "" {
			reopened = nil
			err = s.StopSockets(ctx)
		}
	}()
	return s.reopenStaleSockets(ctx)
}

func (s Service) reopenStaleSockets(ctx context.Context) ([]string, error) {
	file, err := s.loadFile()
	if err != nil {
		return nil, nil // the start reports the error
	}
	var stale []string
	reload := false
	for _, u := range s.socketUnits() {
		if !s.inUse(ctx, u) {
			continue
		}
		moved, reopen, err := compareSocket(ctx, u.name, s.addresses(u, file))
		if err != nil {
			return nil, err
		}
		reload = reload || moved
		if reopen {
			stale = append(stale, u.name)
		}
	}
	if stale == nil && !reload {
		return nil, nil
	}
	// This code also runs for "systemctl start" of a running service, and for a canceled start.
	// Neither may restart the sockets.
	if p, err := Show(ctx, s.unit(), "MainPID", "Job"); err != nil || p.Get("MainPID") != "0" || p.Get("Job") == "" {
		return nil, err
	}
	if reload {
		_, err = Systemctl(ctx, "daemon-reload")
	}
	if err == nil && stale != nil {
		_, err = Systemctl(ctx, append([]string{"restart"}, stale...)...)
	}
	return stale, err
}

// compareSocket compares a socket unit with the wanted addresses. The result "moved" is true if
// systemd has loaded different addresses, and "reopen" is true if the unit must be restarted to
// listen on the wanted ones.
func compareSocket(ctx context.Context, unit string, want []string) (moved, reopen bool, err error) {
	p, err := Show(ctx, unit, "ActiveState", "LoadState", "Listen")
	if err != nil || p.Get("LoadState") == "masked" {
		return false, false, err
	}
	if !member.SameURLs(want, loadedAddresses(p)) {
		return true, len(want) > 0, nil
	}
	// After a daemon-reload systemd shows the new addresses, but has not bound them.
	listeners, err := readListeners()
	unbound := slices.ContainsFunc(want, func(address string) bool { return !bound(listeners, address) })
	return false, unbound && p.Get("ActiveState") != "failed", err
}

// loadedAddresses returns the canonical addresses in the Listen property.
func loadedAddresses(p Properties) (all []string) {
	for _, value := range p["Listen"] {
		if address, ok := strings.CutSuffix(value, " (Stream)"); ok {
			all = append(all, canonical(address))
		}
	}
	return all
}

// afterStop runs after the service's process has exited, while its ExecStopPost= command waits.
//
// afterStop closes the service's sockets, so that the next connection does not start the service
// again. The sockets stay open across a restart, and after a kill that is not part of a stop. Unit
// dependencies cannot express this, because a dependency that propagates a stop also propagates a
// restart.
func (s Service) afterStop(ctx context.Context) error {
	p, err := Show(ctx, s.unit(), "ExecMainCode")
	if err != nil {
		return err
	}
	const codeKilled, codeDumped = "2", "3" // see waitid(2)
	jobs, err := Systemctl(ctx, "list-jobs", "--no-legend", "--full", s.unit())
	job := strings.Fields(jobs) // ID, unit, type, state
	killed := p.Get("ExecMainCode") == codeKilled || p.Get("ExecMainCode") == codeDumped
	if err != nil || slices.Contains(job, "restart") || killed && !slices.Contains(job, "stop") {
		return err
	}
	// Do not wait for the job, because it is ordered after the stop that runs this hook. Ignore
	// requirements, so that the service's automatic restart is not canceled if a drop-in makes the
	// service require a socket.
	return s.stopSockets(ctx, "--no-block", "--job-mode=ignore-requirements")
}

// StopSockets closes the service's sockets. Enabled sockets reopen when the service next starts.
func (s Service) StopSockets(ctx context.Context) error { return s.stopSockets(ctx) }

func (s Service) stopSockets(ctx context.Context, flags ...string) error {
	var names []string
	for _, u := range s.socketUnits() {
		if active(ctx, u.name) {
			names = append(names, u.name)
		}
	}
	if names == nil {
		return nil
	}
	_, err := Systemctl(ctx, slices.Concat([]string{"stop"}, flags, names)...)
	return err
}

// inUse reports whether the service will inherit a socket unit's sockets at its next start.
func (s Service) inUse(ctx context.Context, u socketUnit) bool {
	return s.enabled(u.name) || active(ctx, u.name)
}

// active reports whether a unit is active.
func active(ctx context.Context, unit string) bool {
	p, err := Show(ctx, unit, "ActiveState")
	return err == nil && p.Get("ActiveState") == "active"
}
