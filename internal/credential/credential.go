// Package credential authenticates users. It verifies passwords, and issues and verifies the tokens
// that clients present after logging in. Authorization is the job of package auth. All types are
// safe for concurrent use, and none starts a goroutine.
package credential

import (
	"errors"
	"fmt"
	"strings"
)

// ErrOptions means that the auth-token option is invalid.
var ErrOptions = errors.New("auth: invalid auth options")

// Kind is the type of token that is issued at login.
type Kind string

// The token types.
const (
	KindNone   Kind = "" // no tokens are issued
	KindSimple Kind = "simple"
	KindJWT    Kind = "jwt"
)

// Spec is the parsed auth-token option.
type Spec struct {
	Kind Kind
	JWT  JWTSpec
}

// ParseSpec parses the auth-token option: the token type, followed by comma-separated name=value
// pairs. It does not read any files.
func ParseSpec(text string) (Spec, error) {
	parts := strings.Split(text, ",")
	options := map[string]string{}
	for _, part := range parts[1:] {
		pair := strings.Split(part, "=")
		if len(pair) != 2 {
			return Spec{}, fmt.Errorf("%w: %q is not of the form name=value", ErrOptions, part)
		}
		if _, twice := options[pair[0]]; twice {
			return Spec{}, fmt.Errorf("%w: %s is given twice", ErrOptions, pair[0])
		}
		options[pair[0]] = pair[1]
	}
	s := Spec{Kind: Kind(parts[0])}
	switch s.Kind {
	case KindNone, KindSimple:
		return s, nil
	case KindJWT:
		var err error
		s.JWT, err = parseJWT(options)
		return s, err
	default:
		return Spec{}, fmt.Errorf("%w: unknown kind of token %q", ErrOptions, parts[0])
	}
}
