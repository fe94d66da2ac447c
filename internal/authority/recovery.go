package authority

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/member"
)

const (
	recoveryPause    = 2 * time.Second  // between two looks at this host's certificate
	maxRecoveryPause = 16 * time.Second // between two questions that were refused
	// moveGrace is how long the others have to reach a member where they know it, before it tells
	// them that it has moved.
	moveGrace = 5 * time.Second
)

// Recovery gets a member back into its cluster that the others do not believe or do not find: its
// certificate has ended or is from the future, or its address has changed. It runs on each host.
type Recovery struct {
	Fleet
	Keyring *Keyring
	Known   func() Membership
	URLs    []string    // at which this member is, by its configuration
	Reached func() bool // whether another member has connected to this one since it started
	Log     *slog.Logger

	quorumSince time.Time // since when this member has had one without being reached; zero: it has not
}

// Run looks after this member until ctx ends.
func (r *Recovery) Run(ctx context.Context) error {
	pause, told := recoveryPause, ""
	for {
		err := r.step(ctx)
		if asRefusal(err) != nil {
			pause = min(2*pause, maxRecoveryPause) // each refusal is a line in the signer's journal
		} else {
			pause = recoveryPause
		}
		if err == nil {
			told = ""
		} else if err.Error() != told && ctx.Err() == nil {
			told = err.Error()
			r.Log.Warn("this member cannot get back into its cluster yet; this is tried again", "error", err)
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return nil
		}
	}
}

// step does what is next.
func (r *Recovery) step(ctx context.Context) error {
	if a := r.Keyring.Authority(); a != nil {
		if err := r.Host.reissueAndReload(ctx, a); err != nil {
			return err
		}
	}
	c, err := r.Host.loaded(ctx)
	if err != nil {
		return err
	}
	cert, err := parseCertificate(c.Peer)
	if err != nil {
		return err
	}
	all := r.Known().Members()
	at := slices.IndexFunc(all, func(m member.Member) bool { return m.ID == r.Self })
	if at < 0 || len(r.URLs) == 0 {
		return nil // it has no data yet, or was removed
	}
	hosts := hostsOf(r.URLs)
	moved := !r.Reached() && len(hosts) > 0 && !slices.ContainsFunc(r.URLs, func(u string) bool { return !strings.HasPrefix(u, "https://") || isAt(all[at], u) })
	switch {
	case !validAt(cert, r.Host.clock()):
		if err := r.requestCertificates(ctx, c.Peer, all); err != nil {
			return fmt.Errorf("its certificate is good from %s to %s: %w", cert.NotBefore.Format(time.RFC3339), cert.NotAfter.Format(time.RFC3339), err)
		}
	case moved && cert.VerifyHostname(hosts[0]) != nil:
		if err := r.requestCertificates(ctx, c.Peer, all); err != nil {
			return fmt.Errorf("its certificate is not for %s: %w", r.URLs[0], err)
		}
	case moved:
		return r.announce(ctx, all[at])
	}
	return nil
}

// requestCertificates asks one member after the other to sign for this host's key again. The error is a refusal
// only if somebody has refused.
func (r *Recovery) requestCertificates(ctx context.Context, cert []byte, all []member.Member) error {
	text, err := r.Host.Files.Read(filepath.Join(TLSDirectory, KeyFile))
	if err != nil {
		return err
	}
	guest := &JoinClient{PeerURL: withTLS(r.URLs[0]), Member: r.Self, Certificate: cert}
	if guest.Key, err = ParseKey(text); err != nil {
		return fmt.Errorf("%s: %w", KeyFile, err)
	}
	var urls []string
	if r.Keyring.Authority() != nil {
		urls = slices.Clone(r.URLs) // its own door checks what another's would
	}
	for _, m := range all {
		if m.ID != r.Self {
			urls = append(urls, m.PeerURLs...)
		} else {
			guest.Name = m.Name
		}
	}
	why := errors.New("no member that holds the cluster's authority answers: start one; if all are lost, see \"kvd cluster create --new-authority\"")
	for _, address := range addressesOf(urls) {
		d, err := guest.requestReissue(ctx, address, r.Host.clock())
		if asRefusal(err) != nil {
			why = fmt.Errorf("%s: %w", address, err)
		}
		if err != nil || d == nil {
			continue
		}
		if err := r.Host.install(ctx, d); err != nil {
			why = fmt.Errorf("%s: %w", address, err)
			continue
		}
		r.Log.Info("this member has new certificates for its key", "from", address)
		return nil
	}
	return why
}

// announce tells the cluster where this member is, once a majority has had time to find it where it
// was: the configuration may name another address than that by which it is reached.
func (r *Recovery) announce(ctx context.Context, self member.Member) error {
	if _, err := r.Members(ctx); err != nil {
		r.quorumSince = time.Time{}
		return fmt.Errorf("the cluster knows it at %s, and has no majority to learn %s: %w", self.PeerURLs, r.URLs, err)
	}
	now := r.Host.clock()
	if r.quorumSince.IsZero() {
		r.quorumSince = now
	}
	if now.Sub(r.quorumSince) < moveGrace || runsAt(ctx, self.ID, self.PeerURLs) {
		return nil
	}
	if err := r.Move(ctx, self.ID, r.URLs); err != nil {
		return fmt.Errorf("tell the cluster that it is at %s: %w", r.URLs, err)
	}
	r.Log.Info("the cluster knows this member at its new address", "peer-urls", r.URLs, "before", self.PeerURLs)
	return nil
}

func validAt(cert *x509.Certificate, now time.Time) bool {
	return !now.Before(cert.NotBefore) && now.Before(cert.NotAfter)
}

// ReissueExpired signs this host's certificates anew if they have ended, as they do while a host is off
// for long, or are good from later on, as a clock that was ahead makes them. Without good ones it
// could not ask the others for anything.
func (h *Host) ReissueExpired(a *Authority) error {
	_, err := h.reissue(a)
	return err
}

func (h *Host) reissue(a *Authority) (revived bool, err error) {
	now, err := h.Read()
	if err != nil {
		return false, err
	}
	cert, err := parseCertificate(now.Peer)
	if err != nil || validAt(cert, a.now()) || signerOf(a.current().members, cert) == nil { // keys from before a rotation are of no use
		return false, err
	}
	fresh, err := a.reissue(now, member.Member{ID: MemberOf(cert)})
	if err != nil {
		return false, err
	}
	return true, h.Write(fresh)
}

// reissueAndReload does so while the member runs: the host may have slept.
func (h *Host) reissueAndReload(ctx context.Context, a *Authority) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	revived, err := h.reissue(a)
	if err != nil || !revived {
		return err
	}
	return h.reloadLocked(ctx)
}
