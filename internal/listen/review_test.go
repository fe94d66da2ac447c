package listen

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net"
	"net/url"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// admitted is the server's end of a connection.
type admitted struct {
	net.Conn
	dismissal context.Context
}

// admit connects a client to a new port.
func admit(t *testing.T, c *Credentials, as *tls.Config) admitted {
	t.Helper()
	port := openRole(t, Role{URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{Credentials: c}})[0]
	client, err := tls.Dial("tcp", port.Addr().String(), as)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	conn, err := port.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return admitted{conn, Dismissal(conn)}
}

func (a admitted) is(t *testing.T, want string) {
	t.Helper()
	got := "served"
	if a.SetDeadline(time.Time{}) != nil {
		got = "closed"
	} else if a.dismissal.Err() != nil {
		got = "dismissed"
	}
	if got != want {
		t.Errorf("the connection is %s, want %s", got, want)
	}
}

// trusting returns credentials whose grace does not end, and what makes them trust another file.
func trusting(t *testing.T, a *authority, files Files, terms Terms) (c *Credentials, trust func(file string)) {
	c = a.credentials(t, files, terms)
	c.grace = time.Hour
	return c, func(file string) {
		t.Helper()
		files := c.Files()
		files.TrustedCA = file
		if err := c.Replace(files); err != nil {
			t.Fatal(err)
		}
	}
}

// signedBy returns another certificate for the name and key of an authority, and its file.
func (a *authority) signedBy(t *testing.T, other *authority) (der []byte, file string) {
	t.Helper()
	der, err := x509.CreateCertificate(rand.Reader, a.cert, other.cert, a.cert.PublicKey, other.key)
	if err == nil {
		err = os.WriteFile(a.file("again.pem"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return der, a.file("again.pem")
}

func TestClientsThatAreRefusedLaterLoseTheirConnections(t *testing.T) {
	a := newAuthority(t)
	var refusing atomic.Bool
	c, _ := trusting(t, a, Files{TrustedCA: a.file("ca.pem")}, Terms{RefuseOpen: func(cert *x509.Certificate) error {
		if !refusing.Load() {
			return nil
		}
		return map[string]error{"thief": ErrRevoked, "former": errors.New("removed")}[cert.Subject.CommonName]
	}})
	connect := func(name string) admitted { return admit(t, c, a.trust(a.client(t, name, nil))) }
	thief, former, friend := connect("thief"), connect("former"), connect("friend")
	refusing.Store(true)
	c.Review()
	thief.is(t, "closed")
	former.is(t, "dismissed")
	friend.is(t, "served")
	connect("former").is(t, "dismissed")
	former.Close()
	friend.Close()
	if left := len(c.open.all()); left != 1 {
		t.Errorf("%d connections are remembered, and one is open", left)
	}
}

func TestAListOfRevokedCertificatesEndsOpenConnections(t *testing.T) {
	a := newAuthority(t)
	a.revoke(t, a.file("crl"), false)
	c, trust := trusting(t, a, Files{TrustedCA: a.file("ca.pem"), CRL: a.file("crl")}, Terms{})
	stolen := a.client(t, "thief", nil)
	thief, friend := admit(t, c, a.trust(stolen)), admit(t, c, a.trust(a.client(t, "friend", nil)))
	a.revoke(t, a.file("crl"), false, stolen.Leaf.SerialNumber)
	trust(a.file("ca.pem"))
	thief.is(t, "closed")
	friend.is(t, "served")
}

func TestOpenConnectionsFollowTheAuthorities(t *testing.T) {
	a, next := newAuthority(t), newAuthority(t)
	c, trust := trusting(t, a, Files{}, Terms{})
	nameless := admit(t, c, a.trust())
	trust(a.file("ca.pem"))
	nameless.is(t, "dismissed")

	bridge, _ := a.signedBy(t, next)
	withBridge := a.client(t, "bridged", nil)
	withBridge.Certificate = append(withBridge.Certificate, bridge)
	old, bridged := admit(t, c, a.trust(a.client(t, "old", nil))), admit(t, c, a.trust(withBridge))
	_, renewed := a.signedBy(t, a)
	trust(renewed)
	old.is(t, "served")
	trust(next.file("ca.pem"))
	old.is(t, "dismissed")
	bridged.is(t, "served")
}

func TestExpiryEndsAConnectionOnlyWhereTheTermsSaySo(t *testing.T) {
	t.Parallel() // it waits
	a := newAuthority(t)
	lenient, trust := trusting(t, a, Files{TrustedCA: a.file("ca.pem")}, Terms{})
	strict := a.credentials(t, Files{TrustedCA: a.file("ca.pem")}, Terms{EndWithCertificate: true})
	strict.grace = 0
	a.valid = 5 * time.Second
	as := a.trust(a.client(t, "brief", nil))
	stays, goes := admit(t, lenient, as), admit(t, strict, as)
	goes.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := goes.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
		t.Errorf("the connection has ended by %v", err)
	}
	trust(a.file("ca.pem"))
	stays.is(t, "served")
}

func TestAMemberDismissesWhatItsClientIsAboutToCut(t *testing.T) {
	old, next := newAuthority(t), newAuthority(t)
	both := old.file("both.pem")
	testkit.Must(t, os.WriteFile(both, append(testkit.Value(os.ReadFile(old.file("ca.pem")))(t), testkit.Value(os.ReadFile(next.file("ca.pem")))(t)...), 0o600))
	c, trust := trusting(t, old, Files{TrustedCA: both}, Terms{Mutual: true})
	renewed := admit(t, c, old.trust(next.client(t, "renewed", nil)))
	trust(both)
	renewed.is(t, "served")
	trust(next.file("ca.pem"))
	renewed.is(t, "dismissed")
}
