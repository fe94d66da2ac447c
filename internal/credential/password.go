package credential

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/bcrypt"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
	"kvd/internal/limit/admission"
)

var (
	// ErrPassword means that the password does not match the hash.
	ErrPassword = errors.New("wrong password")
	// ErrBusy means that too many passwords are waiting to be hashed.
	ErrBusy = errors.New("too many passwords are being checked; try again later")
)

const (
	// maxPasswordWaiters is how many requests may wait for a hashing slot. Beyond that, requests of
	// the host or user name with the most waiters are rejected.
	maxPasswordWaiters = 1024
	// A verified password is cached for cacheTime. The cache holds at most cacheSize entries.
	cacheTime = time.Minute
	cacheSize = 4096
	// maxPasswordBytes is bcrypt's limit.
	maxPasswordBytes = 72
)

// Login identifies a login attempt by the client's host and the user name that the client supplies.
type Login struct{ Host, Name string }

// Passwords hashes and verifies passwords. By design, each hash takes tens of milliseconds of CPU
// time. Passwords therefore runs only a few at once, queues the rest fairly by host and user name,
// and caches recently verified passwords.
type Passwords struct {
	// Processors is shared with other expensive work. It is optional, and must not be set after the
	// first use of Passwords.
	Processors admission.Processors

	cost  int
	now   func() time.Time
	slots *admission.FairSemaphore // keyed by host and claimed user name, whether or not the user exists
	dummy []byte                   // a valid hash of an unknown password
	// HMAC key of the cached digests, so that a memory dump does not help to guess passwords
	key [32]byte

	mu       sync.Mutex
	verified map[[sha256.Size]byte]time.Time // digests of verified passwords, with their expiry
}

// NewPasswords returns a Passwords that hashes with the given bcrypt cost. If now is nil, it uses
// time.Now.
func NewPasswords(cost int, now func() time.Time) *Passwords {
	if now == nil {
		now = time.Now
	}
	p := &Passwords{
		cost: cost, now: now,
		slots:    admission.NewBoundedFairSemaphore(max(1, runtime.GOMAXPROCS(0)-1), maxPasswordWaiters),
		verified: map[[sha256.Size]byte]time.Time{},
	}
	rand.Read(p.key[:])
	p.dummy = fmt.Appendf(nil, "$2a$%02d$%.53s", cost, rand.Text()+rand.Text()+rand.Text())
	return p
}

// Hash returns the hash to store for a password. If bcrypt rejects the password, Hash returns
// bcrypt's error.
func (p *Passwords) Hash(ctx context.Context, password string) ([]byte, error) {
	if err := p.acquire(ctx, Login{}); err != nil { // No real login has an empty host.
		return nil, err
	}
	defer p.slots.Release()
	defer p.Processors.Acquire(ctx)()
	return bcrypt.GenerateFromPassword([]byte(password), p.cost)
}

// HashLegacyPassword returns the hash to store for a plaintext password that etcd 3.4 or older
// wrote to the Raft log. It uses only the first 72 bytes of a longer password, as etcd 3.4.23 does,
// because the user already exists on the other members and must not be rejected here.
func HashLegacyPassword(password string) ([]byte, error) {
	return bcrypt.GenerateFromPassword([]byte(password[:min(len(password), maxPasswordBytes)]), bcrypt.DefaultCost)
}

// ReadPassword returns the password in a text file, without a byte order mark or final line breaks.
// Its errors never quote the file's content.
func ReadPassword(path string) (string, error) {
	data, err := bounded.ReadFileUpTo(path, bounded.ReplyBytes)
	if err != nil {
		return "", err
	}
	password, err := textfile.Password(string(textfile.Transcode(data)))
	if err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	switch {
	case strings.TrimSpace(password) == "":
		return "", fmt.Errorf("%s is empty; write the password to it", path)
	case strings.ContainsAny(password, "\r\n"):
		return "", fmt.Errorf("%s has several lines; it must contain only the password", path)
	case password != strings.TrimSpace(password):
		return "", fmt.Errorf("the password in %s begins or ends with white space, which a password prompt would drop; remove it", path)
	case len(password) > maxPasswordBytes:
		return "", fmt.Errorf("the password in %s exceeds %d bytes; use a shorter one", path, maxPasswordBytes)
	}
	return password, nil
}

// Check compares a password with the stored hash. For an unknown user, hash is empty and the check
// takes as long as for a known user. Check returns the time spent hashing, excluding waits. The
// error is ErrPassword, ErrBusy or the context's error.
func (p *Passwords) Check(ctx context.Context, login Login, hash []byte, password string) (hashing time.Duration, err error) {
	digest := p.digest(login.Name, hash, password)
	if p.isCached(digest) {
		return 0, nil
	}
	if err := p.acquire(ctx, login); err != nil {
		return 0, err
	}
	defer p.slots.Release()
	if p.isCached(digest) { // Another client of the same user may have logged in during the wait.
		return 0, nil
	}
	defer p.Processors.Acquire(ctx)()
	began := p.now()
	against := hash
	if len(hash) == 0 {
		against = p.dummy
	}
	if err := bcrypt.CompareHashAndPassword(against, []byte(password)); err != nil || len(hash) == 0 {
		return p.now().Sub(began), ErrPassword
	}
	p.addToCache(digest)
	return p.now().Sub(began), nil
}

// digest returns the cache key for a login. It covers the user, the stored hash and the password,
// so a password change invalidates the cached entry.
func (p *Passwords) digest(user string, hash []byte, password string) (sum [sha256.Size]byte) {
	mac := hmac.New(sha256.New, p.key[:])
	for _, part := range [][]byte{[]byte(user), hash, []byte(password)} {
		mac.Write(binary.BigEndian.AppendUint64(nil, uint64(len(part))))
		mac.Write(part)
	}
	mac.Sum(sum[:0])
	return sum
}

func (p *Passwords) isCached(digest [sha256.Size]byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	until, ok := p.verified[digest]
	return ok && p.now().Before(until)
}

// addToCache caches a digest for cacheTime; use does not extend that time. If the cache is full,
// addToCache evicts expired entries first and then arbitrary ones.
func (p *Passwords) addToCache(digest [sha256.Size]byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.now()
	if len(p.verified) >= cacheSize {
		for d, until := range p.verified {
			if !now.Before(until) {
				delete(p.verified, d)
			}
		}
	}
	for d := range p.verified {
		if len(p.verified) < cacheSize {
			break
		}
		delete(p.verified, d)
	}
	p.verified[digest] = now.Add(cacheTime)
}

// acquire waits for a hashing slot, which the caller must release. The error is ErrBusy or ctx.Err().
func (p *Passwords) acquire(ctx context.Context, login Login) error {
	switch err := p.slots.AcquireAs(ctx, login.Host, login.Name); {
	case err == nil:
		return nil
	case errors.Is(err, admission.ErrQueueFull):
		return ErrBusy
	}
	return ctx.Err()
}
