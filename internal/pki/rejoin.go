package pki

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/state/member"
)

// Prefixes of the signed texts. They keep a signature from being valid for any other purpose.
const (
	credentialPurpose = "kvd auto-rejoin credential\x00"
	ticketPurpose     = "kvd auto-rejoin ticket\x00"
)

// RejoinCredential lets a host that has lost its data directory ask for the replacement of one
// member. It contains no private key, so it cannot be used to connect as that member.
type RejoinCredential struct {
	Certificate string `json:"certificate"` // the member's peer certificate, in PEM; it may expire
	Secret      []byte `json:"secret"`      // the member's signature of that certificate
	Trusted     string `json:"trusted"`     // the members CAs, in PEM
}

// RejoinCredential derives a credential from the member's key and certificate. The argument is the
// previous credential, or nil. That credential is returned if it is still up to date.
func (h *Host) RejoinCredential(last *RejoinCredential) (*RejoinCredential, error) {
	own, err := h.Read()
	if err != nil {
		return nil, err
	}
	if last != nil && last.Certificate == string(own.Peer) && last.Trusted == string(own.Members) {
		return last, nil
	}
	cert, err := parseCertificate(own.Peer)
	if err != nil {
		return nil, err
	}
	key, err := h.Key()
	if err != nil {
		return nil, err
	}
	secret, err := signFor(credentialPurpose, key, cert.Raw)
	if err != nil {
		return nil, err
	}
	if !signedFor(credentialPurpose, cert, cert.Raw, secret) {
		return nil, errors.New("the peer certificate does not match this member's private key")
	}
	return &RejoinCredential{Certificate: string(own.Peer), Secret: secret, Trusted: string(own.Members)}, nil
}

// Key returns the member's private key.
func (h *Host) Key() (crypto.Signer, error) {
	text, err := h.Files.Read(filepath.Join(TLSDirectory, KeyFile))
	if err != nil {
		return nil, err
	}
	return ParseKey(text)
}

func signFor(purpose string, key crypto.Signer, content []byte) ([]byte, error) {
	sum := sha256.Sum256(append([]byte(purpose), content...))
	return key.Sign(rand.Reader, sum[:], crypto.SHA256)
}

func signedFor(purpose string, by *x509.Certificate, content, signature []byte) bool {
	return by.CheckSignature(x509.ECDSAWithSHA256, append([]byte(purpose), content...), signature) == nil
}

// rejoinRequest is the part of a joinRequest that a host with a RejoinCredential sends. Servers
// that do not know it reject the request, because it has no certificate signing request.
type rejoinRequest struct {
	Certificate string          `json:"certificate"`
	Secret      []byte          `json:"secret"`
	Body        json.RawMessage `json:"body"`
}

// Send verifies the server at one of a member's peer URLs, and sends body to its RejoinHandler. The
// error is a *RejectedError if the server cannot serve this credential, and wraps
// errors.ErrUnsupported if it has no handler.
func (c *RejoinCredential) Send(ctx context.Context, urls []string, body []byte) ([]byte, error) {
	errs := []error{errors.New("no peer URL is reachable")}
	for _, address := range addressesOf(urls) {
		conn, err := dial(ctx, address, []string{Protocol}, func(state tls.ConnectionState) error {
			return c.verify(state, address)
		})
		if err != nil {
			errs = append(errs, err)
			continue
		}
		response, err := roundTrip(ctx, conn, &joinRequest{Rejoin: &rejoinRequest{c.Certificate, c.Secret, body}})
		if rejection := asRejection(err); rejection != nil && rejection.Reason == reasonUnreadable {
			return nil, errors.ErrUnsupported
		}
		if err != nil {
			return nil, err
		}
		if response.Rejoin == nil {
			return nil, errors.New(response.Wait)
		}
		return response.Rejoin, nil
	}
	return nil, errors.Join(errs...)
}

// verify returns an error unless the server is a member of the credential's cluster.
func (c *RejoinCredential) verify(state tls.ConnectionState, address string) error {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	isTrusted := verifyChain(encodeCerts(state.PeerCertificates...), []byte(c.Trusted), time.Now()) == nil
	if !isTrusted || state.PeerCertificates[0].VerifyHostname(host) != nil {
		return rejected("has a certificate that this host's credential does not trust")
	}
	return nil
}

// RejoinHandler serves the request of a host that has presented a valid RejoinCredential. It must
// limit the host to the replacement of host.Member.
type RejoinHandler func(ctx context.Context, host *RejoiningHost, body []byte) (response []byte, err error)

// RejoiningHost is a host with a valid RejoinCredential, as a signer sees it.
type RejoiningHost struct {
	Member member.ID // the member that made the credential; it may have been removed since
	Name   string
	hosts  []string
	ca     *CA
}

// handleRejoin authenticates a host with a RejoinCredential and passes its request to the handler.
// Each reason for a rejection is worded to follow this member's name, which the host prints before
// it.
func (s *JoinServer) handleRejoin(ctx context.Context, request *rejoinRequest, conn net.Conn) (*JoinResponse, error) {
	a := s.keyring.CA()
	switch {
	case s.Rejoins == nil:
		return &JoinResponse{Rejected: reasonUnreadable}, nil
	case a == nil || a.External():
		return &JoinResponse{Rejected: "does not have the CA keys"}, nil
	}
	host, err := a.authenticateRejoin(request, conn.RemoteAddr())
	if err != nil {
		return nil, err
	}
	body, err := s.Rejoins(ctx, host, request.Body)
	return &JoinResponse{Rejoin: body}, err
}

// authenticateRejoin verifies a credential, and that it is used from one of its member's addresses.
func (a *CA) authenticateRejoin(request *rejoinRequest, from net.Addr) (*RejoiningHost, error) {
	invalid := rejected("does not accept this host's credential, which is damaged or predates a CA rotation")
	cert, err := parseCertificate([]byte(request.Certificate))
	if err != nil {
		return nil, invalid
	}
	by := a.current().members.issuerOf(cert)
	if by == nil || by.external || MemberOf(cert) == 0 || !signedFor(credentialPurpose, cert, cert.Raw, request.Secret) {
		return nil, invalid
	}
	if source := ipOf(from); source == nil || cert.VerifyHostname(source[0]) != nil {
		return nil, rejected("accepts this host's credential only from the addresses that its member had")
	}
	return &RejoiningHost{Member: MemberOf(cert), Name: nameIn(cert), hosts: hostsIn(cert), ca: a}, nil
}

// Ticket signs content, so that any signer can later recognize it with CheckTicket.
func (h *RejoiningHost) Ticket(content []byte) ([]byte, error) {
	return signFor(ticketPurpose, h.ca.current().members.active().key, content)
}

// CheckTicket reports whether a signer has returned ticket for content.
func (h *RejoiningHost) CheckTicket(content, ticket []byte) bool {
	return slices.ContainsFunc(h.ca.current().members, func(c caCert) bool {
		return !c.external && signedFor(ticketPurpose, c.cert, content, ticket)
	})
}

// Issue issues the certificates of the host's new member, with the name and the addresses in its
// credential. key is the host's public key, in DER.
func (h *RejoiningHost) Issue(id member.ID, key []byte) (*Certificates, error) {
	public, err := x509.ParsePKIXPublicKey(key)
	if err != nil {
		return nil, fmt.Errorf("read the host's public key: %w", err)
	}
	return h.ca.SignMember(public, Identity{ID: id, Name: h.Name, Hosts: h.hosts})
}
