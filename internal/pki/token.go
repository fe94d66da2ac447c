package pki

import (
	"bytes"
	"cmp"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/state/member"
)

// tokenPrefix begins every token and identifies its format.
const tokenPrefix = "kvd1-"

const (
	secretBytes = 16
	sumBytes    = 4
)

// Token is a join token. It contains everything that a host needs to join a cluster.
type Token struct {
	Fingerprint [sha256.Size]byte // hash of the pinned certificate
	Secret      [secretBytes]byte
	Addresses   []string // host:port addresses of the JoinServer
}

// String encodes the token as a single word that ends in a checksum.
func (t Token) String() string {
	text := bytes.Join([][]byte{t.Fingerprint[:], t.Secret[:], []byte(strings.Join(t.Addresses, ","))}, nil)
	sum := sha256.Sum256(text)
	return tokenPrefix + base64.RawURLEncoding.EncodeToString(append(text, sum[:sumBytes]...))
}

// ParseToken decodes a token that String encoded.
func ParseToken(word string) (t Token, err error) {
	word, ok := strings.CutPrefix(strings.TrimSpace(word), tokenPrefix)
	if !ok {
		return t, fmt.Errorf("not a join token: a token begins with %s; create one with \"kvctl cluster invite\"", tokenPrefix)
	}
	broken := errors.New("the token is incomplete or damaged; copy the whole line that \"kvctl cluster invite\" printed")
	text, err := base64.RawURLEncoding.DecodeString(word)
	if err != nil || len(text) <= sha256.Size+secretBytes+sumBytes {
		return t, broken
	}
	text, checksum := text[:len(text)-sumBytes], text[len(text)-sumBytes:]
	if sum := sha256.Sum256(text); !bytes.Equal(sum[:sumBytes], checksum) {
		return t, broken
	}
	text = text[copy(t.Fingerprint[:], text):]
	text = text[copy(t.Secret[:], text):]
	t.Addresses = strings.Split(string(text), ",")
	for _, a := range t.Addresses {
		if _, _, err := net.SplitHostPort(a); err != nil {
			return t, fmt.Errorf("the token contains an invalid address: %w", err)
		}
	}
	return t, nil
}

// MatchesCA reports whether the token pins one of the CAs in a trust bundle.
func (t Token) MatchesCA(trusted []byte) bool {
	for block, rest := pem.Decode(trusted); block != nil; block, rest = pem.Decode(rest) {
		if sha256.Sum256(block.Bytes) == t.Fingerprint {
			return true
		}
	}
	return false
}

func newSecret() (s [secretBytes]byte) {
	rand.Read(s[:]) // never fails
	return s
}

// hashOf returns the hash that is stored in place of a secret. The secret has 128 random bits, so
// no salt is needed.
func hashOf(secret [secretBytes]byte) string {
	sum := sha256.Sum256(secret[:])
	return hex.EncodeToString(sum[:])
}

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
func (r *TokenRecord) ID() string { return r.Hash[:shortID] }

func (r *TokenRecord) host(key string) *JoinedHost {
	at := slices.IndexFunc(r.Hosts, func(j JoinedHost) bool { return j.Key == key })
	if at < 0 {
		return nil
	}
	return &r.Hosts[at]
}

func (r *TokenRecord) errExpired() error {
	return rejected("the token expired at %s; create a new one with kvctl cluster invite", r.Expires.Format(time.RFC3339))
}

// checkUsable rejects a new host if the token has been invalidated, has expired or is used up.
func (r *TokenRecord) checkUsable(now time.Time, known Membership) error {
	switch {
	case r.By != 0 && known.Removed(r.By):
		return rejected("the token was requested by member %s, which has been removed; "+
			"create a new one with kvctl cluster invite", r.By)
	case !now.Before(r.Expires):
		return r.errExpired()
	case len(r.Hosts) >= r.Uses:
		return rejected("the token is used up: %d of %d hosts have joined with it; "+
			"create a new one with kvctl cluster invite", len(r.Hosts), r.Uses)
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
func (s *TokenStore) CreateFor(
	by member.ID, addresses []string, validity time.Duration, uses int, now time.Time,
) (Token, *TokenRecord, error) {
	return s.create(newSecret(), addresses, &TokenRecord{Expires: now.Add(validity), Uses: uses, By: by}, now)
}

// Offer is like Create, but returns the token of an earlier call if no host has used it and at least half of
// its validity is left. The store holds no secrets, so Offer derives them from hostKey, the member's private key.
func (s *TokenStore) Offer(
	hostKey []byte, addresses []string, validity time.Duration, uses int, now time.Time,
) (Token, *TokenRecord, error) {
	if len(hostKey) == 0 {
		return s.Create(addresses, validity, uses, now)
	}
	live, _ := s.List(now.Add(validity / 2)) // A record that cannot be read is not reused.
	for _, record := range live {
		secret := deriveSecret(hostKey, record.Nonce)
		if record.Hash == hashOf(secret) && record.Uses == uses && len(record.Hosts) == 0 {
			t, err := s.token(secret, addresses)
			return t, record, err
		}
	}
	nonce := rand.Text()
	record := &TokenRecord{Expires: now.Add(validity), Uses: uses, Nonce: nonce}
	return s.create(deriveSecret(hostKey, nonce), addresses, record, now)
}

func deriveSecret(hostKey []byte, nonce string) [secretBytes]byte {
	mac := hmac.New(sha256.New, hostKey)
	mac.Write([]byte("kvd join token " + nonce))
	return [secretBytes]byte(mac.Sum(nil))
}

// create completes and stores the record of a new token.
func (s *TokenStore) create(secret [secretBytes]byte, addresses []string, record *TokenRecord, now time.Time) (Token, *TokenRecord, error) {
	t, err := s.token(secret, addresses)
	if err != nil {
		return Token{}, nil, err
	}
	record.Hash = hashOf(secret)
	record.Expires = record.Expires.UTC().Truncate(time.Second)
	s.mu.Lock()
	defer s.mu.Unlock()
	return t, record, errors.Join(s.write(record), s.removeExpired(now))
}

// token returns the token with a secret, which pins the cluster's CA.
func (s *TokenStore) token(secret [secretBytes]byte, addresses []string) (Token, error) {
	k, err := readKeys(s.files)
	if err != nil {
		return Token{}, fmt.Errorf("read the CA keys on this host: %w", err)
	}
	pinned, err := k.pinnedCertificate()
	if err != nil {
		return Token{}, err
	}
	return Token{Fingerprint: sha256.Sum256(pinned.Raw), Secret: secret, Addresses: addresses}, nil
}

// removeExpired removes the records that expired more than expiredTokenRetention ago.
func (s *TokenStore) removeExpired(now time.Time) error {
	all, err := s.all()
	for _, record := range all {
		if now.After(record.Expires.Add(expiredTokenRetention)) {
			err = errors.Join(err, s.files.Remove(filepath.Join(tokenDirectory, record.ID())))
		}
	}
	return err
}

// List returns the unexpired records, earliest expiry first.
func (s *TokenStore) List(now time.Time) ([]*TokenRecord, error) {
	all, err := s.all()
	all = slices.DeleteFunc(all, func(record *TokenRecord) bool { return !now.Before(record.Expires) })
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
		record, readErr := s.read(e.Name())
		err = errors.Join(err, readErr)
		if record != nil {
			all = append(all, record)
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
	record, err := s.read(id)
	if err != nil {
		return err
	}
	if record == nil {
		return errUnknownToken()
	}
	earlier := record.host(host.Key)
	switch {
	case earlier == nil:
		record.Hosts = append(record.Hosts, host)
	case *earlier == host:
		return nil
	default:
		*earlier = host
	}
	return s.write(record)
}

func (s *TokenStore) write(record *TokenRecord) error {
	text, err := json.Marshal(record)
	if err != nil {
		return err
	}
	return s.files.Write(filepath.Join(tokenDirectory, record.ID()), text)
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
	record := &TokenRecord{}
	if err := json.Unmarshal(text, record); err != nil {
		return nil, fmt.Errorf("cannot read join token %s: %w", id, err)
	}
	if len(record.Hash) < shortID || record.ID() != id {
		return nil, fmt.Errorf("cannot read join token %s: the file belongs to a different token", id)
	}
	return record, nil
}

// find returns the record of the token with the given secret.
func (s *TokenStore) find(secret [secretBytes]byte) (*TokenRecord, error) {
	hash := hashOf(secret)
	record, err := s.read(hash[:shortID])
	if err != nil {
		return nil, err
	}
	if record == nil || subtle.ConstantTimeCompare([]byte(record.Hash), []byte(hash)) != 1 {
		return nil, errUnknownToken()
	}
	return record, nil
}

func errUnknownToken() error {
	return rejected("unknown token: it was revoked or belongs to another cluster; create a new one with kvctl cluster invite")
}
