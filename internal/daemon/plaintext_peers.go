package daemon

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/state/member"
)

const (
	plaintextInterval = time.Second
	// plaintextGrace is how long members keep accepting plaintext after the last peer URL has
	// changed to https, so that a member that was offline can learn the new URLs.
	plaintextGrace = 5 * time.Second
)

// plaintextPeers lets the peer port accept plaintext in addition to TLS while a cluster migrates to
// TLS, until no member has a plaintext peer URL. Its listen and guard methods accept a nil
// receiver, which means that no migration is in progress.
type plaintextPeers struct {
	file  string          // the marker file, which exists while plaintext is accepted
	ended context.Context // canceled when plaintext is no longer accepted
	end   context.CancelFunc
}

// findPlaintextPeers returns nil unless the marker file of a migration exists in dir.
func findPlaintextPeers(dir string) (*plaintextPeers, error) {
	file := filepath.Join(dir, pki.PlaintextFile)
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	p := &plaintextPeers{file: file}
	p.ended, p.end = context.WithCancel(context.Background())
	return p, nil
}

// listen returns l with a plaintext URL added for each https peer URL.
func (p *plaintextPeers) listen(l config.Listen) config.Listen {
	if p == nil {
		return l
	}
	l.Peer = slices.Clone(l.Peer)
	for _, u := range l.Peer {
		if u.Scheme == "https" {
			l.Peer = append(l.Peer, url.URL{Scheme: "http", Host: u.Host})
		}
	}
	return l
}

// guard rejects plaintext requests once the migration has finished, and cancels those that are
// still running.
func (p *plaintextPeers) guard(handler http.Handler) http.Handler {
	if p == nil {
		return handler
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil {
			if p.ended.Err() != nil {
				http.Error(w, "this peer port requires TLS", http.StatusUpgradeRequired)
				return
			}
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			defer context.AfterFunc(p.ended, cancel)()
			r = r.WithContext(ctx)
		}
		handler.ServeHTTP(w, r)
	})
}

// run waits until all members have https peer URLs, and then stops accepting plaintext.
func (p *plaintextPeers) run(ctx context.Context, known func() pki.Membership, log *slog.Logger) error {
	defer p.end()
	isPlain := func(m member.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.HasPrefix(u, "http://") })
	}
	pause := plaintextInterval
	for {
		if clock.Sleep(ctx, pause) != nil {
			return nil
		}
		allUseTLS := !slices.ContainsFunc(known().Members(), isPlain)
		switch {
		case !allUseTLS:
			pause = plaintextInterval
		case pause != plaintextGrace:
			pause = plaintextGrace
		default:
			log.Info("all members use TLS; the peer port now rejects plaintext connections")
			return os.Remove(p.file)
		}
	}
}
