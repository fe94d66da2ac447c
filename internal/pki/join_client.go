package pki

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"kvd/internal/state/member"
)

// maxIdentityConns limits the number of concurrent handshakes in ServeIdentity.
const maxIdentityConns = 256

// JoinClient is the joining host's side of the join protocol.
type JoinClient struct {
	Token     Token
	Key       crypto.Signer // the host's private key
	Name      string
	PeerURL   string
	Member    member.ID // the member whose data the host has, or 0
	IsServing bool      // that member has loaded certificates from the built-in CA
	// Certificate is the peer certificate of Member, in PEM. It may have expired, and is nil if the
	// host has lost it. If it matches Key, the request does not count as a use of the token.
	Certificate []byte
	// VerifyServer verifies the server's certificate chain in a cluster that uses an external CA.
	// It is nil if the built-in CA issues this host's certificates.
	VerifyServer func(shown []*x509.Certificate) error
	// Replaces is the member that the cluster removes before it adds this host, or 0. See Preview.
	Replaces member.ID
	// Sent is set as soon as a member may have received a request other than a dry run.
	Sent bool
}

// sendMode selects what a request with a token asks for.
type sendMode int

const (
	sendJoin sendMode = iota
	sendDryRun
	sendPreview // a dry run that also asks for a Preview
)

// Join asks to join the cluster and returns the progress. It is idempotent. A host that has a
// member's data receives certificates for that member, even at a new address and without a quorum.
func (c *JoinClient) Join(ctx context.Context) (*JoinResponse, error) { return c.send(ctx, sendJoin) }

// Check is a dry run of Join. It changes nothing, and reports any rejection that the server can
// determine without connecting back to this host.
func (c *JoinClient) Check(ctx context.Context) error {
	_, err := c.send(ctx, sendDryRun)
	return err
}

// send sends the request to the first reachable address in the token. A server that fails
// verification learns nothing but the protocol name.
func (c *JoinClient) send(ctx context.Context, mode sendMode) (*JoinResponse, error) {
	dryRun := mode != sendJoin
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	var errs []error
	for _, address := range c.Token.Addresses {
		conn, err := dial(ctx, address, []string{Protocol}, func(state tls.ConnectionState) error {
			return c.verify(state, address)
		})
		if errors.Is(err, context.DeadlineExceeded) {
			err = fmt.Errorf("%w; check that the host is running, that no firewall blocks the port, "+
				"and that no wrong MTU blocks the TLS handshake", err)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", address, err))
			continue
		}
		request, err := c.newRequest(conn, time.Now())
		if err != nil {
			return nil, errors.Join(err, conn.Close())
		}
		request.Secret = c.Token.Secret[:]
		c.Sent = c.Sent || !dryRun
		request.Preview = mode == sendPreview
		request.Replaces = c.Replaces
		if dryRun {
			request.DryRun = request.Request
			request.Request = nil
		}
		response, err := roundTrip(ctx, conn, request)
		if err != nil && asRejection(err) == nil {
			err = fmt.Errorf("%s: %w", address, err)
		}
		return response, err
	}
	return nil, errors.Join(errs...)
}

// requestReissue requests new certificates without a token. The response has no Delivery if the
// server cannot sign at the moment. The server does not need to be verified, because the request
// contains no secret and the Delivery is signed.
func (c *JoinClient) requestReissue(ctx context.Context, address string, now time.Time) (*JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	conn, err := dial(ctx, address, []string{Protocol}, nil)
	if err != nil {
		return nil, err
	}
	request, err := c.newRequest(conn, now)
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return roundTrip(ctx, conn, request)
}

// newRequest returns a request whose signature covers the channel binding of conn.
func (c *JoinClient) newRequest(conn net.Conn, now time.Time) (*joinRequest, error) {
	template := &x509.CertificateRequest{Subject: pkix.Name{CommonName: c.Name, SerialNumber: channelBinding(conn)}}
	request, err := x509.CreateCertificateRequest(rand.Reader, template, c.Key)
	return &joinRequest{
		Name:        c.Name,
		PeerURL:     c.PeerURL,
		Request:     request,
		Clock:       now,
		Member:      c.Member,
		IsServing:   c.IsServing,
		Certificate: c.Certificate,
	}, err
}

// verify returns an error unless the server's certificate chains to the certificate that the token
// pins.
func (c *JoinClient) verify(state tls.ConnectionState, address string) error {
	wrongCluster := &RejectedError{
		Known: c.Sent,
		Reason: fmt.Sprintf("the server at %s does not belong to the token's cluster, so the token was not sent; "+
			"check that this address reaches the cluster, or, if its CA has been rotated since, get a new token with "+
			"\"kvctl cluster invite\"", address),
	}
	if state.NegotiatedProtocol != Protocol {
		return wrongCluster
	}
	at := slices.IndexFunc(state.PeerCertificates, func(cert *x509.Certificate) bool {
		return sha256.Sum256(cert.Raw) == c.Token.Fingerprint
	})
	if at < 0 {
		return wrongCluster
	}
	root := state.PeerCertificates[at]
	if at == 0 && c.VerifyServer == nil {
		return rejected("this cluster uses an external CA; specify --ca-cert, --cert and --key")
	}
	if c.VerifyServer != nil {
		if err := c.VerifyServer(state.PeerCertificates); err != nil {
			return rejected("the server at %s is not trusted, so the token was not sent: %v", address, err)
		}
	}
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	leaf := state.PeerCertificates[0]
	now := time.Now()
	if !validAt(leaf, now) {
		return rejected("the certificate of %s is valid from %s to %s, but this host's clock reads %s; "+
			"correct the clock if it is wrong", address,
			leaf.NotBefore.Format(time.RFC3339), leaf.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	if !validAt(root, now) {
		return rejected("the cluster's CA certificate is valid from %s to %s, but the current time is %s; "+
			"run \"kvctl cluster rotate\" on %s and create a new join token there",
			root.NotBefore.Format(time.RFC3339), root.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339), host)
	}
	roots := x509.NewCertPool()
	roots.AddCert(root)
	_, err = leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host})
	return err
}

// ServeIdentity completes TLS handshakes on the host's peer address until ctx is canceled. This
// proves to the join server that the owner of Key is reachable at that address. ServeIdentity
// closes the listener.
func (c *JoinClient) ServeIdentity(ctx context.Context, l net.Listener) error {
	now := time.Now()
	template := &x509.Certificate{
		SerialNumber: serial(),
		Subject:      pkix.Name{CommonName: c.Name},
		NotBefore:    now.Add(-clockSkew),
		NotAfter:     now.Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, c.Key.Public(), c.Key)
	if err != nil {
		return errors.Join(err, l.Close())
	}
	config := &tls.Config{
		MinVersion:   tls.VersionTLS13,
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: c.Key}},
	}
	return serveConns(ctx, l, maxIdentityConns, func(ctx context.Context, conn net.Conn) {
		ctx, cancel := context.WithTimeout(ctx, dialTimeout)
		defer cancel()
		tls.Server(conn, config).HandshakeContext(ctx) //nolint:errcheck // the server reports a failure
	})
}
