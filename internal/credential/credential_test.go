package credential

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
	"unsafe"

	"github.com/golang-jwt/jwt/v5"
	"golang.org/x/crypto/bcrypt"

	"kvd/internal/testkit"
)

// clock is a fake clock that the test advances.
type clock struct {
	mu sync.Mutex
	at time.Time
}

func newClock() *clock { return &clock{at: time.Unix(1_800_000_000, 0)} }

func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.at
}

func (c *clock) pass(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at = c.at.Add(d)
}

// userOf uses a token and returns its user.
func userOf(s *Simple, token string) (user string, ok bool) {
	user, _, ok = s.Use(token)
	return user, ok
}

func TestUseExtendsASimpleToken(t *testing.T) {
	c := newClock()
	s := NewSimple(time.Minute, c.now)
	s.Add("x.1", "ann")
	for range 5 {
		c.pass(59 * time.Second)
		if user, ok := userOf(s, "x.1"); !ok || user != "ann" {
			t.Fatalf("%q, %v", user, ok)
		}
	}
	c.pass(time.Minute)
	if user, ok := userOf(s, "x.1"); ok {
		t.Errorf("%q still", user)
	}
	s.Add("y.2", "bob") // This prunes expired tokens.
	if s.Len() != 1 {
		t.Errorf("%d tokens are kept", s.Len())
	}
}

// The test steps the wall clock backward and forward, which does not affect monotonic time.
func TestTokenExpiryIgnoresWallClockSteps(t *testing.T) {
	var passed, set time.Duration
	s := NewSimple(time.Minute, func() time.Time {
		now := time.Now().Add(passed)
		*(*uint64)(unsafe.Pointer(&now)) += uint64(set/time.Second) << 30 // the seconds of its wall clock
		return now
	})
	s.Add("x.1", "ann")
	set = time.Hour
	if _, ok := userOf(s, "x.1"); !ok {
		t.Error("it has ended with the clock set ahead")
	}
	passed, set = 2*time.Minute, -time.Hour
	if _, ok := userOf(s, "x.1"); ok {
		t.Error("it lives on with the clock set back")
	}
}

func TestRemoveUserRevokesOnlyThatUsersTokens(t *testing.T) {
	s := NewSimple(time.Minute, newClock().now)
	s.Add("a.1", "ann")
	s.Add("b.2", "bob")
	s.Add("a.3", "ann")
	s.RemoveUser("ann")
	for token, want := range map[string]bool{"a.1": false, "b.2": true, "a.3": false} {
		if _, ok := userOf(s, token); ok != want {
			t.Errorf("%s: %v", token, ok)
		}
	}
	s.Clear()
	if s.Len() != 0 {
		t.Errorf("%d are left", s.Len())
	}
}

func TestTokenTableIsBounded(t *testing.T) {
	c := newClock()
	s := NewSimple(time.Hour, c.now)
	for i := range maxTokens + 10 {
		s.Add(fmt.Sprintf("t.%d", i), "ann")
	}
	if s.Len() > maxTokens {
		t.Errorf("%d tokens are kept", s.Len())
	}
	if _, ok := userOf(s, fmt.Sprintf("t.%d", maxTokens+9)); !ok {
		t.Error("the last one is not known")
	}
}

func TestSignedTokenAuthenticatesItsUser(t *testing.T) {
	c := newClock()
	s := NewSimple(time.Minute, c.now)
	key, scope := []byte("key"), []byte("scope")
	token := SignedPrefix(key, scope, "ann.of.cleves", c.now()) + ".7"
	if strings.Count(token, ".") != 1 {
		t.Fatalf("etcd would not take %q", token)
	}
	claim, ok := ReadClaim(token)
	if !ok || claim.User != "ann.of.cleves" || !claim.IssuedAt.Equal(c.now()) || !claim.SignedBy(key, scope) {
		t.Fatalf("%+v, %v", claim, ok)
	}
	if claim.SignedBy([]byte("other"), scope) || claim.SignedBy(key, []byte("other")) {
		t.Error("another key or scope proves it, too")
	}
	for i := range len(token) - 2 { // every byte except the index suffix
		bent := []byte(token)
		if bent[i]++; bent[i] == '.' {
			continue
		}
		if claim, ok := ReadClaim(string(bent)); ok && claim.SignedBy(key, scope) {
			t.Errorf("bent at %d it still proves itself", i)
		}
	}
	if !s.Fresh(claim.IssuedAt) {
		t.Error("it is not fresh")
	}
	c.pass(time.Minute)
	if s.Fresh(claim.IssuedAt) || s.Fresh(c.now().Add(2*clockSkew)) || !s.Fresh(c.now().Add(clockSkew/2)) {
		t.Error("freshness is not by the clock")
	}
	one, other := SignedPrefix(key, scope, "ann", c.now()), SignedPrefix(key, scope, "ann", c.now())
	if one == other {
		t.Error("two tokens are alike")
	}
}

func TestLogReplayDoesNotReviveAnExpiredToken(t *testing.T) {
	c := newClock()
	old := SignedPrefix([]byte("k"), nil, "ann", c.now()) + ".1"
	c.pass(time.Hour)
	s := NewSimple(time.Minute, c.now) // The member restarts and replays its WAL.
	s.Add(old, "ann")
	s.Add("etcds.2", "ann") // This token has no timestamp.
	if _, ok := userOf(s, old); ok {
		t.Error("a token of an hour ago is good again")
	}
	if _, ok := userOf(s, "etcds.2"); !ok {
		t.Error("a token of etcd is not known")
	}
}

func TestRandomPrefixesAreUniqueAndAlphabetic(t *testing.T) {
	seen := map[string]bool{}
	for range 1000 {
		p := RandomPrefix()
		if len(p) != prefixLetters || strings.Trim(p, letters) != "" || seen[p] {
			t.Fatalf("%q", p)
		}
		seen[p] = true
	}
}

func TestOnlyCorrectPasswordsAreCachedAndTheyExpire(t *testing.T) {
	c := newClock()
	p := NewPasswords(bcrypt.MinCost, c.now)
	hash := testkit.Value(p.Hash(t.Context(), "right"))(t)
	other := testkit.Value(p.Hash(t.Context(), "right"))(t)
	check := func(user string, hash []byte, password string) error {
		_, err := p.Check(t.Context(), Login{Name: user}, hash, password)
		return err
	}
	for range 2 {
		if err := check("ann", hash, "right"); err != nil {
			t.Error(err)
		}
		if err := check("ann", hash, "wrong"); !errors.Is(err, ErrPassword) {
			t.Errorf("wrong: %v", err)
		}
	}
	if len(p.verified) != 1 {
		t.Errorf("%d are remembered", len(p.verified))
	}
	if p.isCached(p.digest("bob", hash, "right")) || p.isCached(p.digest("ann", other, "right")) || !p.isCached(p.digest("ann", hash, "right")) {
		t.Error("what is remembered is not of this user with this password")
	}
	c.pass(cacheTime)
	if p.isCached(p.digest("ann", hash, "right")) {
		t.Error("it is remembered for ever")
	}
	for name, hash := range map[string][]byte{"nobody": nil, "emptied": {}, "damaged": []byte("x")} {
		if err := check(name, hash, ""); !errors.Is(err, ErrPassword) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if cost, err := bcrypt.Cost(p.dummy); err != nil || cost != bcrypt.MinCost {
		t.Errorf("who does not exist is told in the time of cost %d: %v", cost, err)
	}
}

func TestInvalidTokenOptionsAreExplained(t *testing.T) {
	for text, want := range map[string]string{
		"paper":                         `unknown kind of token "paper"`,
		"simple,x":                      `"x" is not of the form name=value`,
		"jwt,a=1,a=2":                   "a is given twice",
		"jwt":                           "want one of HS256",
		"jwt,sign-method=none":          `sign-method "none"`,
		"jwt,sign-method=HS256,ttl=one": "ttl",
	} {
		if _, err := ParseSpec(text); !errors.Is(err, ErrOptions) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", text, err)
		}
	}
	s, err := ParseSpec("jwt,ttl=1h,sign-method=PS384,pub-key=/a,priv-key=/b,x=1,b=2")
	if err != nil || s.Kind != KindJWT || s.JWT.TTL != time.Hour || s.JWT.Method != "PS384" || fmt.Sprint(s.JWT.Unknown) != "[b x]" {
		t.Errorf("%+v, %v", s, err)
	}
	for _, text := range []string{"", "simple", "simple,whatever=1"} {
		if _, err := ParseSpec(text); err != nil {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func hmacTokens(t testing.TB, c *clock) *JWT {
	t.Helper()
	path := filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(path, []byte("a key of more than thirty-two bytes"), 0o600))
	j := testkit.Value(NewJWT(JWTSpec{Method: "HS256", PrivateKey: path, TTL: time.Minute}, c.now))(t)
	return j
}

func TestJWTExpires(t *testing.T) {
	c := newClock()
	j := hmacTokens(t, c)
	token := testkit.Value(j.Sign("ann", 7, c.now()))(t)
	if user, revision, err := j.Verify(token); err != nil || user != "ann" || revision != 7 {
		t.Errorf("%q, %d, %v", user, revision, err)
	}
	c.pass(time.Minute)
	if _, _, err := j.Verify(token); !errors.Is(err, jwt.ErrTokenExpired) {
		t.Errorf("when it is over: %v", err)
	}
}

func TestInvalidJWTClaimsAreRejected(t *testing.T) {
	c := newClock()
	j := hmacTokens(t, c)
	for name, said := range map[string]jwt.MapClaims{
		"no user":         {"revision": 1},
		"no revision":     {"username": "ann"},
		"a text":          {"username": "ann", "revision": "1"},
		"a number":        {"username": 1, "revision": 1},
		"below nothing":   {"username": "ann", "revision": -1},
		"beyond counting": {"username": "ann", "revision": 1e300},
		"not yet":         {"username": "ann", "revision": 1, "nbf": c.now().Add(time.Hour).Unix()},
	} {
		token := testkit.Value(jwt.NewWithClaims(j.method, said).SignedString(j.signingKey))(t)
		if user, revision, err := j.Verify(token); err == nil {
			t.Errorf("%s: %q, %d", name, user, revision)
		}
	}
	other := testkit.Value(jwt.NewWithClaims(jwt.SigningMethodHS512, jwt.MapClaims{"username": "ann", "revision": 1}).SignedString(j.signingKey))(t)
	if _, _, err := j.Verify(other); err == nil {
		t.Error("another method is taken")
	}
}

func FuzzTokens(f *testing.F) {
	c := newClock()
	j := hmacTokens(f, c)
	key, scope := []byte("key"), []byte("scope")
	signed, err := j.Sign("ann", 7, c.now())
	if err != nil {
		f.Fatal(err)
	}
	mine := SignedPrefix(key, scope, "ann", c.now()) + ".7"
	for _, seed := range []string{"", ".", "a.1", signed, mine, signed[:len(signed)-1], "eyJhbGciOiJub25lIn0.e30.", mine[:20] + ".7"} {
		f.Add(seed)
	}
	s := NewSimple(time.Minute, c.now)
	f.Fuzz(func(t *testing.T, token string) {
		// Without the key, no valid token can be forged.
		if user, _, err := j.Verify(token); err == nil && user != "ann" {
			t.Errorf("%q stands for %q", token, user)
		}
		if claim, ok := ReadClaim(token); ok && claim.SignedBy(key, scope) && claim.User != "ann" {
			t.Errorf("%q proves to be of %q", token, claim.User)
		}
		if user, ok := userOf(s, token); ok {
			t.Errorf("%q is known, as of %q", token, user)
		}
		if _, err := ParseSpec(token); err != nil && !errors.Is(err, ErrOptions) {
			t.Errorf("%q: %v", token, err)
		}
	})
}

func TestOnlyAUseExtendsATokenOnOtherMembers(t *testing.T) {
	const ttl = time.Minute
	now := time.Unix(1_800_000_000, 0)
	member := func() *Simple { return NewSimple(ttl, func() time.Time { return now }) }
	key, scope := []byte("key"), []byte("cluster and password")
	c, _ := ReadClaim(SignedPrefix(key, scope, "ann", now))
	a, b := member(), member()
	a.RecordUse(c, key, scope)
	first := a.ExportUses(key)

	later := append([]byte(nil), first...)
	later[len(later)-3]++
	for _, bad := range [][]byte{nil, first[:3], first[:len(first)-1], later, a.EncodeUses(), a.ExportUses([]byte("other"))} {
		b.ImportUses(key, bad)
		if b.InUse(c, key, scope) {
			t.Fatalf("accepted the record %x", bad)
		}
	}

	now = now.Add(ttl / 2)
	a.RecordUse(c, key, scope)
	for step := range 8 {
		b.ImportUses(key, a.ExportUses(key))
		b.ImportUses(key, first)
		a.ImportUses(key, b.ExportUses(key))
		want := step < 4
		if a.InUse(c, key, scope) != want || b.InUse(c, key, scope) != want {
			t.Errorf("%d quarters of a TTL after the last use: want in use %v on both members", step, want)
		}
		if b.InUse(c, key, []byte("cluster and new password")) {
			t.Error("the token outlived its password")
		}
		now = now.Add(ttl / 4)
	}
}

func TestJWTDecodesPEMKeysButNotHMACSecrets(t *testing.T) {
	ca := testkit.NewCA(t)
	testkit.SaveAsUTF16(t, ca.CertFile, ca.KeyFile)
	testkit.Value(NewJWT(JWTSpec{Method: "ES256", PrivateKey: ca.KeyFile, PublicKey: ca.CertFile}, nil))(t)

	j := testkit.Value(NewJWT(JWTSpec{Method: "HS256", PrivateKey: ca.KeyFile}, nil))(t)
	if secret, _ := j.signingKey.([]byte); string(secret) != testkit.Read(t, ca.KeyFile) {
		t.Error("the secret is not the file's bytes")
	}
}
