package credential

import (
	"crypto/rand"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxTokens is the maximum number of stored tokens. Beyond that, arbitrary tokens are evicted
	// and their users have to log in again.
	maxTokens = 1 << 17
	// extensionsPerTTL limits how often the use of a token moves its expiry.
	extensionsPerTTL = 256
	// prefixLetters is the length of a token before its dot, which gives 91 bits of entropy.
	prefixLetters = 16
	letters       = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
)

// Simple stores the simple tokens that the cluster's members have issued. A token expires one TTL
// after its last use on this member.
type Simple struct {
	ttl   time.Duration
	now   func() time.Time
	began time.Time

	caughtUp atomic.Bool // see CaughtUp

	mu     sync.RWMutex
	tokens map[string]*simpleToken
	// postdated holds the MACs of tokens that were issued by a member whose clock is ahead. Such a
	// token must not become Fresh when this host's clock reaches its timestamp. Each entry is kept
	// until one TTL after that timestamp.
	postdated map[[macSize]byte]time.Time
	pruned    time.Time

	inUse inUse
}

type simpleToken struct {
	user    string
	expires atomic.Int64 // nanoseconds after Simple.began, so that it follows the monotonic clock
}

// NewSimple returns an empty token store. A ttl of 0 means five minutes. If now is nil, it uses
// time.Now.
func NewSimple(ttl time.Duration, now func() time.Time) *Simple {
	if ttl <= 0 {
		ttl = defaultTTL
	}
	if now == nil {
		now = time.Now
	}
	return &Simple{
		ttl:       ttl,
		now:       now,
		began:     now(),
		tokens:    map[string]*simpleToken{},
		postdated: map[[macSize]byte]time.Time{},
		pruned:    now(),
	}
}

// RandomPrefix returns the part of a token before its dot. The rest is appended when the login is
// applied.
func RandomPrefix() string {
	var out strings.Builder
	var b [prefixLetters]byte
	for out.Len() < prefixLetters {
		rand.Read(b[:])
		for _, c := range b {
			// Take six bits and discard values above 51, so that all letters are equally likely.
			c &= 63
			if int(c) < len(letters) && out.Len() < prefixLetters {
				out.WriteByte(letters[c])
			}
		}
	}
	return out.String()
}

// CaughtUp records that the member has applied an entry that it proposed after it started. All
// later entries were committed after the start, so their tokens are new regardless of their
// timestamps.
func (s *Simple) CaughtUp() { s.caughtUp.Store(true) }

// Add stores a token that an applied Raft log entry has issued to a user. Before CaughtUp the entry
// may be arbitrarily old, so a token whose timestamp shows that it has expired is ignored.
//
// Add also ignores a token with an empty prefix. It comes from a member that uses another token
// type, was never given to a user, and is easy to guess.
func (s *Simple) Add(token, user string) {
	if strings.HasPrefix(token, ".") {
		return
	}
	now := s.now()
	c, signed := ReadClaim(token)
	replayed := signed && !s.caughtUp.Load() && c.IssuedAt.Before(s.began)
	if replayed && !s.Fresh(c.IssuedAt) {
		return
	}
	t := &simpleToken{user: user}
	t.expires.Store(int64(now.Sub(s.began) + s.ttl))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.prune(now)
	s.tokens[token] = t
	if signed && c.IssuedAt.After(now.Add(clockSkew)) && len(s.postdated) < maxTokens {
		s.postdated[[macSize]byte(c.mac)] = c.IssuedAt.Add(s.ttl)
	}
}

// Postdated reports whether the token's timestamp was in the future when the token was added. Such
// a timestamp says nothing about the token's age.
func (s *Simple) Postdated(c Claim) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.postdated[[macSize]byte(c.mac)]
	return ok
}

// prune periodically removes expired tokens, and evicts arbitrary ones if there are too many.
func (s *Simple) prune(now time.Time) {
	if since := now.Sub(s.pruned); since >= s.ttl/8 || len(s.tokens) >= maxTokens && since >= time.Second {
		s.pruned = now
		maps.DeleteFunc(s.postdated, func(_ [macSize]byte, until time.Time) bool { return now.After(until) })
		for token, t := range s.tokens {
			if t.expires.Load() <= int64(now.Sub(s.began)) {
				delete(s.tokens, token)
			}
		}
	}
	for token := range s.tokens {
		if len(s.tokens) < maxTokens {
			return
		}
		delete(s.tokens, token)
	}
}

// Use returns the user of a token and extends the token's lifetime. If it reports that the token's
// expiry has moved, the caller should call RecordUse.
func (s *Simple) Use(token string) (user string, extended, ok bool) {
	s.mu.RLock()
	t, ok := s.tokens[token]
	s.mu.RUnlock()
	if !ok {
		return "", false, false
	}
	now := int64(s.now().Sub(s.began))
	expires := t.expires.Load()
	if expires <= now {
		return "", false, false
	}
	// Update the expiry only occasionally, because many goroutines share it.
	if next := now + int64(s.ttl); next-expires > int64(s.ttl/extensionsPerTTL) {
		extended = t.expires.CompareAndSwap(expires, next)
	}
	return t.user, extended, true
}

// RemoveUser removes the tokens of a user.
func (s *Simple) RemoveUser(user string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for token, t := range s.tokens {
		if t.user == user {
			delete(s.tokens, token)
		}
	}
}

// Clear removes all tokens.
func (s *Simple) Clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.tokens)
}

// Len returns the number of stored tokens.
func (s *Simple) Len() int {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return len(s.tokens)
}
