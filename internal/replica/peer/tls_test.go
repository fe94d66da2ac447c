package peer

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// secure returns a testMember that serves TLS with a self-signed certificate.
func secure(t *testing.T, id member.ID) (*testMember, *listen.Credentials) {
	t.Helper()
	at := []url.URL{{Scheme: "https", Host: "127.0.0.1:0"}}
	own := testkit.Value(listen.SelfSign(t.TempDir(), at, 1))(t)
	credentials := testkit.Value(listen.NewCredentials(listen.Files{Cert: own.CertFile, Key: own.KeyFile}, listen.Policy{SkipVerify: true}))(t)
	ports, err := listen.Open(t.Context(), listen.Role{Name: "peer", Option: "listen-peer-urls", URLs: at, Options: listen.Options{
		Protocol: listen.HTTP, Credentials: credentials,
	}}, nil)
	testkit.Must(t, err)
	return newMemberOn(t, id, ports[0], "https", func(o *Options, p *receivers) {
		o.TLS = credentials.Client
		p.Handlers.Versions = func() Versions { return Versions{Server: "3.7.5"} }
	}), credentials
}

// showClientCertificate gives credentials a client certificate, and returns its file.
func showClientCertificate(t *testing.T, c *listen.Credentials) string {
	t.Helper()
	files := c.Files()
	own, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	testkit.Must(t, err)
	own.Leaf.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	der, err := x509.CreateCertificate(rand.Reader, own.Leaf, own.Leaf, own.Leaf.PublicKey, own.PrivateKey)
	files.ClientCert, files.ClientKey = files.Cert+".client", files.Key
	err = errors.Join(err, os.WriteFile(files.ClientCert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600), c.Replace(files))
	testkit.Must(t, err)
	return files.ClientCert
}

func TestDismissedStreamLosesNoMessage(t *testing.T) {
	a, ofA := secure(t, 0xa)
	b, ofB := secure(t, 0xb)
	shown := showClientCertificate(t, ofB)
	connectAll(t, a, b)
	opened := func() int { return len(a.log.Lines(streamEstablished, "direction=writing")) }
	testkit.Eventually(t, "both streams are logged", func() bool { return opened() >= 2 })
	before, since := opened(), b.ActiveSince(0xa)
	const proposals = 40 // fewer than the pipeline's queue holds
	for i := range uint64(proposals) {
		m := heartbeat(0xa, 0xb, i)
		m.Type = raftpb.MsgProp.Enum() // Raft does not resend proposals.
		a.Send([]*raftpb.Message{m})
		if i == proposals/2 {
			files := ofA.Files()
			files.TrustedCA = shown // Until now, b was not asked for a certificate.
			testkit.Must(t, ofA.Replace(files))
		}
	}
	testkit.Eventually(t, "both streams are opened anew", func() bool { return opened() >= before+2 })
	for i := range uint64(proposals) {
		testkit.Eventually(t, "each proposal has come", func() bool { return b.fake.received(0xa, i) })
	}
	if !b.ActiveSince(0xa).Equal(since) {
		t.Error("the member was reported as lost")
	}
}

func TestMembersCommunicateOverTLS(t *testing.T) {
	a, _ := secure(t, 0xa)
	b, _ := secure(t, 0xb)
	connectAll(t, a, b)
	a.Send([]*raftpb.Message{appendTo(0xa, 0xb, 1), heartbeat(0xa, 0xb, 2)})
	testkit.Eventually(t, "messages have come", func() bool { return b.fake.received(0xa, 1) && b.fake.received(0xa, 2) })
	got := 0
	b.fake.receive = func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
		n, err := io.Copy(io.Discard, image)
		got = int(n)
		return err
	}
	a.SendSnapshot(snapshotMessage(0xa, 0xb), image(t, 3))
	testkit.Eventually(t, "the snapshot has come", func() bool { return slices.Equal(a.fake.snapshotResults(), []bool{true}) })
	if got < 3<<20 {
		t.Errorf("the snapshot has %d bytes", got)
	}
	if v, err := a.Client().Versions(t.Context(), b.url); err != nil || v.Server != "3.7.5" {
		t.Errorf("the version is %v, %v", v, err)
	}
}

func TestProtocolsOtherThanHTTP1AreRejected(t *testing.T) {
	_, err := New(Options{Member: 1, TLS: func() *tls.Config {
		return &tls.Config{NextProtos: []string{"h2", "http/1.1"}}
	}}, Dependencies{})
	if err == nil || !strings.Contains(err.Error(), "a protocol other than") {
		t.Errorf("h2 is offered: %v", err)
	}
}

func TestNewConnectionsUseCurrentTLSConfig(t *testing.T) {
	b, _ := secure(t, 0xb)
	trusting := func() *tls.Config { return &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS13} }
	distrusting := func() *tls.Config { return &tls.Config{MinVersion: tls.VersionTLS13} }
	now := distrusting()
	c := NewClient(ClientOptions{TLS: func() *tls.Config { return now }})
	defer c.Close()
	for _, config := range []*tls.Config{distrusting(), trusting(), distrusting(), trusting()} {
		now = config
		if _, err := c.Versions(t.Context(), b.url); (err == nil) != config.InsecureSkipVerify {
			t.Errorf("trusting: %t; %v", config.InsecureSkipVerify, err)
		}
	}
}

// onSocket returns a testMember that listens on a Unix socket.
func onSocket(t *testing.T, id member.ID) *testMember {
	t.Helper()
	dir := t.TempDir()
	t.Chdir(dir) // The socket's name cannot be a path.
	u := url.URL{Scheme: "unix", Host: "localhost:1"}
	ports := testkit.Value(listen.Open(t.Context(), listen.Role{Name: "peer", Option: "listen-peer-urls", URLs: []url.URL{u}}, nil))(t)
	b := newMemberOn(t, id, ports[0], "unix", func(_ *Options, p *receivers) {
		p.Handlers.Versions = func() Versions { return Versions{Server: "3.7.5"} }
	})
	b.url = u.String()
	return b
}

func TestMembersAreReachedOverUnixSockets(t *testing.T) {
	b := onSocket(t, 0xb)
	a := newMember(t, 0xa)
	connectAll(t, a, b)
	a.Send([]*raftpb.Message{appendTo(0xa, 0xb, 1)})
	testkit.Eventually(t, "a message has come", func() bool { return b.fake.received(0xa, 1) })
	if v, err := a.Client().Versions(t.Context(), b.url); err != nil || v.Server != "3.7.5" {
		t.Errorf("the version is %v, %v", v, err)
	}
}

// The other member stands in for an impostor, which never closes a stream.
func TestStreamsCloseWhenCertificateIsNoLongerTrusted(t *testing.T) {
	t.Parallel()
	for reason, change := range map[string]func(*testing.T, *listen.Files, *testkit.CA, testkit.Cert){
		"unknown authority": func(t *testing.T, f *listen.Files, _ *testkit.CA, _ testkit.Cert) {
			f.TrustedCA = testkit.NewCA(t).CertFile
		},
		"is revoked": func(_ *testing.T, f *listen.Files, ca *testkit.CA, shown testkit.Cert) {
			f.CRL = ca.Revoke("crl", shown)
		},
	} {
		t.Run(reason, func(t *testing.T) {
			t.Parallel()
			ca := testkit.NewCA(t)
			shown, files := ca.Issue("b"), listen.Files{TrustedCA: ca.CertFile}
			ofA := testkit.Value(listen.NewCredentials(files, listen.Policy{}))(t)
			ofB := testkit.Value(listen.NewCredentials(listen.Files{Cert: shown.CertFile, Key: shown.KeyFile}, listen.Policy{}))(t)
			ports := testkit.Value(listen.Open(t.Context(), listen.Role{
				URLs: []url.URL{{Scheme: "https", Host: "127.0.0.1:0"}}, Options: listen.Options{Protocol: listen.HTTP, Credentials: ofB},
			}, nil))(t)
			a := newMember(t, 0xa, func(o *Options, _ *receivers) { o.TLS, o.ReviewServer = ofA.Client, ofA.ReviewServer })
			connectAll(t, a, newMemberOn(t, 0xb, ports[0], "https", func(o *Options, _ *receivers) {
				o.ReadTimeout = 3 * time.Second // for one heartbeat per second
			}))
			change(t, &files, ca, shown)
			testkit.Must(t, ofA.Replace(files))
			testkit.Eventually(t, "both streams are cut", func() bool { return len(a.log.Lines("lost a stream", "no longer trusted", reason)) == 2 })
		})
	}
}

func TestSilentStreamGetsNoGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var distrust error
		body := &verifiedBody{
			ReadCloser: io.NopCloser(strings.NewReader("ab")), next: time.Now(),
			verify: func(*tls.ConnectionState) error { return distrust },
		}
		testkit.Value(body.Read(make([]byte, 1)))(t)
		distrust = errors.New("unknown authority")
		time.Sleep(time.Minute)
		if n, err := body.Read(make([]byte, 1)); n != 0 || !errors.Is(err, distrust) {
			t.Errorf("Read returned %d, %v", n, err)
		}
	})
}
