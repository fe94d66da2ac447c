package daemon

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"kvd/internal/pki"
	"kvd/internal/testkit"
)

// tlsConfig returns the TLS configuration of a client that has a copy of the member's certificate and
// key.
func (m *securedMember) tlsConfig(t *testing.T, cert string) *tls.Config {
	t.Helper()
	dir := filepath.Join(m.dir, pki.TLSDirectory)
	own := testkit.Value(tls.LoadX509KeyPair(filepath.Join(dir, cert), filepath.Join(dir, pki.KeyFile)))(t)
	return &tls.Config{Certificates: []tls.Certificate{own}, InsecureSkipVerify: true}
}

// openConns is a set of connections that their clients keep open.
type openConns []net.Conn

// hold opens a connection, completes one request on it, and leaves it open.
func hold(t *testing.T, address string, as *tls.Config) net.Conn {
	t.Helper()
	conn := testkit.Value(tls.Dial("tcp", address, as))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
	testkit.Value(conn.Read(make([]byte, 1)))(t)
	return conn
}

// holdAsMember connects to both ports of another member with this member's current certificates.
func (m *securedMember) holdAsMember(t *testing.T, other *securedMember) openConns {
	t.Helper()
	return openConns{hold(t, other.peer, m.tlsConfig(t, pki.PeerFile)), hold(t, other.client, m.tlsConfig(t, pki.ClientFile))}
}

func (h openConns) expectClosed(t *testing.T) {
	t.Helper()
	for i, conn := range h {
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("connection %d goes on", i)
		}
	}
}

func TestClientWithARenewedCertificateSurvivesExpiryOfTheOldOne(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	c := startSecured(t, 1)
	a := testkit.Value(pki.Open(c[0].files))(t)
	key, text, err := pki.NewKey()
	testkit.Must(t, err)
	renewed := c.clientConfig(t, "app")
	made := testkit.Value(a.SignClient(key.Public(), "app", 10*time.Second))(t)
	first := testkit.Value(tls.X509KeyPair(made.Certificate, text))(t)
	forgotten := hold(t, c[0].client, &tls.Config{Certificates: []tls.Certificate{first}, RootCAs: renewed.RootCAs})

	shown := make(chan *tls.Certificate, 1)
	shown <- &first
	conn := testkit.Value(grpc.NewClient(c[0].client, grpc.WithTransportCredentials(credentials.NewTLS(renewing(renewed.RootCAs, shown, &renewed.Certificates[0])))))(t)
	defer conn.Close()
	from := map[string]bool{}
	testkit.Within(t, firstLife, "the program calls by another connection", func() bool {
		var by peer.Peer
		testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}, grpc.Peer(&by)))(t)
		from[by.LocalAddr.String()] = true
		return len(from) > 1
	})
	if late := time.Since(first.Leaf.NotAfter); late < 0 {
		t.Errorf("it was sent away %v early", -late)
	}
	openConns{forgotten}.expectClosed(t)
}

// renewing returns the TLS configuration of a client that presents the certificates in first, and
// then always later.
func renewing(roots *x509.CertPool, first chan *tls.Certificate, later *tls.Certificate) *tls.Config {
	return &tls.Config{RootCAs: roots, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		select {
		case cert := <-first:
			return cert, nil
		default:
			return later, nil
		}
	}}
}
