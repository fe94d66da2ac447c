package daemon

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"sync"
	"time"

	"kvd/internal/api"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/state/member"
)

// authentication holds the components that identify callers.
type authentication struct {
	passwords *credential.Passwords
	tokens    api.Tokens
	// rootPassword reads initial-root-password-file, but only once, because it may be a pipe.
	rootPassword func() (string, error)
}

// newAuthentication loads the keys for auth tokens. It returns a ConfigError if the configured kind
// of token cannot be issued, so that the member does not start.
func newAuthentication(c config.Auth, log *slog.Logger) (authentication, error) {
	a := authentication{
		passwords:    credential.NewPasswords(c.BcryptCost, nil),
		rootPassword: sync.OnceValues(func() (string, error) { return credential.ReadPassword(c.RootPasswordFile) }),
	}
	spec, err := credential.ParseSpec(c.Token)
	if err != nil {
		return a, &ConfigError{err}
	}
	switch spec.Kind {
	case credential.KindSimple:
		a.tokens = api.Tokens{Simple: credential.NewSimple(c.TokenTTL, nil)}
	case credential.KindJWT:
		signer, err := credential.NewJWT(spec.JWT, nil)
		if err != nil {
			return a, &ConfigError{err}
		}
		if len(spec.JWT.Unknown) > 0 {
			log.Warn("unknown JWT options", "keys", spec.JWT.Unknown)
		}
		a.tokens = api.Tokens{JWT: signer}
	}
	return a, nil
}

// tokensInUseFile holds the record of the simple tokens that are in use, in the directory of kvd's
// own files.
const tokensInUseFile = "tokens-in-use"

// keepTokensInUse loads the record of the tokens in use, and starts a service that saves it four
// times per TTL and at shutdown. If the file is lost, clients have to log in again.
func (a authentication) keepTokensInUse(s *services, dir string, log *slog.Logger) {
	simple := a.tokens.Simple
	if simple == nil {
		return
	}
	path := filepath.Join(dir, tokensInUseFile)
	saved, err := bounded.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("failed to read the tokens in use; clients may have to log in again", "error", err)
	}
	simple.LoadUses(saved)
	save := func() {
		uses := simple.EncodeUses()
		if len(uses) == 0 {
			return // Whatever the file holds has expired.
		}
		if err := atomicfile.Write(path, uses, atomicfile.Options{}); err != nil {
			log.Warn("failed to save the tokens in use; after a restart, clients may have to log in again", "error", err)
		}
	}
	s.start("tokens in use", func(ctx context.Context) error {
		for range clock.Every(ctx, max(simple.TTL()/4, time.Second)) {
			save()
		}
		save()
		return nil
	})
}

// tokenKey returns the newest token key, or nil if this member has none or uses no simple tokens.
func (m *memberRole) tokenKey() []byte {
	keys := m.replica.View().Users.TokenKeys()
	if len(keys) == 0 || m.auth.tokens.Simple == nil {
		return nil
	}
	return keys[0].Secret[:]
}

func (m *memberRole) exportTokensInUse() []byte {
	key := m.tokenKey()
	if key == nil {
		return nil
	}
	return m.auth.tokens.Simple.ExportUses(key)
}

// maxTokenExchangeInterval limits how long a member that has joined or returned rejects tokens that
// are in use elsewhere.
const maxTokenExchangeInterval = 10 * time.Second

// importTokensInUse fetches the other members' records of the tokens in use, at once and then
// periodically. Asking only when an unknown token arrives would be too late, because the member that
// served it may be down by then. A failure is not reported: at worst, a client logs in again.
func (m *memberRole) importTokensInUse(ctx context.Context) error {
	simple := m.auth.tokens.Simple
	if simple == nil {
		return nil
	}
	interval := min(max(simple.TTL()/4, time.Second), maxTokenExchangeInterval)
	for {
		key := m.tokenKey()
		parallel.Each(m.replica.View().Members.Members(), func(_ int, other member.Member) {
			if key == nil || other.ID == m.opened.ID {
				return
			}
			if signed, err := m.transport.Client().TokensInUse(ctx, other.PeerURLs); err == nil {
				simple.ImportUses(key, signed)
			}
		})
		if clock.Sleep(ctx, interval) != nil {
			return nil
		}
	}
}
