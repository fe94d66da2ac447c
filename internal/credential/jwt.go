package credential

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/fips140"
	"crypto/rsa"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"kvd/internal/base/bounded"
	"kvd/internal/base/pemfile"
)

var (
	// ErrVerifyOnly means that no signing key is configured.
	ErrVerifyOnly = errors.New("auth: token signing attempted with verify-only key")
	errMissingKey = errors.New("auth: missing key data")
	errMismatch   = errors.New("auth: public and private keys don't match")
	errToken      = errors.New("the token lacks a valid username or revision claim")
)

// JWTSpec configures how JWTs are signed.
type JWTSpec struct {
	Method     string
	PublicKey  string // path of a PEM file
	PrivateKey string // path of a PEM file, or of the raw secret for the HS methods
	TTL        time.Duration
	Unknown    []string // unrecognized options, sorted
}

const defaultTTL = 5 * time.Minute

// methods lists the supported signing methods, which are the same as etcd's.
var methods = []jwt.SigningMethod{
	jwt.SigningMethodHS256, jwt.SigningMethodHS384, jwt.SigningMethodHS512,
	jwt.SigningMethodRS256, jwt.SigningMethodRS384, jwt.SigningMethodRS512,
	jwt.SigningMethodPS256, jwt.SigningMethodPS384, jwt.SigningMethodPS512,
	jwt.SigningMethodES256, jwt.SigningMethodES384, jwt.SigningMethodES512,
	jwt.SigningMethodEdDSA,
}

func methodOf(name string) (jwt.SigningMethod, bool) {
	i := slices.IndexFunc(methods, func(m jwt.SigningMethod) bool { return m.Alg() == name })
	if i < 0 {
		return nil, false
	}
	return methods[i], true
}

func parseJWT(options map[string]string) (JWTSpec, error) {
	s := JWTSpec{Method: options["sign-method"], PublicKey: options["pub-key"], PrivateKey: options["priv-key"], TTL: defaultTTL}
	if text := options["ttl"]; text != "" {
		var err error
		s.TTL, err = time.ParseDuration(text)
		if err != nil {
			return s, fmt.Errorf("%w: ttl: %w", ErrOptions, err)
		}
	}
	if _, ok := methodOf(s.Method); !ok {
		var names []string
		for _, m := range methods {
			names = append(names, m.Alg())
		}
		return s, fmt.Errorf("%w: sign-method %q: want one of %s", ErrOptions, s.Method, strings.Join(names, ", "))
	}
	for _, known := range []string{"sign-method", "pub-key", "priv-key", "ttl"} {
		delete(options, known)
	}
	s.Unknown = slices.Sorted(maps.Keys(options))
	return s, nil
}

// JWT issues and verifies JSON Web Tokens.
type JWT struct {
	method          jwt.SigningMethod
	signingKey      any // nil if tokens can only be verified
	verificationKey any
	ttl             time.Duration
	parser          *jwt.Parser
}

// NewJWT loads the keys. If now is nil, it uses time.Now.
func NewJWT(s JWTSpec, now func() time.Time) (*JWT, error) {
	method, ok := methodOf(s.Method)
	if !ok {
		return nil, fmt.Errorf("%w: sign-method %q", ErrOptions, s.Method)
	}
	if now == nil {
		now = time.Now
	}
	j := &JWT{
		method: method, ttl: cmp.Or(s.TTL, defaultTTL),
		parser: jwt.NewParser(jwt.WithValidMethods([]string{method.Alg()}), jwt.WithTimeFunc(now)),
	}
	private, err := readKey("priv-key", s.PrivateKey)
	if err != nil {
		return nil, err
	}
	public, err := readKey("pub-key", s.PublicKey)
	if err != nil {
		return nil, err
	}
	if err := j.parseKeys(private, public); err != nil {
		return nil, fmt.Errorf("auth-token jwt, %s: %w", method.Alg(), err)
	}
	if err := j.checkFIPS(); err != nil {
		return nil, fmt.Errorf("auth-token jwt, %s: GODEBUG=fips140=only does not allow this key: %w", method.Alg(), err)
	}
	return j, nil
}

// The minimum key sizes in FIPS 140-only mode.
const (
	minHMACBytes = 14
	minRSABits   = 2048
)

// checkFIPS rejects a key that would cause a panic or an error at each login in FIPS 140-only mode.
func (j *JWT) checkFIPS() error {
	if !fips140.Enforced() {
		return nil
	}
	switch key := j.verificationKey.(type) {
	case []byte:
		if len(key) < minHMACBytes {
			return fmt.Errorf("it has %d bytes; want at least %d", len(key), minHMACBytes)
		}
	case *rsa.PublicKey:
		if key.N.BitLen() < minRSABits {
			return fmt.Errorf("it has %d bits; want at least %d", key.N.BitLen(), minRSABits)
		}
	}
	return nil
}

func readKey(option, path string) ([]byte, error) {
	if path == "" {
		return nil, nil
	}
	data, err := bounded.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrOptions, option, err)
	}
	return data, nil
}

// parseKeys parses the keys from the contents of their files.
func (j *JWT) parseKeys(private, public []byte) error {
	switch j.method.(type) {
	case *jwt.SigningMethodHMAC:
		if len(private) == 0 {
			return errMissingKey
		}
		j.signingKey = private
		j.verificationKey = private
		return nil
	case *jwt.SigningMethodECDSA:
		return parseKeyPair(j, private, public, jwt.ParseECPrivateKeyFromPEM, jwt.ParseECPublicKeyFromPEM)
	case *jwt.SigningMethodEd25519:
		return parseKeyPair(j, private, public,
			func(b []byte) (ed25519.PrivateKey, error) {
				return as[ed25519.PrivateKey](jwt.ParseEdPrivateKeyFromPEM(b))
			},
			func(b []byte) (ed25519.PublicKey, error) {
				return as[ed25519.PublicKey](jwt.ParseEdPublicKeyFromPEM(b))
			})
	default: // RSA and RSA-PSS
		return parseKeyPair(j, private, public, jwt.ParseRSAPrivateKeyFromPEM, jwt.ParseRSAPublicKeyFromPEM)
	}
}

func as[T any](key any, err error) (T, error) {
	typed, ok := key.(T)
	if err == nil && !ok {
		err = jwt.ErrInvalidKeyType
	}
	return typed, err
}

// parseKeyPair parses the keys of an asymmetric method. Either key is sufficient. If both are given, they
// must match.
func parseKeyPair[Private interface{ Public() crypto.PublicKey }, Public interface{ Equal(crypto.PublicKey) bool }](
	j *JWT, private, public []byte, parsePrivate func([]byte) (Private, error), parsePublic func([]byte) (Public, error),
) error {
	if len(private) == 0 && len(public) == 0 {
		return errMissingKey
	}
	if len(private) > 0 {
		key, err := parsePrivate(pemfile.Normalize(private))
		if err != nil {
			return fmt.Errorf("private key: %w", err)
		}
		j.signingKey, j.verificationKey = key, key.Public()
	}
	if len(public) > 0 {
		key, err := parsePublic(pemfile.Normalize(public))
		if err != nil {
			return fmt.Errorf("public key: %w", err)
		}
		if j.verificationKey != nil && !key.Equal(j.verificationKey) {
			return errMismatch
		}
		j.verificationKey = key
	}
	return j.checkCurve()
}

// checkCurve returns an error if an ECDSA key does not use the curve that the signing method
// requires. etcd detects this only at the first login.
func (j *JWT) checkCurve() error {
	m, elliptic := j.method.(*jwt.SigningMethodECDSA)
	if !elliptic {
		return nil
	}
	key, ok := j.verificationKey.(*ecdsa.PublicKey)
	if !ok || key.Curve.Params().BitSize != m.CurveBits {
		return fmt.Errorf("%w: the signing method requires a curve of %d bits", jwt.ErrInvalidKey, m.CurveBits)
	}
	return nil
}

// maxRevision is the largest integer that JSON represents exactly.
const maxRevision = 1 << 53

// Sign issues a token for a user at the given auth revision.
func (j *JWT) Sign(user string, revision uint64, now time.Time) (string, error) {
	if j.signingKey == nil {
		return "", ErrVerifyOnly
	}
	token, err := jwt.NewWithClaims(j.method, jwt.MapClaims{
		"username": user, "revision": revision, "exp": now.Add(j.ttl).Unix(),
	}).SignedString(j.signingKey)
	if err != nil {
		return "", fmt.Errorf("sign a token: %w", err)
	}
	return token, nil
}

// Verify parses and verifies a token. Any error means that the token is invalid.
func (j *JWT) Verify(token string) (user string, revision uint64, err error) {
	claims := jwt.MapClaims{}
	if _, err := j.parser.ParseWithClaims(token, claims, func(*jwt.Token) (any, error) { return j.verificationKey, nil }); err != nil {
		return "", 0, err
	}
	user, named := claims["username"].(string)
	at, dated := claims["revision"].(float64)
	if !named || !dated || !(at >= 0 && at <= maxRevision) {
		return "", 0, errToken
	}
	return user, uint64(at), nil
}
