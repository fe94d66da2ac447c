package pki

import (
	"cmp"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/internal/state/member"
)

// tokenDirectory holds one file for each join token.
const tokenDirectory = Directory + "/invitations"

// shortID is the length of a token's ID, which is a prefix of the hash of its secret.
const shortID = 12

// TokenRecord is what a signer stores about a join token. It does not contain the secret.
type TokenRecord struct {
	Hash    string       `json:"hash"` // of the secret
	Expires time.Time    `json:"ends"`
	Uses    int          `json:"uses"` // how many hosts may join
	Hosts   []JoinedHost `json:"joiners,omitempty"`
	// By is the member that requested the token, or 0 for this member. Removing that member
	// invalidates the token.
	By member.ID `json:"by,omitempty"`
	// Nonce is set if the secret was derived from it; see TokenStore.Offer.
	Nonce string `json:"nonce,omitempty"`
}

// JoinedHost is a host that has used a token.
type JoinedHost struct {
	Key    string    `json:"key"` // hash of its public key
	Name   string    `json:"name"`
	URL    string    `json:"url"`              // its peer URL
	Member member.ID `json:"member,omitempty"` // 0 until the host is known to have been added
}

func (j JoinedHost) withMember(id member.ID) JoinedHost {
	j.Member = id
	return j
}

// ID returns the identifier of the token in listings.
func (i *TokenRecord) ID() string { return i.Hash[:shortID] }

func (i *TokenRecord) host(key string) *JoinedHost {
	at := slices.IndexFunc(i.Hosts, func(j JoinedHost) bool { return j.Key == key })
	if at < 0 {
		return nil
	}
	return &i.Hosts[at]
}

func (i *TokenRecord) errExpired() error {
	return rejected("the token expired at %s; create a new one with kvctl cluster invite", i.Expires.Format(time.RFC3339))
}

// checkUsable rejects a new host if the token has been invalidated, has expired or is used up.
func (i *TokenRecord) checkUsable(now time.Time, known Membership) error {
	switch {
	case i.By != 0 && known.Removed(i.By):
		return rejected("the token was requested by member %s, which has been removed; create a new one with kvctl cluster invite", i.By)
	case !now.Before(i.Expires):
		return i.errExpired()
	case len(i.Hosts) >= i.Uses:
		return rejected("the token is used up: %d of %d hosts have joined with it; create a new one with kvctl cluster invite", len(i.Hosts), i.Uses)
	}
	return nil
}

// expiredTokenRetention is how long the record of an expired token is kept, so that hosts that have
// started to join can finish.
const expiredTokenRetention = 24 * time.Hour

// TokenStore stores a signer's join tokens in files. Another process may add tokens concurrently.
type TokenStore struct {
	files Files
	mu    sync.Mutex // serializes changes and removals
}

// NewTokenStore returns the token store of a data directory.
func NewTokenStore(files Files) *TokenStore { return &TokenStore{files: files} }

// Create creates a token and stores its record. addresses are the addresses of this host's
// JoinServer.
func (s *TokenStore) Create(addresses []string, validity time.Duration, uses int, now time.Time) (Token, *TokenRecord, error) {
	return s.CreateFor(0, addresses, validity, uses, now)
}

// CreateFor is like Create, but acts on behalf of another member that is not a signer.
func (s *TokenStore) CreateFor(by member.ID, addresses []string, validity time.Duration, uses int, now time.Time) (Token, *TokenRecord, error) {
	return s.create(newSecret(), addresses, &TokenRecord{Expires: now.Add(validity), Uses: uses, By: by}, now)
}

// Offer is like Create, but returns the token of an earlier call if no host has used it and at least half of
// its validity is left. The store holds no secrets, so Offer derives them from hostKey, the member's private key.
func (s *TokenStore) Offer(hostKey []byte, addresses []string, validity time.Duration, uses int, now time.Time) (Token, *TokenRecord, error) {
	if len(hostKey) == 0 {
		return s.Create(addresses, validity, uses, now)
	}
	live, _ := s.List(now.Add(validity / 2)) // A record that cannot be read is not reused.
	for _, i := range live {
		if secret := deriveSecret(hostKey, i.Nonce); i.Hash == hashOf(secret) && i.Uses == uses && len(i.Hosts) == 0 {
			t, err := s.token(secret, addresses)
			return t, i, err
		}
	}
	nonce := rand.Text()
	return s.create(deriveSecret(hostKey, nonce), addresses, &TokenRecord{Expires: now.Add(validity), Uses: uses, Nonce: nonce}, now)
}

func deriveSecret(hostKey []byte, nonce string) [secretBytes]byte {
	mac := hmac.New(sha256.New, hostKey)
	mac.Write([]byte("kvd join token " + nonce))
	return [secretBytes]byte(mac.Sum(nil))
}

// create completes and stores the record of a new token.
func (s *TokenStore) create(secret [secretBytes]byte, addresses []string, i *TokenRecord, now time.Time) (Token, *TokenRecord, error) {
	t, err := s.token(secret, addresses)
	if err != nil {
		return Token{}, nil, err
	}
	i.Hash = hashOf(secret)
	i.Expires = i.Expires.UTC().Truncate(time.Second)
	s.mu.Lock()
	defer s.mu.Unlock()
	return t, i, errors.Join(s.write(i), s.removeExpired(now))
}

// token returns the token with a secret, which pins the cluster's CA.
func (s *TokenStore) token(secret [secretBytes]byte, addresses []string) (Token, error) {
	k, err := readKeys(s.files)
	if err != nil {
		return Token{}, fmt.Errorf("read the CA keys on this host: %w", err)
	}
	known, err := k.pinnedCertificate()
	if err != nil {
		return Token{}, err
	}
	return Token{Fingerprint: sha256.Sum256(known.Raw), Secret: secret, Addresses: addresses}, nil
}

// removeExpired removes the records that expired more than expiredTokenRetention ago.
func (s *TokenStore) removeExpired(now time.Time) error {
	all, err := s.all()
	for _, i := range all {
		if now.After(i.Expires.Add(expiredTokenRetention)) {
			err = errors.Join(err, s.files.Remove(filepath.Join(tokenDirectory, i.ID())))
		}
	}
	return err
}

// List returns the unexpired records, earliest expiry first.
func (s *TokenStore) List(now time.Time) ([]*TokenRecord, error) {
	all, err := s.all()
	all = slices.DeleteFunc(all, func(i *TokenRecord) bool { return !now.Before(i.Expires) })
	slices.SortFunc(all, func(a, b *TokenRecord) int {
		return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.Hash, b.Hash))
	})
	return all, err
}

// all returns all records, including expired ones.
func (s *TokenStore) all() (all []*TokenRecord, err error) {
	entries, err := fs.ReadDir(s.files.Root.FS(), tokenDirectory)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries {
		if len(e.Name()) != shortID {
			continue // a temporary file
		}
		i, failed := s.read(e.Name())
		err = errors.Join(err, failed)
		if i != nil {
			all = append(all, i)
		}
	}
	return all, err
}

// ErrNoSuchToken means that this host has no token with the given ID.
var ErrNoSuchToken = errors.New("there is no join token")

// Revoke deletes a token. Hosts that have started to join with it cannot finish.
func (s *TokenStore) Revoke(id string) error {
	if len(id) != shortID || filepath.Base(id) != id {
		return fmt.Errorf("invalid join token ID %q: an ID has %d characters", id, shortID)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.files.Root.Remove(filepath.Join(tokenDirectory, id))
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w %s", ErrNoSuchToken, id)
	}
	return err
}

// recordUse records that a host is using a token. It fails if the token has been revoked in the
// meantime.
func (s *TokenStore) recordUse(id string, host JoinedHost) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, err := s.read(id)
	if err != nil {
		return err
	}
	if i == nil {
		return errUnknownToken()
	}
	at := i.host(host.Key)
	switch {
	case at == nil:
		i.Hosts = append(i.Hosts, host)
	case *at == host:
		return nil
	default:
		*at = host
	}
	return s.write(i)
}

func (s *TokenStore) write(i *TokenRecord) error {
	text, err := json.Marshal(i)
	if err != nil {
		return err
	}
	return s.files.Write(filepath.Join(tokenDirectory, i.ID()), text)
}

// read returns the record with the given ID, or nil if there is none.
func (s *TokenStore) read(id string) (*TokenRecord, error) {
	text, err := s.files.Read(filepath.Join(tokenDirectory, id))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	i := &TokenRecord{}
	if err := json.Unmarshal(text, i); err != nil {
		return nil, fmt.Errorf("cannot read join token %s: %w", id, err)
	}
	if len(i.Hash) < shortID || i.ID() != id {
		return nil, fmt.Errorf("cannot read join token %s: the file belongs to a different token", id)
	}
	return i, nil
}

// find returns the record of the token with the given secret.
func (s *TokenStore) find(secret [secretBytes]byte) (*TokenRecord, error) {
	hash := hashOf(secret)
	i, err := s.read(hash[:shortID])
	if err != nil {
		return nil, err
	}
	if i == nil || subtle.ConstantTimeCompare([]byte(i.Hash), []byte(hash)) != 1 {
		return nil, errUnknownToken()
	}
	return i, nil
}

func errUnknownToken() error {
	return rejected("unknown token: it was revoked or belongs to another cluster; create a new one with kvctl cluster invite")
}
