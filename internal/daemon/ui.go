package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"kvd/internal/config"
	"kvd/internal/listen"
	"kvd/internal/member"
	"kvd/internal/ui"
)

const uiOption = "listen-ui-urls"

// openPage opens the ports of listen-ui-urls, which have the TLS of the client ports.
func (p *ports) openPage(ctx context.Context, l config.Listen, files *tlsFiles, inherited []*os.File, log *slog.Logger) (err error) {
	options := portOptions(l, files, listen.HTTP, log)
	options.MaxConnections = ui.MaxConnections
	p.page, err = listen.Open(ctx, listen.Role{Option: uiOption, URLs: l.UI, Configured: true, Options: options}, inherited)
	return err
}

// servePage keeps the page's curves, serves it on its ports, and lets "kvctl ui" ask for a link. To be
// called before the local socket is served.
func (m *memberRole) servePage() {
	c := m.config
	page := ui.New(ui.Dependencies{
		ID: m.opened.ID, Name: c.Member.Name, API: m.api, View: m.replica.View, Sample: m.sample, HasLeader: m.answers.hasLeader,
		Connected: func(id member.ID) bool { return !m.transport.ActiveSince(id).IsZero() },
		TLS:       m.tls.clientConfig,
		Backup:    ui.Backup{Targets: c.Backup.Targets, KeyFile: c.Backup.KeyFile, Run: m.space.runPreview},
		Identify:  func(user uint32) string { return m.ports.local[0].Identify(user) }, // links come from that socket
		Hosts:     c.HTTP.HostWhitelist, Log: m.log,
	})
	m.localPages = guardPages(localPages(m.certificates, m.restarts, page.Link), m.replica.View)
	m.services.start("page", page.Run)
	m.serveHTTP("page HTTP", page.Handler(), listeners(m.ports.page), ui.Prepare)
	if len(m.ports.page) > 0 {
		m.log.Info("serving the page", "listen-ui-urls", addresses(m.ports.page))
	}
}

// sample reads what the curves are made of. Gathering the metrics would read hundreds of others, too.
func (m *memberRole) sample() ui.Sample {
	counts := m.replica.View().Counts()
	s := ui.Sample{
		Writes: counts.Puts + counts.Deletes, Reads: counts.Ranges, LeaderChanges: m.metrics.LeaderChanges(),
		InUse: m.opened.Store.InUse(),
	}
	s.Syncs, s.Puts = m.metrics.Latencies()
	state := m.statusKey().(memberKey)
	state.restart = "" // a pending restart changes nothing in the charts
	if state.leader == 0 {
		state.term = 0 // it grows with each election that fails
	}
	s.State = state
	return s
}

// clientConfig returns the TLS of a connection to another member's port for clients, or for peers.
func (t *tlsSides) clientConfig(peer bool) *tls.Config {
	files := t.clients
	if peer {
		files = t.peers
	}
	if files == nil {
		return new(tls.Config)
	}
	return files.Client().Clone()
}

// runPreview runs this binary with the arguments of a preview, which builds a database beside the member's.
// It does not wait for a verification, which can take hours.
func (s *space) runPreview(ctx context.Context, args ...string) ([]byte, error) {
	output, err := s.children.tryRun(ctx, "preview", args...)
	if errors.Is(err, errChildBusy) || errors.Is(err, errNoMemory) || errors.Is(err, errNoRoom) {
		return nil, fmt.Errorf("%w; try again later, or run this command on another host", err)
	}
	return output, err
}
