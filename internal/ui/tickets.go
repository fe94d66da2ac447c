package ui

import (
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"sync"
	"time"
)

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
