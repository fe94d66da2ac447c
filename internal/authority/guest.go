package authority

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"kvd/internal/member"
)

// Guest is a host that wants to join.
type Guest struct {
	Token   Token
	Key     crypto.Signer // the host's own
	Name    string
	PeerURL string
	Member  member.ID // whose data the host has; 0: none
	Serves  bool      // that member has the cluster's certificates in service
	// Certificate is what that member shows others, in PEM, ended or not; nil: it is lost. If it is for
	// Key, no use of the token is spent.
	Certificate []byte
	// Judge says whether the host believes a member, by the certificates that it shows. nil: the
	// cluster is to sign for the host, which has none of its own.
	Judge func(shown []*x509.Certificate) error
	// Heard is set as soon as a member may have heard the question.
	Heard bool
}

// Ask asks the cluster to let the host in, or how far that is. It may be repeated.
func (g *Guest) Ask(ctx context.Context) (*Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, exchangeLimit)
	defer cancel()
	var all []error
	for _, address := range g.Token.Addresses {
		conn, err := g.connect(ctx, address)
		if err != nil {
			all = append(all, err)
			continue
		}
		answer, err := g.exchange(ctx, conn)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", address, err)
		}
		if answer.Refused != "" {
			return nil, &RefusedError{Reason: answer.Refused, Known: answer.Known}
		}
		return answer, nil
	}
	return nil, errors.Join(all...)
}

// connect returns a connection to a member of the token's cluster. To anybody else nothing
// is said but the protocol's name.
func (g *Guest) connect(ctx context.Context, address string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	dialler := tls.Dialer{Config: &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{Protocol}, ServerName: host,
		InsecureSkipVerify: true, // VerifyConnection does it, by the authority of the token
		VerifyConnection:   func(state tls.ConnectionState) error { return g.verify(state, address, host) },
	}}
	conn, err := dialler.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", address, err)
	}
	return conn, nil
}

// verify wants the certificate of a member to be signed by the token's authority.
func (g *Guest) verify(state tls.ConnectionState, address, host string) error {
	stranger := &RefusedError{Known: g.Heard, Reason: fmt.Sprintf("who answers at %s is not of the token's cluster, and has been told nothing: is the token current, and does that address lead there?", address)}
	if state.NegotiatedProtocol != Protocol {
		return stranger
	}
	roots := x509.NewCertPool()
	found := false
	for _, cert := range state.PeerCertificates {
		if sha256.Sum256(cert.Raw) == g.Token.Fingerprint {
			roots.AddCert(cert)
			found = true
		}
	}
	if !found {
		return stranger
	}
	if own := sha256.Sum256(state.PeerCertificates[0].Raw) == g.Token.Fingerprint; own && g.Judge == nil {
		return refused("the hosts of this cluster bring certificates of their own: give --ca-cert, --cert and --key")
	}
	if g.Judge != nil {
		if err := g.Judge(state.PeerCertificates); err != nil {
			return refused("%s is not believed, and has been told nothing: %v", address, err)
		}
	}
	_, err := state.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: roots, DNSName: host})
	var invalid x509.CertificateInvalidError
	if errors.As(err, &invalid) && invalid.Reason == x509.Expired {
		return refused("the certificate of %s is good from %s to %s, and the clock of this host says %s: set the clock, if it is wrong", address,
			state.PeerCertificates[0].NotBefore.Format(time.RFC3339), state.PeerCertificates[0].NotAfter.Format(time.RFC3339), time.Now().UTC().Format(time.RFC3339))
	}
	return err
}

func (g *Guest) exchange(ctx context.Context, conn net.Conn) (*Answer, error) {
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // what is under way fails, and ends
	defer stop()
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: g.Name}}, g.Key)
	if err != nil {
		return nil, err
	}
	g.Heard = true
	q := question{Secret: g.Token.Secret[:], Name: g.Name, PeerURL: g.PeerURL, Request: request, Clock: time.Now(), Member: g.Member, Serves: g.Serves, Certificate: g.Certificate}
	if err := json.NewEncoder(conn).Encode(q); err != nil {
		return nil, err
	}
	answer := &Answer{}
	return answer, json.NewDecoder(io.LimitReader(conn, messageBytes)).Decode(answer)
}

// Identify answers for the host where members are going to look for it, until ctx ends: it
// shows that the host has its key, and says nothing. It closes the listener.
func (g *Guest) Identify(ctx context.Context, l net.Listener) error {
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
			limited, cancel := context.WithTimeout(ctx, reachLimit)
			defer cancel()
			tls.Server(conn, config).HandshakeContext(limited) //nolint:errcheck // the other side says what it makes of it
		})
	}
}
