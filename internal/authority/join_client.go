package authority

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
	"sync"
	"time"

	"kvd/internal/member"
)

// JoinClient is a host that wants to join.
type JoinClient struct {
	Token   Token
	Key     crypto.Signer // the host's own
	Name    string
	PeerURL string
	Member  member.ID // whose data the host has; 0: none
	Serves  bool      // that member has the cluster's certificates in service
	// Certificate is what that member shows others, in PEM, ended or not; nil: it is lost. If it is for
	// Key, no use of the token is spent.
	Certificate []byte
	// VerifyServer says whether the host believes a member, by the certificates that it shows. nil: the
	// cluster is to sign for the host, which has none of its own.
	VerifyServer func(shown []*x509.Certificate) error
	// Sent is set as soon as a member may have heard the question.
	Sent bool
}

// Join asks the cluster to let the host in, or how far that is. It may be repeated. A host that has a
// member's data gets certificates for that member, also at a new address, and needs no majority.
func (g *JoinClient) Join(ctx context.Context) (*JoinResponse, error) { return g.send(ctx, false) }

// Check returns why Ask would be refused, as far as that is known without a look at the host. It changes
// nothing on either side. A member that knows no such question has no objection.
func (g *JoinClient) Check(ctx context.Context) error {
	_, err := g.send(ctx, true)
	if told := asRefusal(err); told != nil && told.Reason == reasonUnreadable {
		return nil
	}
	return err
}

// send asks at the first address where a member of the token's cluster answers. To anybody else nothing
// is said but the protocol's name.
func (g *JoinClient) send(ctx context.Context, trial bool) (*JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	var all []error
	for _, address := range g.Token.Addresses {
		conn, err := dial(ctx, address, []string{Protocol}, func(state tls.ConnectionState) error { return g.verify(state, address) })
		if err != nil {
			all = append(all, fmt.Errorf("%s: %w", address, err))
			continue
		}
		q, err := g.newRequest(conn, time.Now())
		if err != nil {
			return nil, errors.Join(err, conn.Close())
		}
		q.Secret, g.Sent = g.Token.Secret[:], g.Sent || !trial
		if trial {
			q.DryRun, q.Request = q.Request, nil
		}
		answer, err := roundTrip(ctx, conn, q)
		if err != nil && asRefusal(err) == nil {
			err = fmt.Errorf("%s: %w", address, err)
		}
		return answer, err
	}
	return nil, errors.Join(all...)
}

// requestReissue asks a door for certificates without a token; nil: it cannot sign now. Anybody may answer:
// the question has no secret, and the delivery is signed.
func (g *JoinClient) requestReissue(ctx context.Context, address string, now time.Time) (*signedMessage, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	conn, err := dial(ctx, address, []string{Protocol}, nil)
	if err != nil {
		return nil, err
	}
	q, err := g.newRequest(conn, now)
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	answer, err := roundTrip(ctx, conn, q)
	if err != nil {
		return nil, err
	}
	return answer.Delivery, nil
}

// newRequest returns what the host says of itself on a connection.
func (g *JoinClient) newRequest(conn net.Conn, now time.Time) (*joinRequest, error) {
	form := &x509.CertificateRequest{Subject: pkix.Name{CommonName: g.Name, SerialNumber: channelBinding(conn)}}
	request, err := x509.CreateCertificateRequest(rand.Reader, form, g.Key)
	return &joinRequest{Name: g.Name, PeerURL: g.PeerURL, Request: request, Clock: now, Member: g.Member, Serves: g.Serves, Certificate: g.Certificate}, err
}

// verify wants the certificate of a member to be signed by the token's authority.
func (g *JoinClient) verify(state tls.ConnectionState, address string) error {
	stranger := &RefusedError{Known: g.Sent, Reason: fmt.Sprintf("who answers at %s is not of the token's cluster, and has been told nothing: is the token current, and does that address lead there?", address)}
	if state.NegotiatedProtocol != Protocol {
		return stranger
	}
	at := slices.IndexFunc(state.PeerCertificates, func(cert *x509.Certificate) bool { return sha256.Sum256(cert.Raw) == g.Token.Fingerprint })
	if at < 0 {
		return stranger
	}
	root := state.PeerCertificates[at]
	if at == 0 && g.VerifyServer == nil {
		return refused("the hosts of this cluster bring certificates of their own: give --ca-cert, --cert and --key")
	}
	if g.VerifyServer != nil {
		if err := g.VerifyServer(state.PeerCertificates); err != nil {
			return refused("%s is not believed, and has been told nothing: %v", address, err)
		}
	}
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	leaf, now := state.PeerCertificates[0], time.Now()
	if !validAt(leaf, now) {
		return refused("the certificate of %s is good from %s to %s, and the clock of this host says %s: set the clock, if it is wrong", address,
			leaf.NotBefore.Format(time.RFC3339), leaf.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	if !validAt(root, now) {
		return refused("the cluster's authority is good from %s to %s, and the clocks say %s: run \"kvctl cluster rotate\" at %s, and take a new token there",
			root.NotBefore.Format(time.RFC3339), root.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339), host)
	}
	roots := x509.NewCertPool()
	roots.AddCert(root)
	_, err = leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host})
	return err
}

// ServeIdentity answers for the host where members are going to look for it, until ctx ends: it
// shows that the host has its key, and says nothing. It closes the listener.
func (g *JoinClient) ServeIdentity(ctx context.Context, l net.Listener) error {
	now := time.Now()
	form := &x509.Certificate{SerialNumber: serial(), Subject: pkix.Name{CommonName: g.Name}, NotBefore: now.Add(-clockSkew), NotAfter: now.Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, form, form, g.Key.Public(), g.Key)
	if err != nil {
		return errors.Join(err, l.Close())
	}
	config := &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: g.Key}}}
	stop := context.AfterFunc(ctx, func() { l.Close() }) // the accept that fails now reports it
	defer stop()
	var running sync.WaitGroup
	defer running.Wait()
	for {
		conn, err := l.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		running.Go(func() {
			defer conn.Close()
			limited, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			tls.Server(conn, config).HandshakeContext(limited) //nolint:errcheck // the other side says what it makes of it
		})
	}
}
