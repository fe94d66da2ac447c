package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"

	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
	"kvd/internal/ui"
)

const uiOption = "listen-ui-urls"

// openUI opens the ports in listen-ui-urls. They use the same TLS credentials as the client ports.
func (p *ports) openUI(ctx context.Context, l config.Listen, files *tlsFiles, inherited []*os.File, log *slog.Logger) (err error) {
	options := portOptions(l, files, listen.HTTP, log)
	options.MaxConnections = ui.MaxConnections
	p.ui, err = listen.Open(ctx, listen.Role{Option: uiOption, URLs: l.UI, Configured: true, Options: options}, inherited)
	return err
}

// serveUI starts the web UI, which collects chart data and serves its ports, and builds the
// handlers of the local socket, including the one for "kvctl ui". It must be called before the
// local socket is served.
func (m *memberRole) serveUI() {
	c := m.config
	webUI := ui.New(ui.Dependencies{
		ID: m.opened.ID, Name: c.Member.Name, API: m.api, View: m.replica.View, Sample: m.sample, HasLeader: m.info.hasLeader,
		Connected: func(id member.ID) bool { return !m.transport.ActiveSince(id).IsZero() },
		TLS:       m.tls.clientConfig, Monitoring: m.web.Metrics(),
		Backup: ui.Backup{Targets: c.Backup.Targets, KeyFile: c.Backup.KeyFile, Socket: c.Listen.Local, Run: m.space.readBackup},
		// Sign-in links are created on the local socket.
		Identify: func(user uint32) string { return m.ports.local[0].Identify(user) },
		Hosts:    c.HTTP.HostWhitelist, AllowEdit: c.Listen.AllowUIEdit, Logger: m.logger,
	})
	m.localHandlers = authorizeEndpoints(localEndpoints(m.certificates, m.restarts, webUI.Link), m.replica.View, m.api.HasJoined)
	m.services.start("web UI", webUI.Run)
	m.serveHTTP("web UI HTTP", webUI.Handler(), listeners(m.ports.ui), ui.Prepare)
	if len(m.ports.ui) > 0 {
		m.logger.Info("serving the web UI", "listen-ui-urls", addresses(m.ports.ui))
	}
}

// sample reads the values for the web UI's charts directly, because gathering them from the
// registry would also read hundreds of other metrics.
func (m *memberRole) sample() ui.Sample {
	counts := m.replica.View().Counts()
	s := ui.Sample{
		Writes: counts.Puts + counts.Deletes, Reads: counts.Ranges, LeaderChanges: m.metrics.LeaderChanges(),
		InUse: m.opened.Store.InUse(),
	}
	s.Syncs, s.Puts = m.metrics.Latencies()
	state := m.statusKey().(memberKey)
	state.restart = "" // A pending restart does not affect the charts.
	if state.leader == 0 {
		state.term = 0 // The term increases with every failed election.
	}
	s.State = state
	return s
}

// readBackup runs a command that reads the backup for the web UI in a child process, which builds a
// database next to the member's. It fails instead of waiting if a backup verification is running,
// because that can take hours.
func (s *spaceMonitor) readBackup(ctx context.Context, input io.Reader, args ...string) ([]byte, error) {
	output, err := s.children.tryRun(ctx, "preview", input, args...)
	if errors.Is(err, errChildBusy) || errors.Is(err, errNoMemory) || errors.Is(err, errNoSpace) {
		return nil, fmt.Errorf("%w; try again later, or run this command on another host", err)
	}
	return output, err
}
