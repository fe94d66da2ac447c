package listen

import (
	"bytes"
	"crypto/tls"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"time"

	"github.com/soheilhy/cmux"
)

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
