package admin

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"time"

	"kvd/internal/pki"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
)

const (
	// A member accepts maxRenewalRequests for each key in each renewalWindow. All hosts of an application may share a key.
	maxRenewalRequests = 60
	renewalWindow      = time.Minute
)

// ServeRenewal serves clientcert.RenewalPath. Unlike the other endpoints, it belongs on the client port, and
// authorizes its requests itself.
func (s *Server) ServeRenewal(w http.ResponseWriter, r *http.Request) {
	if r.TLS == nil || len(r.TLS.VerifiedChains) == 0 {
		http.Error(w, "a renewal requires a connection with the client certificate", http.StatusForbidden)
		return
	}
	cert := r.TLS.VerifiedChains[0][0]
	log := s.Logger.With("user", cert.Subject.CommonName, "serial", clientcert.SerialOf(cert), "remote-addr", r.RemoteAddr)
	if n := s.renewals.count(clientcert.IdentifyKey(cert.RawSubjectPublicKeyInfo), time.Now()); n > maxRenewalRequests {
		if n == maxRenewalRequests+1 {
			log.Warn("a client sends too many renewal requests; rejecting them for up to a minute")
		}
		http.Error(w, "too many renewal requests for this key; try again in a minute", http.StatusTooManyRequests)
		return
	}
	response, err := s.renew(r, cert, log)
	if err != nil {
		log.Warn("failed to renew a client certificate", "error", err)
		status := http.StatusServiceUnavailable
		if errors.Is(err, pki.ErrRenewalDenied) {
			status = http.StatusForbidden
		}
		http.Error(w, err.Error(), status)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	json.NewEncoder(w).Encode(response) //nolint:errcheck // the client is gone
}

func (s *Server) renew(r *http.Request, cert *x509.Certificate, log *slog.Logger) (*clientcert.RenewalResponse, error) {
	if len(r.Header.Values("Origin")) > 0 { // A browser may send its certificate on behalf of any site.
		return nil, fmt.Errorf("%w: the request comes from a web page", pki.ErrRenewalDenied)
	}
	ctx, cancel := context.WithTimeout(r.Context(), surveyTimeout)
	defer cancel()
	members, err := s.Cluster.Members(ctx) // This read barrier also makes the users current.
	if err != nil {
		return nil, fmt.Errorf("this member cannot reach a quorum: %w", err)
	}
	if user := cert.Subject.CommonName; !s.Users().Exists(user) {
		return nil, fmt.Errorf("%w: the user %q does not exist", pki.ErrRenewalDenied, user)
	}
	ca := s.Keyring.CA()
	response := &clientcert.RenewalResponse{Signer: ca != nil, Endpoints: secureClientURLs(member.Voters(members))}
	if ca == nil {
		log.Info("referred a renewal request to the other members, because this member is not a signer")
		return response, nil
	}
	renewed, err := ca.RenewClient(cert)
	switch {
	case err != nil:
		return nil, err
	case renewed == nil:
		log.Info("a client certificate is not due for renewal yet")
	default:
		log.Info("renewed a client certificate", "not-after", renewed.NotAfter)
		response.Certificate = string(renewed.Certificate)
	}
	return response, nil
}

func secureClientURLs(members []member.Member) (urls []string) {
	for _, m := range members {
		for _, u := range m.ClientURLs {
			if strings.HasPrefix(u, "https://") {
				urls = append(urls, u)
			}
		}
	}
	return urls
}

// renewalCounter counts the requests of the current renewalWindow by key. Only a trusted CA can add a key, so clients
// cannot grow it. The zero value is ready for concurrent use.
type renewalCounter struct {
	mu       sync.Mutex
	since    time.Time
	requests map[clientcert.KeyID]int
}

// count adds a request, and returns the key's total.
func (c *renewalCounter) count(key clientcert.KeyID, now time.Time) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now.Sub(c.since) >= renewalWindow {
		c.since = now
		c.requests = map[clientcert.KeyID]int{}
	}
	c.requests[key]++
	return c.requests[key]
}
