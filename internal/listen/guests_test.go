package listen

import (
	"crypto/tls"
	"io"
	"net"
	"testing"

	"kvd/internal/testkit"
)

const guestProtocol = "test/1"

// port for clients that must show a certificate, and for guests.
func portWithGuests(t *testing.T, ca *testkit.CA, guests *Guests) *Port {
	t.Helper()
	role := secureRole(t, ca, Options{
		Protocol: HTTP, Guests: guests, Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Terms{ClientCertAuth: true, Guests: guestProtocol}),
	})
	return openRole(t, role)[0]
}

func offering(config *tls.Config, protocols ...string) *tls.Config {
	config.NextProtos = protocols
	return config
}

func TestGuestsReachTheirOwnListenerAlone(t *testing.T) {
	ca := testkit.NewCA(t)
	guests := NewGuests()
	port := portWithGuests(t, ca, guests)
	others := make(chan net.Conn, 10)
	go func() {
		defer close(others)
		for {
			conn, err := port.Accept()
			if err != nil {
				return
			}
			others <- conn
		}
	}()
	testkit.Value(shake(t, port, offering(ca.ClientConfig(), guestProtocol)))(t)
	conn, err := guests.Accept()
	testkit.Must(t, err)
	conn.Close()
	for _, protocols := range [][]string{nil, {"http/1.1"}, {guestProtocol, "http/1.1"}, {"http/1.1", guestProtocol}} {
		conn, err := shake(t, port, offering(ca.ClientConfig(), protocols...))
		if err == nil { // by TLS 1.3 the client hears of it later
			_, err = conn.Read(make([]byte, 1))
		}
		if err == nil || isTimeout(err) {
			t.Errorf("who offers %q without a certificate is let in: %v", protocols, err)
		}
	}
	port.Close()
	for conn := range others {
		t.Errorf("%v was let in", conn.RemoteAddr())
	}
	guests.Close()
	if _, err := guests.Accept(); err == nil {
		t.Error("guests come after the end")
	}
}

func TestWithoutAListenerGuestsReachNobody(t *testing.T) {
	ca := testkit.NewCA(t)
	port := portWithGuests(t, ca, nil)
	conn := testkit.Value(shake(t, port, offering(ca.ClientConfig(), guestProtocol)))(t)
	if _, err := io.Copy(io.Discard, conn); err != nil && isTimeout(err) {
		t.Error("it stays open")
	}
}
