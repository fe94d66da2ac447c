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
	ID        member.ID
	Name      string
	API       *api.Server
	View      func() *state.View // for members, users and leases; keys are read through api.UIUser
	Sample    func() Sample
	HasLeader func() bool
	Connected func(member.ID) bool        // reports whether a peer is connected
	TLS       func(peer bool) *tls.Config // for connections to other members' client or peer ports
	Identify  func(user uint32) string    // maps a Unix user to a cluster user, as the local socket does
	Backup    Backup
	Hosts     []string // host names accepted without TLS, besides localhost and IP addresses
	AllowEdit bool     // users may change keys
	Logger    *slog.Logger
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
		d: d, links: newTickets(linkLife, linkLife), sessions: newTickets(sessionLife, sessionIdle),
		surveys: surveys{sem: make(semaphore, 1)}, reading: make(semaphore, readers), writing: make(semaphore, 1),
		job: make(semaphore, 1),
	}
}

// Run samples the chart data at each interval, and closes the loopback port when no link or session
// needs it. It returns after ctx is done and the port is closed.
func (p *Server) Run(ctx context.Context) error {
	defer p.loopback.end()
	for range clock.NowAndEvery(ctx, chartInterval) {
		p.charts.add(time.Now(), p.d.Sample())
		p.loopback.closeUnless(func() bool { return p.links.anyLinked() || p.sessions.anyLinked() })
	}
	return nil
}

// Handler returns the handler for listen-ui-urls. It authenticates users as the client ports do, by
// password or certificate.
func (p *Server) Handler() http.Handler { return p.handler(port{p, false}) }

// Prepare sets the timeouts and size limits of an HTTP server for the web UI.
func Prepare(server *http.Server) {
	server.ReadHeaderTimeout = 10 * time.Second
	server.ReadTimeout = time.Minute
	server.IdleTimeout = time.Minute
	server.WriteTimeout = writeTimeout
	server.MaxHeaderBytes = 64 << 10
}

func (p *Server) handler(at port) http.Handler {
	files, _ := fs.Sub(static, "static") // fails only for an invalid name
	mux := http.NewServeMux()
	mux.Handle("GET /", http.FileServerFS(files))
	mux.HandleFunc("POST /api/sign-in", at.signIn)
	mux.HandleFunc("POST /api/sign-out", at.signOut)
	mux.Handle("POST /api/visitor", view(at, p.showUser))
	mux.Handle("POST /api/cluster", view(at, p.showCluster))
	mux.Handle("POST /api/findings", view(at, p.showFindings))
	mux.Handle("POST /api/targets", view(at, p.showTargets))
	mux.Handle("POST /api/preview", view(at, p.showPreview))
	mux.Handle("POST /api/curves", view(at, p.showCharts))
	mux.Handle("POST /api/usage", view(at, showUsage))
	mux.Handle("POST /api/keys", view(at, reads(p.reading, p.listKeys)))
	mux.Handle("POST /api/key", view(at, reads(p.reading, p.showKey)))
	mux.Handle("POST /api/value", view(at, reads(p.reading, showValue)))
	mux.Handle("POST /api/past", view(at, reads(p.reading, showHistory)))
	mux.Handle("POST /api/changes", view(at, reads(p.reading, showChanges)))
	mux.Handle("POST /api/lease", view(at, p.showLease))
	mux.Handle("POST /api/search", view(at, reads(p.reading, search)))
	mux.Handle("POST /api/leases", view(at, reads(p.reading, listLeases)))
	mux.Handle("POST /api/locks", view(at, reads(p.reading, p.listLocks)))
	mux.Handle("POST /api/access", view(at, showAccess))
	mux.Handle("POST /api/draft", view(at, editing(p, showDraft)))
	mux.Handle("POST /api/put", view(at, editing(p, p.putKey)))
	mux.Handle("POST /api/delete", view(at, editing(p, p.deleteKey)))
	mux.Handle("POST /api/restore", view(at, editing(p, p.restoreKey)))
	mux.Handle("POST /api/review-prefix", view(at, editing(p, reviewPrefix)))
	mux.Handle("POST /api/delete-prefix", view(at, editing(p, p.deletePrefix)))
	mux.Handle("POST /api/restore-prefix", view(at, editing(p, p.restorePrefix)))
	return guard(mux, p.d.Hosts)
}

// viewFunc handles one kind of request from a UI user.
type viewFunc[Q, A any] func(ctx context.Context, v api.UIUser, request Q) (A, error)

// view returns the HTTP handler for one kind of request, which serves only authenticated users.
// Some requests take minutes, so it checks the user again before it sends the response.
func view[Q, A any](at port, handle viewFunc[Q, A]) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var request Q
		v, err := at.identify(r)
		if err == nil {
			err = decode(w, r, requestBytes, &request)
		}
		if err != nil {
			reply(w, nil, err)
			return
		}
		wasAdmin := v.Admin()
		a, err := handle(r.Context(), v, request)
		if _, ended := at.identify(r); ended != nil {
			err = ended
		} else if wasAdmin && !v.Admin() {
			err = errNoAdmin
		}
		reply(w, a, err)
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
