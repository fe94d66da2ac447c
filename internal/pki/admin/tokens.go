package admin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
)

// The peer endpoints through which a member forwards join token requests to a signer. Each token is
// stored on only one signer, whose addresses the token contains.
const (
	createTokenEndpoint = "invite"
	listTokensEndpoint  = "invitations"
	revokeTokenEndpoint = "uninvite"
)

// Limits on a join token, so that a forgotten token does not work forever.
const (
	maxTokenTTL  = 7 * 24 * time.Hour
	maxTokenUses = 100
)

// tokenRequest is a request to create a join token.
type tokenRequest struct {
	TTL  string `json:"ttl"`
	Uses int    `json:"uses"`
}

// ttl validates the request and returns the token's lifetime.
func (r tokenRequest) ttl() (time.Duration, error) {
	ttl, err := time.ParseDuration(r.TTL)
	var errs []error
	if err != nil || ttl <= 0 || ttl > maxTokenTTL {
		errs = append(errs, fmt.Errorf("invalid token lifetime %q: expected a duration of at most %v, such as 1h",
			r.TTL, maxTokenTTL))
	}
	if r.Uses < 1 || r.Uses > maxTokenUses {
		errs = append(errs, fmt.Errorf("invalid number of token uses %d: it must be between 1 and %d", r.Uses, maxTokenUses))
	}
	return ttl, errors.Join(errs...)
}

// PeerRoutes registers the peer endpoints for forwarded join token requests.
func (s *Server) PeerRoutes(mux *http.ServeMux) {
	pki.HandlePeer(mux, createTokenEndpoint, s.createTokenForMember)
	pki.HandlePeer(mux, listTokensEndpoint, func(*http.Request, struct{}) (any, error) { return s.listLocalTokens() })
	pki.HandlePeer(mux, revokeTokenEndpoint, func(r *http.Request, id string) (any, error) {
		return s.revokeLocalToken(id, r.TLS.PeerCertificates[0].Subject.CommonName)
	})
}

// RequestToken asks the signer at a peer URL for a join token that one host can use. remote must
// present the certificate of a current member.
func RequestToken(ctx context.Context, remote pki.Remote, peerURL string, ttl time.Duration) (pki.Token, error) {
	request := tokenRequest{TTL: ttl.String(), Uses: 1}
	signer := member.Member{PeerURLs: []string{peerURL}}
	created, err := pki.CallPeer[adminclient.JoinToken](ctx, remote, signer, createTokenEndpoint, request)
	if err != nil {
		return pki.Token{}, err
	}
	return pki.ParseToken(created.Token)
}

// createToken creates a join token on this member, or forwards the request if this member is not a
// signer.
func (s *Server) createToken(r *http.Request) (any, error) {
	var wanted tokenRequest
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 1<<10)).Decode(&wanted); err != nil {
		return nil, err
	}
	if _, err := wanted.ttl(); err != nil {
		return nil, err
	}
	if s.Keyring.CA() != nil {
		return s.createLocalToken(wanted, 0, listen.UserOf(r))
	}
	var errs []error
	for _, m := range s.otherSigners(r.Context()) {
		created, err := pki.CallPeer[*adminclient.JoinToken](r.Context(), s.Remote, m, createTokenEndpoint, wanted)
		if err == nil {
			s.Logger.Info("created a join token", "invitation", created.ID, "at", m.Name, "by", listen.UserOf(r))
			return created, nil
		}
		errs = append(errs, fmt.Errorf("run the command directly on the host of %s: %w", m.Name, err))
	}
	if errs == nil {
		return nil, s.notSigner(nil)
	}
	return nil, errors.Join(errs...)
}

// createTokenForMember creates a join token on behalf of another member. It requires a quorum,
// because this member may have missed the requester's removal, and the token would let the removed
// host back in.
func (s *Server) createTokenForMember(r *http.Request, wanted tokenRequest) (any, error) {
	ctx, cancel := context.WithTimeout(r.Context(), surveyTimeout)
	defer cancel()
	all, err := s.Cluster.Members(ctx)
	if err != nil {
		return nil, fmt.Errorf("creating a join token for another member requires a quorum: %w", err)
	}
	id := pki.MemberOf(r.TLS.PeerCertificates[0])
	at := slices.IndexFunc(all, func(m member.Member) bool { return m.ID == id })
	if at < 0 {
		return nil, errors.New("the caller's certificate does not belong to a member")
	}
	return s.createLocalToken(wanted, id, "member "+all[at].Name)
}

func (s *Server) createLocalToken(wanted tokenRequest, from member.ID, by string) (*adminclient.JoinToken, error) {
	ttl, err := wanted.ttl()
	if err != nil {
		return nil, err
	}
	var addresses []string
	for _, u := range s.PeerURLs {
		addresses = append(addresses, u.Host)
	}
	token, created, err := s.Tokens.CreateFor(from, addresses, ttl, wanted.Uses, time.Now())
	if err != nil {
		return nil, err
	}
	s.Logger.Info("created a join token", "invitation", created.ID(), "until", created.Expires, "hosts", created.Uses, "by", by)
	return &adminclient.JoinToken{ID: created.ID(), Token: token.String(), Expires: created.Expires, Uses: created.Uses}, nil
}

// listTokens returns the join tokens of all reachable signers.
func (s *Server) listTokens(r *http.Request) (any, error) {
	others := s.otherSigners(r.Context())
	if s.Keyring.CA() == nil && others == nil {
		return nil, s.notSigner(nil)
	}
	all, err := s.listLocalTokens()
	for _, m := range others {
		theirs, callErr := pki.CallPeer[[]adminclient.JoinToken](r.Context(), s.Remote, m, listTokensEndpoint, struct{}{})
		all = append(all, theirs...)
		err = errors.Join(err, callErr)
	}
	slices.SortStableFunc(all, func(a, b adminclient.JoinToken) int { return a.Expires.Compare(b.Expires) })
	return all, err
}

func (s *Server) listLocalTokens() ([]adminclient.JoinToken, error) {
	found, err := s.Tokens.List(time.Now())
	all := []adminclient.JoinToken{}
	for _, record := range found {
		token := adminclient.JoinToken{ID: record.ID(), Expires: record.Expires, Uses: record.Uses}
		for _, host := range record.Hosts {
			token.Joiners = append(token.Joiners, host.Name+"="+host.URL)
		}
		all = append(all, token)
	}
	return all, err
}

// revokeToken revokes a join token on the signer that stores it.
func (s *Server) revokeToken(r *http.Request) (any, error) {
	id := r.PathValue("id")
	done, err := s.revokeLocalToken(id, listen.UserOf(r))
	if !errors.Is(err, pki.ErrNoSuchToken) {
		return done, err
	}
	for _, m := range s.otherSigners(r.Context()) {
		if done, err := pki.CallPeer[*adminclient.JoinToken](r.Context(), s.Remote, m, revokeTokenEndpoint, id); err == nil {
			return done, nil
		}
	}
	return nil, fmt.Errorf("%w on any reachable member", err)
}

func (s *Server) revokeLocalToken(id, by string) (*adminclient.JoinToken, error) {
	if err := s.Tokens.Revoke(id); err != nil {
		return nil, err
	}
	s.Logger.Info("revoked a join token", "invitation", id, "by", by)
	return &adminclient.JoinToken{ID: id}, nil
}
