package listen

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/soheilhy/cmux"

	"kvd/internal/testkit"
)

// socketPair returns both ends of a connection. The accepted end is wrapped as a port wraps it.
func socketPair(t *testing.T, network string) (accepted *socket, client net.Conn) {
	t.Helper()
	address := "127.0.0.1:0"
	if network == "unix" {
		address = filepath.Join(t.TempDir(), "s")
	}
	l, err := net.Listen(network, address)
	testkit.Must(t, err)
	defer l.Close()
	if client, err = net.Dial(network, l.Addr().String()); err != nil {
		t.Fatal(err)
	}
	conn, err := newLimitListener(l, nil, nil).Accept()
	testkit.Must(t, err)
	t.Cleanup(func() { conn.Close(); client.Close() })
	return connOf(conn).Conn.(*socket), client
}

func TestSocketTransfersAnyNumberOfBytes(t *testing.T) {
	for _, network := range []string{"tcp", "unix"} {
		t.Run(network, func(t *testing.T) {
			accepted, client := socketPair(t, network)
			go func() { // Echo the data in pieces of a different size while more arrives.
				io.CopyBuffer(struct{ io.Writer }{accepted}, struct{ io.Reader }{accepted}, make([]byte, 60_000))
				accepted.CloseWrite()
			}()
			sent := make([]byte, 20<<20) // more than the kernel buffers
			rand.NewChaCha8([32]byte{}).Read(sent)
			go func() {
				for rest := sent; len(rest) > 0; {
					n := min(len(rest), 1+rand.IntN(2*maxDirect))
					client.Write(rest[:n])
					rest = rest[n:]
				}
				client.(streamConn).CloseWrite()
			}()
			if got, err := io.ReadAll(client); err != nil || !bytes.Equal(got, sent) {
				t.Errorf("%d bytes of %d came back, %v", len(got), len(sent), err)
			}
		})
	}
}

// TestASocketFailsAsPackageNetDoes runs the same operations on a socket and on a plain net.Conn.
func TestASocketFailsAsPackageNetDoes(t *testing.T) {
	read := func(c net.Conn) error { _, err := c.Read(make([]byte, 1)); return err }
	write := func(c net.Conn) error { // Write until it fails.
		for {
			if _, err := c.Write(make([]byte, 50_000)); err != nil {
				return err
			}
		}
	}
	for name, fail := range map[string]func(accepted, client net.Conn) error{
		"the client has ended": func(a, c net.Conn) error { c.Close(); return read(a) },
		"the client has gone": func(a, c net.Conn) error {
			a.Write([]byte("unread")) // makes the kernel send a reset
			read(c)                   // Read only a part, which shows that the rest has arrived.
			c.Close()
			return errors.Join(read(a), write(a))
		},
		"reading is over":  func(a, _ net.Conn) error { a.SetReadDeadline(time.Unix(1, 0)); return read(a) },
		"writing is over":  func(a, _ net.Conn) error { a.SetWriteDeadline(time.Unix(1, 0)); return write(a) },
		"reading is late":  func(a, _ net.Conn) error { a.SetDeadline(time.Now().Add(time.Millisecond)); return read(a) },
		"writing is late":  func(a, _ net.Conn) error { a.SetDeadline(time.Now().Add(time.Millisecond)); return write(a) },
		"it is closed":     func(a, _ net.Conn) error { a.Close(); return errors.Join(read(a), write(a)) },
		"closed meanwhile": func(a, _ net.Conn) error { time.AfterFunc(time.Millisecond, func() { a.Close() }); return read(a) },
	} {
		t.Run(name, func(t *testing.T) {
			var texts [2]string
			for i := range texts {
				accepted, client := socketPair(t, "tcp")
				at := net.Conn(accepted)
				if i == 1 {
					at = accepted.streamConn
				}
				err := fail(at, client)
				var timeout net.Error
				errors.As(err, &timeout)
				texts[i] = strings.ReplaceAll(err.Error(), client.LocalAddr().String(), "CLIENT")
				texts[i] = strings.ReplaceAll(texts[i], accepted.LocalAddr().String(), "SERVER")
				if timeout != nil && timeout.Timeout() {
					texts[i] += " (a timeout)"
				}
			}
			if texts[0] != texts[1] {
				t.Errorf("%s\npackage net has: %s", texts[0], texts[1])
			}
		})
	}
}

// TryWriter must never wait for the client.
func TestTryWriterWritesOnlyWhatFits(t *testing.T) {
	for _, network := range []string{"tcp", "unix"} {
		t.Run(network, func(t *testing.T) {
			accepted, client := socketPair(t, network)
			try := TryWriter(&cmux.MuxConn{Conn: &conn{Conn: accepted}})
			if try == nil {
				t.Fatal("it finds no socket")
			}
			sent := make([]byte, 20<<20) // more than the kernel buffers
			rand.NewChaCha8([32]byte{}).Read(sent)
			rest, took := sent, 1
			for took > 0 {
				took = try(rest[:min(len(rest), 50_000)])
				rest = rest[took:]
			}
			if len(rest) == 0 || len(rest) == len(sent) {
				t.Fatalf("%d bytes of %d are left", len(rest), len(sent))
			}
			go func() {
				accepted.Write(rest)
				accepted.CloseWrite()
			}()
			if got, err := io.ReadAll(client); err != nil || !bytes.Equal(got, sent) {
				t.Errorf("%d bytes of %d came, %v", len(got), len(sent), err)
			}
			client.Close()
			for end := time.Now().Add(time.Minute); try([]byte("x")) > 0; {
				if time.Now().After(end) {
					t.Fatal("a client that has gone takes more")
				}
			}
			if _, err := accepted.Write([]byte("x")); err == nil {
				t.Error("the next write does not fail")
			}
		})
	}
}

func TestTryWriterRequiresAPlaintextSocket(t *testing.T) {
	accepted, _ := socketPair(t, "tcp")
	c := &conn{Conn: accepted}
	if c.secured = tls.Server(c, &tls.Config{}); TryWriter(c.secured) != nil {
		t.Error("TLS has one")
	}
	if pipe, _ := net.Pipe(); TryWriter(pipe) != nil {
		t.Error("a pipe has one")
	}
}
