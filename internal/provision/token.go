package provision

import (
	"fmt"
	"io"
	"strings"
	"time"
	"unicode"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
	"kvd/internal/pki"
)

const (
	// TokenVariable is the environment variable that holds the token for "kvd cluster join". It is
	// not an option of the daemon.
	TokenVariable = "KVD_JOIN_TOKEN"
	// maxTokenTextBytes limits how much input is searched for a token.
	maxTokenTextBytes = 64 << 10
)

// FindToken returns the first join token in the input. The input may be the whole output of the
// command that created the token, or a file in which the token is quoted or assigned to a variable.
// The argument "from" names the input in error messages.
func FindToken(in io.Reader, from string) (pki.Token, error) {
	text, err := io.ReadAll(io.LimitReader(in, maxTokenTextBytes))
	if err != nil {
		return pki.Token{}, fmt.Errorf("read the token from %s: %w", from, err)
	}
	for word := range strings.FieldsFuncSeq(string(textfile.Transcode(text)), separatesTokens) {
		if strings.HasPrefix(word, "kvd1-") {
			return pki.ParseToken(word)
		}
	}
	return pki.Token{}, fmt.Errorf(`%s contains no join token; "kvctl cluster invite" creates one`, from)
}

// separatesTokens reports whether a character cannot be part of a token, which is URL-safe base64.
func separatesTokens(r rune) bool {
	return r != '-' && r != '_' && !unicode.IsLetter(r) && !unicode.IsDigit(r)
}

// offerToken returns a join token for "kvd cluster create" to print, and its remaining validity in words.
// A repeated command prints the same token while no host has used it.
func (s setup) offerToken(addresses []string, hosts int) (token pki.Token, validity string, err error) {
	var key []byte
	if !s.usesBuiltinCA() {
		key, err = bounded.ReadFile(s.options.external.keyFile)
	} else {
		key, err = s.data.read(pki.TLSDirectory, pki.KeyFile)
	}
	if err != nil {
		return token, "", err
	}
	now := time.Now()
	token, record, err := pki.NewTokenStore(s.data.Files).Offer(key, addresses, tokenValidity, hosts, now)
	if err != nil {
		return token, "", err
	}
	if left := record.Expires.Sub(now); left < tokenValidity-time.Minute {
		return token, fmt.Sprintf("%d minutes", left/time.Minute), nil
	}
	return token, "an hour", nil
}
