package credential

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"strings"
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
