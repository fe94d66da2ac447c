package pki

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"strings"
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
