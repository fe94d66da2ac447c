package daemon

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"

	"kvd/internal/cluster/restart"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/systemd"
)

// restartMarker is a file in the unit's runtime directory. It tells the package's scripts that the
// running process, which may be of any version, restarts safely when it receives SIGUSR1.
const restartMarker = "restarts-on-sigusr1"

// createMarker creates an empty file for the package's scripts in the unit's runtime directory, and returns
// a function that removes it. ifMissing says what a package upgrade does without the file.
func createMarker(name, ifMissing string, log *slog.Logger) (remove func()) {
	dir := systemd.Runtime.Path(os.Getenv)
	if dir == "" {
		return func() {}
	}
	path := filepath.Join(dir, name)
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		log.Warn("failed to create a marker file; a package upgrade "+ifMissing, "error", err)
	}
	return func() { os.Remove(path) } //nolint:errcheck // systemd removes the directory, too
}

// scheduleRestarts forwards restart requests from the package's scripts to the coordinator until
// ctx is canceled.
func scheduleRestarts(ctx context.Context, requests <-chan os.Signal, c *restart.Coordinator, log *slog.Logger) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-requests:
		}
		if err := c.Schedule(); err != nil {
			log.Warn("ignoring the request to restart", "error", err)
		}
	}
}

// mayStop reports whether the member may exit in order to be restarted. A member that has begun to
// serve asks the coordinator even while it has no leader, because an election is not a loss of quorum.
func (m *memberRole) mayStop(ctx context.Context) bool {
	isServing := m.prepared.Load() && m.api.CaughtUp()
	return !isServing || m.restarts.MayStop(ctx, true).Granted
}

// restartEndpoints returns the local socket's endpoints for "kvctl cluster restart" and "kvctl
// member may-stop".
func restartEndpoints(c *restart.Coordinator) []localEndpoint {
	return []localEndpoint{
		{"GET /kvd/cluster/restart", readAccess, jsonHandler(func(r *http.Request) (any, error) { return c.Members(r.Context()), nil })},
		{"POST /kvd/cluster/restart/{id}", writeAccess, jsonHandler(func(r *http.Request) (any, error) {
			id, err := member.ParseID(r.PathValue("id"))
			if err != nil {
				return nil, err
			}
			var request rolling.Request
			if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 1<<10)).Decode(&request); err != nil {
				return nil, err
			}
			return nil, c.Request(r.Context(), id, request)
		})},
		{"POST /kvd/cluster/may-stop", writeAccess, jsonHandler(func(r *http.Request) (any, error) {
			if r.URL.Query().Has("repair") {
				return c.MayStopForRepair(r.Context()), nil
			}
			return c.MayStop(r.Context(), r.URL.Query().Has("skip-check")), nil
		})},
		{"DELETE /kvd/cluster/may-stop", writeAccess, jsonHandler(func(r *http.Request) (any, error) {
			c.Release(r.Context())
			return nil, nil
		})},
	}
}

// surveyPeers implements survey.Peers.
type surveyPeers struct {
	*peer.Transport
	role *memberRole
}

// State implements survey.Peers.
func (p surveyPeers) State(ctx context.Context, m member.Member) (rolling.Member, error) {
	if m.ID == p.role.opened.ID {
		return p.role.restarts.State(ctx), nil
	}
	return firstResponse(ctx, m.PeerURLs, func(ctx context.Context, url string) (rolling.Member, error) {
		return p.Client().RestartState(ctx, url, p.role.opened.Cluster)
	})
}

// newCoordinator creates the restart coordinator of a member.
func (m *memberRole) newCoordinator() *restart.Coordinator {
	request := func(ctx context.Context, to member.Member, r rolling.Request) error {
		_, err := firstResponse(ctx, to.PeerURLs, func(ctx context.Context, url string) (struct{}, error) {
			return struct{}{}, m.transport.Client().RequestRestart(ctx, url, m.opened.Cluster, r)
		})
		return err
	}
	return restart.New(restart.Dependencies{
		Surveyor:       m.cluster.surveyor,
		Propose:        m.replica.Propose,
		RequestRestart: request,
		Serving:        m.api.CaughtUp,
		Renew:          m.renewLease,
		Check:          m.checkNextStart,
		Restart:        m.in.RestartUnit,
		Role:           m.cluster.pilot.Role,
		IsDisputed:     func() bool { return len(m.splitBrain.reports.current()) > 0 },
		DialsFail:      func(id member.ID) bool { return m.transport.DialsFail(id) },
		PeerURLs:       config.URLStrings(m.config.Advertise.Peer),
		Supervised:     m.in.Notifier.Supervised(),
		Logger:         m.logger,
		Registry:       m.registry,
	})
}
