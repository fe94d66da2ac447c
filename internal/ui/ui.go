// Package ui implements a member's web UI, which shows the cluster's state, charts of the last hour,
// the backup, keys, leases, locks, users and usage by caller, and can edit keys if that is enabled.
// It has no permissions of its own: it does everything as an api.UIUser. It reads without quorum.
//
// The static directory contains the whole front end. It requests data by POST under /api/, so keys
// never appear in the URLs of requests.
package ui

import (
	"context"
	"crypto/tls"
	"embed"
	"encoding/json"
	"io/fs"
	"log/slog"
	"net/http"
	"time"

	"kvd/internal/api"
	"kvd/internal/base/clock"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

//go:embed static
var static embed.FS

// Limits on the load that UI users can cause.
const (
	requestBytes   = 8 << 20         // per request, which may contain an escaped key of the maximum size
	signInBytes    = 4 << 10         // per unauthenticated request
	editTimeout    = 2 * time.Minute // for one request that changes keys, including its wait
	writeTimeout   = 30 * time.Second
	readers        = 2  // concurrent requests that read keys; others wait
	MaxConnections = 32 // per kind of port; further connections wait
)

// Dependencies are the web UI's data sources. The functions may be called from any goroutine.
type Dependencies struct {
	ID         member.ID
	Name       string
	API        *api.Server
	View       func() *state.View // for members, users and leases; keys are read through api.UIUser
	Sample     func() Sample
	HasLeader  func() bool
	Connected  func(member.ID) bool        // reports whether a peer is connected
	TLS        func(peer bool) *tls.Config // for connections to other members' client or peer ports
	Identify   func(user uint32) string    // maps a Unix user to a cluster user, as the local socket does
	Monitoring http.Handler                // serves this member's /metrics, which its client port does only once it has caught up
	Backup     Backup
	Hosts      []string // host names accepted without TLS, besides localhost and IP addresses
	AllowEdit  bool     // users may change keys
	Logger     *slog.Logger
}

// Server is the web UI of one member. Create it with New, and call Run to maintain its charts and
// its loopback port.
type Server struct {
	d        Dependencies
	links    *tickets
	sessions *tickets
	loopback loopback
	charts   charts
	surveys  surveys
	reading  semaphore
	writing  semaphore // capacity 1
	job      semaphore // capacity 1; held by a job that reads a whole database
}

// New returns a Server. It does not open any port.
func New(d Dependencies) *Server {
	return &Server{
		d: d, links: newTickets(linkTTL, linkTTL), sessions: newTickets(sessionTTL, sessionIdle),
		surveys: surveys{running: make(semaphore, maxSurveys)}, reading: make(semaphore, readers), writing: make(semaphore, 1),
		job: make(semaphore, 1),
	}
}

// Run samples the chart data at each interval, and closes the loopback port when no link or session
// needs it. It returns after ctx is done and the port is closed.
func (s *Server) Run(ctx context.Context) error {
	defer s.loopback.shutdown()
	for range clock.NowAndEvery(ctx, chartInterval) {
		s.charts.add(time.Now(), s.d.Sample())
		s.loopback.closeUnless(func() bool { return s.links.anyLinked() || s.sessions.anyLinked() })
	}
	return nil
}

// Handler returns the handler for listen-ui-urls. It authenticates users as the client ports do, by
// password or certificate.
func (s *Server) Handler() http.Handler { return s.handler(port{s, false}) }

// Prepare sets the timeouts and size limits of an HTTP server for the web UI.
func Prepare(server *http.Server) {
	server.ReadHeaderTimeout = 10 * time.Second
	server.ReadTimeout = time.Minute
	server.IdleTimeout = time.Minute
	server.WriteTimeout = writeTimeout
	server.MaxHeaderBytes = 64 << 10
}

func (s *Server) handler(p port) http.Handler {
	files, _ := fs.Sub(static, "static") // fails only for an invalid name
	mux := http.NewServeMux()
	mux.Handle("GET /", http.FileServerFS(files))
	mux.HandleFunc("POST /api/sign-in", p.signIn)
	mux.HandleFunc("POST /api/sign-out", p.signOut)
	mux.Handle("POST /api/visitor", view(p, p.showUser))
	mux.Handle("POST /api/cluster", view(p, s.showCluster))
	mux.Handle("POST /api/findings", view(p, s.showFindings))
	mux.Handle("POST /api/targets", view(p, s.showTargets))
	mux.Handle("POST /api/preview", view(p, s.showPreview))
	mux.Handle("POST /api/authors", view(p, s.showAuthors))
	mux.Handle("POST /api/curves", view(p, s.showCharts))
	mux.Handle("POST /api/usage", view(p, showUsage))
	mux.Handle("POST /api/keys", view(p, reads(s.reading, s.listKeys)))
	mux.Handle("POST /api/key", view(p, reads(s.reading, s.showKey)))
	mux.Handle("POST /api/compare", view(p, reads(s.reading, s.compareVersions)))
	mux.Handle("POST /api/value", view(p, reads(s.reading, showValue)))
	mux.Handle("POST /api/past", view(p, reads(s.reading, showHistory)))
	mux.Handle("POST /api/changes", view(p, reads(s.reading, showChanges)))
	mux.Handle("POST /api/lease", view(p, s.showLease))
	mux.Handle("POST /api/search", view(p, reads(s.reading, search)))
	mux.Handle("POST /api/leases", view(p, reads(s.reading, listLeases)))
	mux.Handle("POST /api/locks", view(p, reads(s.reading, s.listLocks)))
	mux.Handle("POST /api/access", view(p, showAccess))
	mux.Handle("POST /api/draft", view(p, editing(s, showDraft)))
	mux.Handle("POST /api/review", view(p, editing(s, reviewPut)))
	mux.Handle("POST /api/put", view(p, editing(s, s.putKey)))
	mux.Handle("POST /api/delete", view(p, editing(s, s.deleteKey)))
	mux.Handle("POST /api/restore", view(p, editing(s, s.restoreKey)))
	mux.Handle("POST /api/review-prefix", view(p, editing(s, reviewPrefix)))
	mux.Handle("POST /api/delete-prefix", view(p, editing(s, s.deletePrefix)))
	mux.Handle("POST /api/restore-prefix", view(p, editing(s, s.restorePrefix)))
	return guard(mux, s.d.Hosts)
}

// viewFunc handles one kind of request from a UI user.
type viewFunc[Q, A any] func(ctx context.Context, v api.UIUser, request Q) (A, error)

// view returns the HTTP handler for one kind of request, which serves only authenticated users.
// Some requests take minutes, so it checks the user again before it sends the response.
func view[Q, A any](p port, handle viewFunc[Q, A]) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var request Q
		v, err := p.identify(r)
		if err == nil {
			err = decode(w, r, requestBytes, &request)
		}
		if err != nil {
			reply(w, nil, err)
			return
		}
		wasAdmin := v.Admin()
		resp, err := handle(r.Context(), v, request)
		if _, ended := p.identify(r); ended != nil {
			err = ended
		} else if wasAdmin && !v.Admin() {
			err = errNoAdmin
		}
		reply(w, resp, err)
	}
}

func decode(w http.ResponseWriter, r *http.Request, limit int64, request any) error {
	if json.NewDecoder(http.MaxBytesReader(w, r.Body, limit)).Decode(request) != nil {
		return errMalformed
	}
	return nil
}

// reply sends the response, or the userError for err if err is not nil.
func reply(w http.ResponseWriter, response any, err error) {
	// Start the write timeout now, because some responses take minutes to compute.
	http.NewResponseController(w).SetWriteDeadline(time.Now().Add(writeTimeout)) //nolint:errcheck // the write reports the error
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		failure := toUserError(err)
		w.WriteHeader(failure.status)
		response = failure
	}
	json.NewEncoder(w).Encode(response) //nolint:errcheck // the client has disconnected
}

// semaphore limits concurrency to the channel's capacity.
type semaphore chan struct{}

// acquire waits for a free slot. If it returns nil, the caller must call release.
func (s semaphore) acquire(ctx context.Context) error {
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s semaphore) release() { <-s }
