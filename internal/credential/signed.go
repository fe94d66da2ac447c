package credential

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// A signed prefix is the base64 encoding of a MAC, the creation time, a nonce and the user name.
// Followed by the Raft log index, it forms an ordinary simple token, which etcd members also
// accept. In addition, a kvd member that has the key can verify the token without having seen it
// before.
const (
	macSize   = 16
	timeSize  = 8
	nonceSize = 8
	// clockSkew is how far another member's clock may be ahead of this one's.
	clockSkew = time.Minute
)

// SignedPrefix returns a token prefix like RandomPrefix, but with a MAC. The MAC covers scope, so
// the token becomes invalid when scope changes.
func SignedPrefix(key, scope []byte, user string, now time.Time) string {
	payload := binary.BigEndian.AppendUint64(nil, uint64(now.Unix()))
	var nonce [nonceSize]byte
	rand.Read(nonce[:])
	payload = append(append(payload, nonce[:]...), user...)
	return base64.RawURLEncoding.EncodeToString(append(sign(key, scope, payload), payload...))
}

func sign(key, scope, payload []byte) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte("kvd simple token, version 1\x00"))
	mac.Write(binary.BigEndian.AppendUint64(nil, uint64(len(scope))))
	mac.Write(scope)
	mac.Write(payload)
	return mac.Sum(nil)[:macSize]
}

// Claim holds the unverified contents of a token with a signed prefix.
type Claim struct {
	User     string
	IssuedAt time.Time

	payload, mac []byte
}

// ReadClaim parses a token. It does not verify the claim.
func ReadClaim(token string) (c Claim, ok bool) {
	prefix, _, _ := strings.Cut(token, ".")
	b, err := base64.RawURLEncoding.Strict().DecodeString(prefix)
	if err != nil || len(b) <= macSize+timeSize+nonceSize {
		return Claim{}, false
	}
	c.mac = b[:macSize]
	c.payload = b[macSize:]
	c.IssuedAt = time.Unix(int64(binary.BigEndian.Uint64(c.payload)), 0)
	c.User = string(c.payload[timeSize+nonceSize:])
	return c, true
}

// SignedBy reports whether the token was signed with the given key and scope.
func (c Claim) SignedBy(key, scope []byte) bool {
	return hmac.Equal(c.mac, sign(key, scope, c.payload))
}

// Fresh reports whether a token that was created at the given time is still within its initial TTL.
// After that, the token is valid only while it is InUse.
func (s *Simple) Fresh(issuedAt time.Time) bool {
	now := s.now()
	return now.Before(issuedAt.Add(s.ttl)) && !issuedAt.After(now.Add(clockSkew))
}

// TTL returns how long an unused token stays valid.
func (s *Simple) TTL() time.Duration { return s.ttl }

// inUse records which signed tokens are in use on any member. It outlives the token table, which a
// restart or a snapshot empties.
//
// A token is recorded under a fingerprint: a MAC with the same inputs as a signature. A new password
// or the loss of the key changes the fingerprint, so the record needs no revocation, and cannot miss
// one. A fingerprint does not reveal its token, so the record can be stored on disk and sent to
// other members.
type inUse struct {
	mu      sync.RWMutex
	expires map[fingerprint]time.Duration // after Simple.began
}

type fingerprint [macSize]byte

func (c Claim) fingerprint(key, scope []byte) fingerprint {
	return fingerprint(sign(key, scope, slices.Concat([]byte("in use\x00"), c.mac, c.payload)))
}

// RecordUse records the use of a token, which the caller has verified.
func (s *Simple) RecordUse(c Claim, key, scope []byte) {
	id := c.fingerprint(key, scope)
	next := s.now().Sub(s.began) + s.ttl
	if next-s.inUse.expiry(id) >= s.ttl/extensionsPerTTL {
		s.inUse.extend(id, next)
	}
}

// InUse reports whether RecordUse was called with the same arguments within the last TTL, here or in
// a record that has been loaded.
func (s *Simple) InUse(c Claim, key, scope []byte) bool {
	return s.inUse.expiry(c.fingerprint(key, scope)) > max(s.now().Sub(s.began), 0)
}

// expiry returns 0 for an unknown token.
func (u *inUse) expiry(id fingerprint) time.Duration {
	u.mu.RLock()
	defer u.mu.RUnlock()
	return u.expires[id]
}

// extend moves a token's expiry, but never back. If the record is full, it evicts an arbitrary token.
func (u *inUse) extend(id fingerprint, expires time.Duration) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.expires == nil {
		u.expires = map[fingerprint]time.Duration{}
	}
	if expires <= u.expires[id] {
		return
	}
	delete(u.expires, id)
	for other := range u.expires {
		if len(u.expires) < maxTokens {
			break
		}
		delete(u.expires, other)
	}
	u.expires[id] = expires
}

// useSize is the size of an encoded use: a fingerprint, and the expiry in Unix milliseconds.
const useSize = macSize + 8

// EncodeUses removes the expired tokens from the record of use, and returns the others for LoadUses.
func (s *Simple) EncodeUses() (encoded []byte) {
	now := s.now()
	elapsed := now.Sub(s.began)
	s.inUse.mu.Lock()
	defer s.inUse.mu.Unlock()
	maps.DeleteFunc(s.inUse.expires, func(_ fingerprint, expires time.Duration) bool { return expires <= elapsed })
	for id, expires := range s.inUse.expires {
		encoded = append(encoded, id[:]...)
		encoded = binary.BigEndian.AppendUint64(encoded, uint64(now.Add(expires-elapsed).UnixMilli()))
	}
	return encoded
}

// LoadUses adds the uses that EncodeUses has returned. A token expires after one TTL at the
// latest, even if the clock was set back or the TTL was reduced.
func (s *Simple) LoadUses(encoded []byte) {
	now := s.now()
	for ; len(encoded) >= useSize; encoded = encoded[useSize:] {
		expires := time.UnixMilli(int64(binary.BigEndian.Uint64(encoded[macSize:])))
		if left := expires.Sub(now); left > 0 {
			s.inUse.extend(fingerprint(encoded), now.Sub(s.began)+min(left, s.ttl))
		}
	}
}

// usesScope is shorter than the scope of any token, so the MAC of a record is valid for nothing else.
const usesScope = "uses"

// ExportUses returns the record of use for ImportUses on another member, signed with a token key.
func (s *Simple) ExportUses(key []byte) []byte {
	encoded := s.EncodeUses()
	return append(sign(key, []byte(usesScope), encoded), encoded...)
}

// ImportUses adds the uses in another member's record, and ignores a record that key has not signed.
// Expiries are absolute times, so a record that is replayed or passed back extends no token.
func (s *Simple) ImportUses(key, signed []byte) {
	if len(signed) >= macSize && hmac.Equal(signed[:macSize], sign(key, []byte(usesScope), signed[macSize:])) {
		s.LoadUses(signed[macSize:])
	}
}
