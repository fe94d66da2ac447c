package daemon

import (
	"context"
	"path/filepath"
	"strconv"
	"time"

	"kvd/internal/api"
	"kvd/internal/base/etcdversion"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/limit/memlimit"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/storage/store"
)

// connect builds the member's components in dependency order: the transport, the replica that sends
// through it, the watch hub on top of the replica, and the API server on top of all of them. It
// then gives the transport its handlers for incoming requests. It does not start the components.
func (m *memberRole) connect() (err error) {
	m.space = newSpaceMonitor(m)
	m.transport, err = peer.New(peerOptions(m.config, m.opened, m.tls.peers), peer.Dependencies{Logger: m.logger, Registry: m.registry})
	if err != nil {
		return err
	}
	m.replica, err = m.newReplica()
	if err != nil {
		return err
	}
	m.cluster = &cluster{self: m.opened.ID, replica: m.replica, transport: m.transport, logger: m.logger}
	m.cluster.surveyor = &survey.Surveyor{
		Self:    m.opened.ID,
		Cluster: m.opened.Cluster,
		Replica: m.replica,
		Peers:   surveyPeers{m.transport, m},
	}
	m.cluster.pilot = m.newPilot()
	m.auth.passwords.Processors = m.processors
	m.hub = watch.New(m.settings.watchOptions(m.processors), func() *mvcc.View { return m.replica.View().Keys }, m.logger, m.registry)
	tracing, err := m.startTracing(context.Background())
	if err != nil {
		return err
	}
	m.api = api.New(m.settings.apiOptions(m.plaintext.addresses), api.Dependencies{
		AuditLog:          m.in.Logger,
		Memory:            m.settings.memory,
		CurrentRangeBytes: m.settings.availableRangeBytes(),
		Processors:        m.processors,
		Member:            m.replica,
		Peers:             apiPeers{m.transport.Client(), m.transport},
		Hub:               m.hub,
		Store:             m.opened.Store,
		Passwords:         m.auth.passwords,
		Tokens:            m.auth.tokens,
		Unwritable:        m.cluster.unwritableVoters,
		Autopilot:         m.cluster.pilot,
		Cluster:           m.opened.Cluster,
		ID:                m.opened.ID,
		CheckDiskSpace:    m.space.checkSpaceToCopy,
		Logger:            m.logger,
		Registry:          m.registry,
		Notices:           m.info.notices,
		Warnings:          m.info.warnings,
		Stats:             tracing.handler,
		Tracer:            tracing.tracer,
		Restored:          m.opened.Restored,
		RoleHistoryFile:   filepath.Join(m.config.Paths().Own, "role-history.json"),
		RaiseVersion: func(ctx context.Context, dryRun bool) (etcdversion.Change, error) {
			return m.maintenance.RaiseVersion(ctx, dryRun) // The manager is created below.
		},
		RestoreVersion: func(ctx context.Context) error { return m.maintenance.RestoreVersion(ctx) },
		RevokeUser:     m.certificates.revokeUser,
		Dismissal:      func(id member.ID) func() { return m.splitBrain.former.dismissal(id) },
	})
	m.cluster.pilot.Changer = m.api.Membership()
	forCA := caCluster{m.api.Membership(), m.cluster.surveyor, m.replica, m.api, m.config, m.opened.Origin}
	m.certificates.connect(m.opened.ID, forCA, m.transport.Client())
	m.restarts = m.newCoordinator()
	m.splitBrain = newSplitBrainWatch(m)
	handlers := m.peerHandlers()
	handlers.History = m.history
	markCopy := func(index uint64) error { return m.maintenance.MarkCopy(index) } // The manager is created below.
	m.transport.Handle(receiver{m.replica, m.space.checkSpaceToCopy, markCopy}, handlers)
	for _, r := range m.opened.Remotes {
		if r.ID != m.opened.ID {
			m.transport.AddRemote(r.ID, r.PeerURLs)
		}
	}
	m.membersChanged(m.replica.View().Members)
	m.maintenance, err = m.newMaintenance()
	if err != nil {
		return err
	}
	m.backup, err = m.newBackup()
	if err != nil {
		return err
	}
	m.registerMetrics()
	registerSettings(m.registry, m.config)
	settings := warnAboutBitnamiDefaults(m.config, m.logger)
	m.info.live.Store(&liveMember{
		m.replica, m.api, &m.space.disks, m.transport, m.restarts, m.hub, m.maintenance, m.splitBrain.former, settings,
	})
	m.in.Logger.Describe(m.describe)
	return nil
}

// newReplica creates the replica for the opened member. The replica publishes events to the watch
// hub, which is created later because it reads the replica's view. That is safe because no events
// occur until both are running.
func (m *memberRole) newReplica() (*replica.Replica, error) {
	return replica.New(m.settings.replicaOptions(), replica.Dependencies{
		Member:  uint64(m.opened.ID),
		WAL:     m.opened.Log,
		Store:   m.opened.Store,
		Machine: m.opened.Machine,
		SnapDir: m.opened.SnapDir,

		SampleFile: filepath.Join(m.config.Paths().Own, "revision-ages.json"),
		Load: func(open func() (store.Reader, error)) (*state.Machine, error) {
			// Exit if the snapshot does not fit in memory. The next start loads it without the old
			// index, and may succeed.
			stopGuard := m.settings.capacity.Guard(memlimit.RuntimeUsage, m.services.fail)
			defer stopGuard()
			return m.opened.Load(context.Background(), open)
		},
		Send:         m.transport.Send,
		SendSnapshot: m.transport.SendSnapshot,
		Members:      m.membersChanged,
		Connected:    m.transport.Connected,
		Linked: func(id member.ID, since time.Time) bool {
			active := m.transport.ActiveSince(id)
			return !active.IsZero() && !active.After(since)
		},
		AllowCheckpoints: func(members member.View) bool {
			return maintenance.Programs(m.transport.Program).AllowCheckpoints(members, m.opened.ID)
		},
		Replaced:   func() { m.hub.Reset() },
		Tokens:     m.auth.tokens.Changed,
		LeaseEnded: func(id lease.ID) { m.api.LeaseEnded(id) },
		Publish:    func(view *mvcc.View, rev int64, events []*mvcc.Event) { m.hub.Publish(view, rev, events) },
		Logger:     m.logger,
		Metrics:    m.metrics,
	})
}

// describe adds the member's identity, term and revision to a journal record. It is safe for
// concurrent use.
func (m *memberRole) describe(field func(name, value string)) {
	field("MEMBER_ID", m.opened.ID.String())
	field("CLUSTER_ID", m.opened.Cluster.String())
	field("TERM", strconv.FormatUint(m.replica.Status().Term, 10))
	field("REVISION", strconv.FormatInt(m.replica.View().Keys.Revision(), 10))
}

// serve starts all services and runs the main loop until ctx is canceled, a service fails, or the
// member is removed. rejoins is nil without auto-rejoin.
func (m *memberRole) serve(ctx context.Context, rejoins *autorejoin.Helper) error {
	m.services.start("replica", m.replica.Run)
	m.auth.keepTokensInUse(m.services, m.config.Paths().Own, m.logger)
	m.services.start("role history", m.api.SaveRoleHistory)
	m.services.start("watch hub", m.hub.Run)
	m.services.start("disk monitor", m.space.disks.run)
	locator, err := m.newLocator()
	if err != nil {
		return err
	}
	m.servePeers(rejoins)
	m.certificates.start(m.services, m.registry, rejoins, locator)
	m.services.start("locator", locator.Run)
	m.services.start("token exchange", m.importTokensInUse)
	if err := m.splitBrain.reports.checkStart(ctx); err != nil {
		return err
	}
	if err := m.watchHistory(ctx); err != nil {
		return err
	}
	m.serveUI()
	for pattern, handler := range m.certificates.clientRoutes() {
		m.web.HandleClient(pattern, handler)
	}
	m.serveClients("clients", m.web, m.api)
	m.services.start("maintenance", m.maintenance.Run)
	m.services.start("autopilot", m.cluster.pilot.Run)
	m.services.start("restart coordinator", m.restarts.Run)
	m.services.start("restart requests", func(ctx context.Context) error {
		return scheduleRestarts(ctx, m.in.RestartRequests, m.restarts, m.logger)
	})
	if rejoins != nil {
		m.services.start("auto-rejoin", rejoins.Run)
	}
	m.services.start("force-new-cluster", func(ctx context.Context) error {
		watchForceOption(ctx, m.config, m.logger)
		return nil
	})
	if m.backup != nil {
		m.services.start("backup", m.runBackup)
	}
	c := m.config
	m.logger.Info("now serving peer/client/metrics", "local-member-id", m.opened.ID.String(),
		"initial-advertise-peer-urls", config.URLStrings(c.Advertise.Peer), "listen-peer-urls", addresses(m.ports.peer),
		"advertise-client-urls", config.URLStrings(c.Advertise.Client), "listen-client-urls", addresses(m.ports.client),
		"listen-metrics-urls", addresses(m.ports.metrics))
	m.firstApplied = m.replica.Status().Applied
	return m.run(ctx, m)
}
