package ui

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api"
	"kvd/internal/client/browse"
)

// port serves the web UI on a listener and holds that listener's sign-in policy.
type port struct {
	*Server
	// linksOnly is set for the loopback port. Any local user can connect to that port, even if the
	// client ports require certificates. It therefore accepts only identities that the local socket
	// has verified.
	linksOnly bool
}

// identify returns the caller: the session's user, or else the user that the client ports would
// authenticate.
//
// The session secret is sent in a header instead of a cookie, because browsers send cookies to
// every port of a host and with cross-site requests.
func (at port) identify(r *http.Request) (api.UIUser, error) {
	if !at.d.API.HasJoined() { // The member does not know whether authentication is enabled.
		return api.UIUser{}, errNotJoined
	}
	if secret, given := sessionOf(r); given {
		id, ok := at.sessions.use(secret)
		if !ok || !at.isValid(id) || at.linksOnly && !id.linked {
			return api.UIUser{}, at.signInError(errSessionExpired)
		}
		return at.d.API.UIUser(id.user, r.RemoteAddr), nil
	}
	name := at.d.API.CertificateUser(r.TLS)
	if at.linksOnly || name == "" && at.d.View().Users.Enabled() {
		return api.UIUser{}, at.signInError(errNoLink)
	}
	return at.d.API.UIUser(name, r.RemoteAddr), nil
}

// signInError returns errSignIn if the port accepts passwords, and otherwise the given error, which
// asks for a link.
func (at port) signInError(link *userError) *userError {
	if at.linksOnly || !at.d.View().Users.Enabled() {
		return link
	}
	return errSignIn
}

func sessionOf(r *http.Request) (secret string, given bool) {
	return strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
}

// isValid reports whether an identity is still valid: the user exists, the password is unchanged,
// and the Unix user, if any, still maps to that user.
func (s *Server) isValid(id identity) bool {
	users := s.d.View().Users
	if !users.Enabled() {
		return true
	}
	unchanged := id.enforced && users.SameSince(id.revision, id.user)
	return unchanged && (id.systemUser == nil || s.d.Identify(*id.systemUser) == id.user)
}

// credentials are exchanged for a session. They are either a link's secret, or a user name and
// password.
type credentials struct{ Link, User, Password string }

func (at port) signIn(w http.ResponseWriter, r *http.Request) {
	var c credentials
	if err := decode(w, r, signInBytes, &c); err != nil {
		reply(w, nil, err)
		return
	}
	id, err := at.verify(r, c)
	if err != nil {
		reply(w, nil, err)
		return
	}
	at.d.Logger.Info("a user signed in to the web UI", "user", id.user, "by-link", id.linked, "remote", r.RemoteAddr)
	reply(w, map[string]string{"session": at.sessions.issue(id)}, nil)
}

func (at port) verify(r *http.Request, c credentials) (identity, error) {
	if c.Link == "" && !at.linksOnly {
		return at.checkPassword(r, c)
	}
	id, ok := at.links.spend(c.Link)
	if !ok || !at.isValid(id) {
		return identity{}, errLinkExpired
	}
	return id, nil
}

func (s *Server) checkPassword(r *http.Request, c credentials) (identity, error) {
	revision, err := s.d.API.CheckPassword(r.Context(), c.User, c.Password, r.RemoteAddr)
	// wrong password, or the user has none
	if code := status.Code(err); code == codes.InvalidArgument || code == codes.Unknown {
		err = errPassword
	}
	return identity{user: c.User, revision: revision, enforced: true}, err
}

func (at port) signOut(w http.ResponseWriter, r *http.Request) {
	secret, _ := sessionOf(r)
	at.sessions.spend(secret)
	reply(w, nil, at.signInError(errSessionExpired))
}

// userResponse identifies the UI user and the member that serves the web UI.
type userResponse struct {
	Member   string `json:"member"`
	User     string `json:"user"` // empty if authentication is disabled
	Admin    bool   `json:"admin"`
	Password bool   `json:"password,omitempty"` // this port accepts a password
}

func (at port) showUser(_ context.Context, v api.UIUser, _ struct{}) (userResponse, error) {
	resp := userResponse{Member: browse.Escape(at.d.Name), Admin: v.Admin(), Password: at.signInError(errNoLink).Password}
	if at.d.View().Users.Enabled() {
		resp.User = browse.Escape(v.Name())
	}
	return resp, nil
}

const (
	linkTTL     = 10 * time.Minute
	sessionTTL  = 8 * time.Hour
	sessionIdle = 30 * time.Minute // a visible tab keeps polling, so it is never idle

	// At these limits, the least recently used ticket is evicted.
	maxTickets        = 256
	maxTicketsPerUser = 16 // so that one user cannot evict the tickets of others
)

// identity is what the member verified about a UI user at sign-in.
type identity struct {
	user     string
	revision uint64 // the auth revision at that time
	enforced bool   // authentication was enabled
	linked   bool   // verified through the local socket
	// systemUser is the Unix user that was mapped to user on the local socket. It is nil if a
	// password was given.
	systemUser *uint32
}

// ticket is a link or a session. It grants an identity to any caller that presents the ticket's
// secret.
type ticket struct {
	identity
	issued, used time.Time
}

// digest is the hash of a secret. Storing only the hash keeps the secret out of memory dumps and
// lookup timing.
type digest [sha256.Size]byte

// tickets is the in-memory set of either all links or all sessions. It is safe for concurrent use.
type tickets struct {
	ttl, idle time.Duration

	mu  sync.Mutex
	all map[digest]*ticket
}

func newTickets(ttl, idle time.Duration) *tickets {
	return &tickets{ttl: ttl, idle: idle, all: map[digest]*ticket{}}
}

// issue creates a ticket and returns its secret.
func (ts *tickets) issue(id identity) string {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.expireLocked()
	ts.evictLocked(maxTicketsPerUser, func(t *ticket) bool { return t.user == id.user })
	ts.evictLocked(maxTickets, func(*ticket) bool { return true })
	secret := rand.Text()
	now := time.Now()
	ts.all[sha256.Sum256([]byte(secret))] = &ticket{identity: id, issued: now, used: now}
	return secret
}

// use returns the identity of an unexpired ticket, and resets the ticket's idle time.
func (ts *tickets) use(secret string) (identity, bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	t, ok := ts.all[sha256.Sum256([]byte(secret))]
	if !ok || ts.expired(t) {
		return identity{}, false
	}
	t.used = time.Now()
	return t.identity, true
}

// spend returns the identity of an unexpired ticket, and deletes the ticket.
func (ts *tickets) spend(secret string) (identity, bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	key := sha256.Sum256([]byte(secret))
	t, ok := ts.all[key]
	delete(ts.all, key)
	if !ok || ts.expired(t) {
		return identity{}, false
	}
	return t.identity, true
}

// anyLinked reports whether any unexpired ticket originates from the local socket.
func (ts *tickets) anyLinked() bool {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.expireLocked()
	for _, t := range ts.all {
		if t.linked {
			return true
		}
	}
	return false
}

func (ts *tickets) expired(t *ticket) bool {
	return time.Since(t.issued) >= ts.ttl || time.Since(t.used) >= ts.idle
}

func (ts *tickets) expireLocked() {
	maps.DeleteFunc(ts.all, func(_ digest, t *ticket) bool { return ts.expired(t) })
}

// evictLocked counts the tickets for which kind(t) is true. If their number has reached the
// limit, it evicts the least recently used of them.
func (ts *tickets) evictLocked(limit int, kind func(*ticket) bool) {
	var oldest digest
	count := 0
	for key, t := range ts.all {
		if !kind(t) {
			continue
		}
		count++
		if count == 1 || t.used.Before(ts.all[oldest].used) {
			oldest = key
		}
	}
	if count >= limit {
		delete(ts.all, oldest)
	}
}
