package ui

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"sync"
	"time"

	"kvd/internal/api/httpapi"
	"kvd/internal/base/parallel"
	"kvd/internal/transport/listen"
)

// link is the response to "kvctl ui".
type link struct {
	URL    string    `json:"url"`
	Ends   time.Time `json:"ends"`
	Member string    `json:"member"`
	User   string    `json:"user"` // empty if authentication is disabled
}

// Link handles "kvctl ui" on the local socket. It opens the loopback port and returns a single-use
// link. The link has the permissions of the calling Unix user, or of the user whose password is in
// the request.
func (s *Server) Link(w http.ResponseWriter, r *http.Request) {
	made, err := s.newLink(w, r)
	reply(w, made, err)
}

func (s *Server) newLink(w http.ResponseWriter, r *http.Request) (result link, err error) {
	var c credentials
	if err := decode(w, r, signInBytes, &c); err != nil {
		return result, err
	}
	users := s.d.View().Users
	id := identity{user: listen.UserOf(r), revision: users.Revision(), enforced: users.Enabled()}
	if user, ok := listen.SystemUserOf(r); ok {
		id.systemUser = &user
	}
	if c.User != "" && id.enforced {
		if id, err = s.checkPassword(r, c); err != nil {
			return result, err
		}
	}
	if !s.isValid(id) {
		return result, &userError{
			status: http.StatusForbidden, Command: openCommand + " --user NAME",
			Problem: "Authentication is enabled, and system-users does not map your Unix user to a cluster user. " +
				"Specify a user.",
		}
	}
	id.linked = true
	result.Member = s.d.Name
	if id.enforced {
		result.User = id.user
	}
	err = s.loopback.open(s.handler(port{s, true}), s.d.Logger, func(address string) {
		// Browsers do not send the fragment to the server, and the web UI removes it from the URL
		// immediately.
		result.URL = "http://" + address + "/#" + s.links.issue(id)
		result.Ends = time.Now().Add(linkTTL)
	})
	return result, err
}

// loopback is the port that links point to. It is open only while a link, or a session created from
// a link, is valid. It is safe for concurrent use.
type loopback struct {
	mu       sync.Mutex
	address  string
	stop     func() // closes the port and waits for its requests; nil while closed
	shutDown bool   // the port must not be reopened
}

// open opens the port if necessary, and runs the callback. The port stays open at least until the
// callback returns.
func (l *loopback) open(handler http.Handler, log *slog.Logger, then func(address string)) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.shutDown {
		return errors.New("the member is shutting down")
	}
	if l.stop == nil {
		if err := l.listenLocked(handler, log); err != nil {
			return fmt.Errorf("open a port for the web UI: %w", err)
		}
	}
	then(l.address)
	return nil
}

func (l *loopback) listenLocked(handler http.Handler, log *slog.Logger) error {
	ports, err := listen.Open(context.Background(), listen.Role{
		Option: "loopback", URLs: []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}},
		Options: listen.Options{Protocol: listen.HTTP, MaxConnections: MaxConnections, Log: log},
	}, nil)
	if err != nil {
		return err
	}
	l.address = ports[0].Addr().String()
	log = log.With("address", l.address)
	log.Info("serving the web UI on a loopback port for single-use links")
	l.stop = parallel.Start(context.Background(), func(ctx context.Context) {
		prepare := func(server *http.Server) {
			Prepare(server)
			server.ErrorLog = slog.NewLogLogger(log.Handler(), slog.LevelDebug)
		}
		if err := httpapi.Serve(ctx, httpapi.LogPanics(handler, log), prepare, ports[0]); err != nil {
			log.Warn("failed to serve the web UI", "error", err)
		}
		log.Info("closed the loopback port of the web UI")
	})
	return nil
}

// closeUnless closes the port unless it is needed.
func (l *loopback) closeUnless(needed func() bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stop != nil && !needed() {
		l.stop()
		l.stop = nil
	}
}

// shutdown closes the port permanently.
func (l *loopback) shutdown() {
	l.mu.Lock()
	l.shutDown = true
	l.mu.Unlock()
	l.closeUnless(func() bool { return false })
}
