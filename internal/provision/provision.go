// Package provision sets up a host as a cluster member, and repairs members and clusters. It writes
// the host's settings and certificates, moves old data aside, and controls the service, for these commands:
//
//   - "kvd cluster create" bootstraps a cluster, or migrates an existing one to the built-in CA.
//   - "kvd cluster join" adds a host, gives it new certificates, or replaces its member.
//   - "kvd cluster recover" makes a survivor of quorum loss the only member, or restores a backup.
//   - "kvd cluster reset" undoes create and join.
//   - "kvd member rejoin" replaces a member whose data is lost, corrupt or outdated.
//
// The commands run through package procedure, so they act on what they observe after the prompt.
// Package hoststate says what the host is to the cluster. Each step checks what is already in
// place, so an interrupted command can be run again.
//
// The package prints and prompts only through the [Console] that the caller supplies.
package provision

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/pki"
	"kvd/internal/provision/units"
)

// A Printer reports progress to the administrator.
type Printer interface {
	// Printf prints one line.
	Printf(format string, args ...any)
}

// A Console reports progress to the administrator and asks questions.
type Console interface {
	Printer
	// Interactive reports whether a user is at a terminal and may be prompted.
	Interactive() bool
	// Prompt asks a question and returns the reply. ok is false if the input ended without one.
	Prompt(question string) (reply string, ok bool)
	// Confirm asks whether the changes just shown may be made, and returns an error if not.
	Confirm() error
}

// setup bundles the parts of this host that the cluster commands work on. It is passed by value,
// and all copies share the state behind its pointers.
type setup struct {
	Console
	options    *Options
	config     *configFile
	data       *dataDirectory
	service    service
	supervisor supervisor
	wording    wording
	member     localMember
}

// An action makes the changes that planning has decided on.
type action func(context.Context) error

// inspect reads the configuration and the data directory. The caller must close the data directory
// even if inspect fails.
func inspect(o *Options, c Console) (setup, error) {
	s := setup{Console: c, options: o, config: &configFile{path: o.ConfigFile, environ: o.Environ}, data: &dataDirectory{}}
	s.chooseSupervisor()
	if err := s.config.load(); err != nil {
		if o.lacksDefaultFile() {
			err = errors.Join(err, errNoConfigFile)
		}
		return s, err
	}
	s.member.socket = s.config.Listen.Local
	return s, withRootHint(s.data.open(bootstrap.Options{DataDir: s.config.Member.DataDir, WALDir: s.config.Member.WALDir}))
}

// commitSettings writes the planned settings, and then discards the record of a member that the plan gives up.
func (s setup) commitSettings(comment string) error {
	if err := s.config.commit(comment); err != nil || s.data.givenUp == "" {
		return err
	}
	return record.Forget(s.config.path)
}

// checkSockets returns an error if the service's socket units conflict with the planned
// configuration.
func (s setup) checkSockets(ctx context.Context) error {
	service, packaged := units.ServiceOf(s.config.path)
	if !packaged {
		return nil
	}
	planned, err := s.config.preview()
	if err != nil {
		return nil // Writing the configuration reports the error.
	}
	if problems := service.CheckSockets(ctx, planned, planned); len(problems) > 0 {
		return fmt.Errorf("nothing was changed, because the member would not start with the new settings:\n%w", problems)
	}
	return nil
}

// withRootHint suggests running as root if err is a permission error.
func withRootHint(err error) error {
	if errors.Is(err, fs.ErrPermission) && os.Geteuid() != 0 {
		return fmt.Errorf("%w: run the command as root (sudo)", err)
	}
	return err
}

// withRepeatHint adds a note to err that the command can be run again. It returns nil if err is nil.
func withRepeatHint(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w\nit is safe to run the command again", err)
}

// configured reports whether an earlier create or join has written this host's configuration.
func (s setup) configured() bool {
	if external := s.options.external; external != nil {
		return s.config.PeerTLS.CertFile == external.certFile
	}
	return s.config.PeerTLS.CertFile == s.data.tlsPath(pki.PeerFile)
}

// hasLostCertificates reports whether the member cannot start, because its certificates from the
// built-in CA are missing.
func (s setup) hasLostCertificates() bool {
	return s.usesBuiltinCA() && s.configured() && !s.data.has(pki.TLSDirectory, pki.PeerFile) && !s.member.isRunning()
}

// hasData reports whether the data directory holds a member that can be identified.
func (s setup) hasData() bool { return s.data.member != 0 }

// usesBuiltinCA reports whether the command sets up certificates from the built-in CA, and not those that
// --cert names.
func (s setup) usesBuiltinCA() bool { return s.options.external == nil }

// isServing reports whether the member is running and listens on the planned peer address.
func (s setup) isServing() bool {
	return s.member.isRunning() && accepts("tcp", s.options.peerAddress())
}

// memberSettings returns the settings that every member needs.
func (s setup) memberSettings() []config.Setting {
	o := s.options
	file := s.data.tlsPath
	client := file(pki.ClientFile)
	peer := file(pki.PeerFile)
	key := file(pki.KeyFile)
	clients := file(pki.ClientsCAFile)
	members := file(pki.MembersCAFile)
	var more []config.Setting
	if e := o.external; e != nil {
		client = e.certFile
		peer = e.certFile
		key = e.keyFile
		clients = e.caFile
		members = e.caFile
		more = []config.Setting{{Name: "peer-cert-allowed-hostname", Value: e.hostname}}
	}
	listen := o.clientURL()
	if given := config.URLStrings(s.config.Listen.Client); s.config.Given("listen-client-urls") && slices.Contains(given, listen) {
		listen = strings.Join(given, ",") // Keep the additional URLs that are already configured.
	}
	return append([]config.Setting{
		{Name: "name", Value: o.Name},
		{Name: "listen-peer-urls", Value: o.peerURL()},
		{Name: "initial-advertise-peer-urls", Value: o.peerURL()},
		{Name: "listen-client-urls", Value: listen},
		{Name: "advertise-client-urls", Value: o.clientURL()},
		{Name: "cert-file", Value: client},
		{Name: "key-file", Value: key},
		{Name: "trusted-ca-file", Value: clients},
		{Name: "client-cert-auth", Value: "true"},
		{Name: "peer-cert-file", Value: peer},
		{Name: "peer-key-file", Value: key},
		{Name: "peer-trusted-ca-file", Value: members},
		{Name: "peer-client-cert-auth", Value: "true"},
	}, more...)
}

// planSettings plans to add the settings that the configuration lacks. A setting that already has a
// different value is an error.
func (s setup) planSettings(settings []config.Setting) []error {
	s.config.stale = !s.configured()
	return append(s.config.plan(settings, config.Reject), s.options.external.check(s.options.Address, s.data.Owner)...)
}

// hasMoved reports whether the host's address has changed since it was provisioned.
func (s setup) hasMoved() bool {
	was := net.ParseIP(configuredAddress(s.config.Config))
	is := net.ParseIP(s.options.Address)
	return s.configured() && was != nil && is != nil && !was.Equal(is)
}

// planMove plans to replace the host's old address with the new one, and to set its role.
func (s setup) planMove() []error {
	c := s.config
	c.stale = true
	c.oldAddress = configuredAddress(c.Config)
	_, move := c.AtAddress(c.oldAddress, s.options.Address)
	problems := c.plan(append(move, s.options.roleSettings()...), config.Overwrite)
	return append(problems, s.options.external.check(s.options.Address, s.data.Owner)...)
}

// atCurrentAddress returns the configuration for the host's current address, and the settings that
// differ from the file. The file may still have an address that the host has lost, because a member
// switches to its host's new address without editing the file.
func (s setup) atCurrentAddress() (*config.Config, []config.Setting, error) {
	c := s.config
	if !lostAddress(c.Config) || s.options.Address == "" {
		return c.Config, nil, nil
	}
	c.oldAddress = configuredAddress(c.Config)
	_, move := c.AtAddress(c.oldAddress, s.options.Address)
	moved, err := c.with(move)
	return moved, move, err
}

// showChanges prints the planned changes to the configuration.
func (s setup) showChanges() {
	switch {
	case s.config.moved():
		s.Printf("This host's address has changed from %s to %s.", s.config.oldAddress, s.options.Address)
	case s.config.hasChanges() && s.options.chosenByRoute:
		s.Printf("This host has several addresses; the routing table selected %s. Use --address to choose another.", s.options.Address)
	}
	s.config.show(s.Console)
}

// askForStart tells a user of --no-start to start the member. The next run detects the member
// through its local socket, which by default exists only if systemd starts the member.
func (s setup) askForStart() {
	if s.options.mode == modeRejoin {
		s.Printf("Done. Start kvd now. It fetches the data, and is promoted to voter once it has caught up.")
		return
	}
	s.Printf(startManually)
	switch {
	case s.member.socket == "":
		s.Printf("This command connects to the member through its local socket, which is disabled. "+
			"Set local-socket to a path in %s, and restart the member if it is running.", s.config.path)
	case !s.config.Given("local-socket"):
		s.Printf("This command connects to the member at %s, which exists only if systemd starts the member. "+
			"Without systemd, set local-socket to a path in %s, and restart the member if it is running.",
			s.member.socket, s.config.path)
	}
}

// start enables and starts the service, and waits until the member is ready. It returns errStarting
// if that takes longer than limit.
func (s setup) start(ctx context.Context, limit time.Duration) error {
	err := s.supervisor.start(ctx, limit, func() (restart bool, err error) {
		if !s.needsRestart() {
			return false, nil
		}
		return true, s.awaitRestartLock(ctx)
	})
	if err != nil {
		return err
	}
	return s.data.FindOwner() // If root owned the data directory, systemd has now given it to the service's user.
}

// needsRestart reports whether the member is running with other settings than the planned ones.
func (s setup) needsRestart() bool {
	return s.member.isRunning() && (s.config.stale || !s.isServing())
}

// awaitRestartLock waits until the local member may stop without the cluster losing quorum. The member
// then holds the restart lock until its next process is serving.
func (s setup) awaitRestartLock(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, restartLockTimeout)
	defer cancel()
	shown := ""
	// The socket units accept connections even for a member that has not started.
	for s.member.isRunning() && !slices.Contains([]string{"activating", "failed", "inactive"}, s.supervisor.state(ctx)) {
		permission, err := s.member.mayStop(ctx)
		switch {
		case permission.Granted:
			return nil
		case err != nil:
			return fmt.Errorf("the member was not restarted, because it could not take the restart lock: %w", err)
		case permission.Wait.Detail != shown:
			shown = permission.Wait.Detail
			s.Printf("The restart is waiting for %s.", shown)
		}
		if clock.Sleep(ctx, joinPollInterval) != nil {
			return fmt.Errorf(`the member was not restarted, because it is still waiting for %s; "kvctl doctor" shows why`, shown)
		}
	}
	return ctx.Err()
}
