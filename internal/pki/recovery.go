package pki

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/state/member"
)

const (
	recoveryPause    = 2 * time.Second  // between checks of this member's certificate
	maxRecoveryPause = 16 * time.Second // between rejected requests
	maxReferrals     = 16               // URLs to try from the referrals of unauthenticated servers
)

var errNoSigner = errors.New("no member with the CA keys is reachable; start one, or if all are lost, " +
	"see \"kvd cluster create --new-authority\"")

// Locator knows about changed addresses. Its methods are safe for concurrent use.
type Locator interface {
	// Moved reports whether this member's configured URLs are new, and not in the membership yet.
	Moved() bool
	// IsClone reports whether this host is taken for a copy of another.
	IsClone() bool
	// Candidates returns further URLs at which members may be, in case they have moved too.
	Candidates(context.Context) []string
}

// Recovery obtains new certificates for a member that the others reject, because its certificate is
// not currently valid or does not name its address. It runs on every member.
type Recovery struct {
	Fleet
	Keyring *Keyring
	Known   func() Membership
	URLs    []string // the configured peer URLs
	Locator Locator
	Logger  *slog.Logger

	denial atomic.Pointer[denial] // nil unless the last request to certify the address was rejected
}

// denial is a signer's rejection of this member's address. See Recovery.Denial.
type denial struct {
	reason  string
	asClone bool
}

// Denial returns the reason why this member's last request to certify its address was rejected, or "".
// asClone means that a server with this member's ID responds at its old address. Denial is safe for
// concurrent use.
func (r *Recovery) Denial() (reason string, asClone bool) {
	if d := r.denial.Load(); d != nil {
		return d.reason, d.asClone
	}
	return "", false
}

// Run checks this member periodically until ctx is canceled.
func (r *Recovery) Run(ctx context.Context) error {
	pause, logged := recoveryPause, ""
	for {
		err := r.step(ctx)
		if asRejection(err) != nil {
			pause = min(2*pause, maxRecoveryPause) // Back off, because the signer logs every rejection.
		} else {
			pause = recoveryPause
		}
		if err == nil {
			logged = ""
		} else if err.Error() != logged && ctx.Err() == nil {
			logged = err.Error()
			r.Logger.Warn("this member cannot rejoin its cluster yet; retrying", "error", err)
		}
		if clock.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}

// step performs the next recovery action, if one is needed.
func (r *Recovery) step(ctx context.Context) error {
	if a := r.Keyring.CA(); a != nil {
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
		return nil // The member has no data yet, or was removed.
	}
	moved := r.Locator.Moved()
	_, deniedAsClone := r.Denial()
	// A member may be back at its registered address, with the certificate for one that it never published.
	atHome := isAt(all[at], withTLS(r.URLs[0])) && MemberOf(cert) == r.Self
	switch {
	case r.Locator.IsClone() || moved && deniedAsClone:
		// A copy never asks again, because it would succeed as soon as its original is down.
	case !validAt(cert, r.Host.clock()):
		if err := r.requestCertificates(ctx, c.Peer, all); err != nil {
			return fmt.Errorf("the member's certificate is valid only from %s to %s: %w",
				cert.NotBefore.Format(time.RFC3339), cert.NotAfter.Format(time.RFC3339), err)
		}
	case (moved || atHome) && len(missingHosts(cert, member.Member{PeerURLs: r.URLs[:1]})) > 0:
		return r.certifyAddress(ctx, c.Peer, all)
	}
	return nil
}

// certifyAddress requests certificates for this member's address, and records a rejection.
func (r *Recovery) certifyAddress(ctx context.Context, cert []byte, all []member.Member) error {
	err := r.requestCertificates(ctx, cert, all)
	r.denial.Store(nil)
	if err == nil {
		return nil
	}
	err = fmt.Errorf("the member's certificate is not valid for %s: %w", r.URLs[0], err)
	if rejection := asRejection(err); rejection != nil {
		// Released signers send no code for a rejection, only its text.
		r.denial.Store(&denial{reason: err.Error(), asClone: strings.Contains(rejection.Reason, stillRunning)})
	}
	return err
}

// requestCertificates asks the members to reissue this member's certificates. The error is a
// RejectedError only if a member rejected the request.
func (r *Recovery) requestCertificates(ctx context.Context, cert []byte, all []member.Member) error {
	text, err := r.Host.Files.Read(filepath.Join(TLSDirectory, KeyFile))
	if err != nil {
		return err
	}
	client := &JoinClient{PeerURL: withTLS(r.URLs[0]), Member: r.Self, Certificate: cert}
	client.Key, err = ParseKey(text)
	if err != nil {
		return fmt.Errorf("%s: %w", KeyFile, err)
	}
	urls := r.Locator.Candidates(ctx)
	if r.Keyring.CA() != nil {
		urls = append(urls, r.URLs...) // The local JoinServer makes the same checks as a remote one.
	}
	for _, m := range all {
		if m.ID != r.Self {
			urls = append(urls, m.PeerURLs...)
		} else {
			client.Name = m.Name
		}
	}
	referred, err := r.askSigners(ctx, client, urls)
	referred = slices.DeleteFunc(referred, func(u string) bool { return slices.Contains(urls, u) })
	if errors.Is(err, errNoSigner) && len(referred) > 0 {
		_, err = r.askSigners(ctx, client, referred[:min(len(referred), maxReferrals)])
	}
	return err
}

// askSigners requests certificates from all URLs and installs the first that arrive. It asks
// concurrently, because a request to an address that a member has left takes seconds to fail. If no
// certificates arrive, it returns the URLs that members without the CA keys have suggested.
func (r *Recovery) askSigners(ctx context.Context, client *JoinClient, urls []string) (referred []string, why error) {
	type result struct {
		address  string
		response *JoinResponse
		err      error
	}
	addresses := slices.Compact(slices.Sorted(slices.Values(addressesOf(urls))))
	results := make(chan result, len(addresses))
	asking, cancel := context.WithCancel(ctx)
	var requests sync.WaitGroup
	defer requests.Wait()
	defer cancel()
	for _, address := range addresses {
		requests.Go(func() {
			response, err := client.requestReissue(asking, address, r.Host.clock())
			results <- result{address, response, err}
		})
	}
	why = errNoSigner
	for range addresses {
		switch got := <-results; {
		case asRejection(got.err) != nil:
			why = fmt.Errorf("%s: %w", got.address, got.err)
		case got.err != nil:
		case got.response.Delivery == nil:
			for _, p := range got.response.Cluster {
				referred = append(referred, p.PeerURLs...)
			}
		default:
			err := r.Host.install(ctx, got.response.Delivery)
			if err == nil {
				r.Logger.Info("installed reissued certificates for this member", "from", got.address)
				return nil, nil
			}
			why = fmt.Errorf("%s: %w", got.address, err)
		}
	}
	return referred, why
}

// ReissueExpired reissues this host's certificates if they are not currently valid, for example
// after a long downtime or a wrong clock. Without valid certificates the member cannot reach the
// others.
func (h *Host) ReissueExpired(a *CA) error {
	_, err := h.reissue(a)
	return err
}

func (h *Host) reissue(a *CA) (reissued bool, err error) {
	current, err := h.Read()
	if err != nil {
		return false, err
	}
	cert, err := parseCertificate(current.Peer)
	// If none of this host's CAs issued the certificate, its keys may predate a rotation. Such keys
	// cannot issue a usable certificate.
	if err != nil || validAt(cert, a.now()) || a.current().members.issuerOf(cert) == nil {
		return false, err
	}
	fresh, err := a.reissue(current, member.Member{ID: MemberOf(cert)})
	if err != nil {
		return false, err
	}
	return true, h.Write(fresh)
}

// reissueAndReload is like ReissueExpired, but for a running member, whose host may have been
// suspended.
func (h *Host) reissueAndReload(ctx context.Context, a *CA) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	reissued, err := h.reissue(a)
	if err != nil || !reissued {
		return err
	}
	return h.reloadLocked(ctx)
}
