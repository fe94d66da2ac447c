package transport

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/big"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/summerwind/h2spec/config"
	"github.com/summerwind/h2spec/generic"
	hpackspec "github.com/summerwind/h2spec/hpack"
	http2spec "github.com/summerwind/h2spec/http2"
	"github.com/summerwind/h2spec/spec"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
	"kvd/internal/transport/http2"
)

// transports are what the tests serve on, by name: nil is a plain port.
func transports(t *testing.T) map[string]*tls.Config {
	t.Helper()
	key := testkit.Value(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	about := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(24 * time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	certificate := testkit.Value(x509.CreateCertificate(rand.Reader, about, about, key.Public(), key))(t)
	return map[string]*tls.Config{
		"plain": nil,
		"TLS":   {Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: key}}, NextProtos: []string{"h2"}},
	}
}

// page answers a request with a text when it has come as a whole.
type page struct {
	http2.Stream
	after time.Duration // for the cases that say more on a stream that is open
}

func (*page) Begin(*http2.Header, string, time.Time) {}

func (p *page) Data(part []byte, last bool) (run bool) {
	p.Consume(len(part))
	if last {
		time.AfterFunc(p.after, func() { p.Run(); p.Flush() })
	}
	return false
}

func (p *page) Run() (finished bool) {
	_ = p.Send(&http2.Response{
		Header: []hpack.HeaderField{{Name: ":status", Value: "200"}}, Trailer: []hpack.HeaderField{{Name: "end", Value: "of page"}},
		Data: mem.BufferSlice{mem.SliceBuffer("this is a page")}, Last: true,
	})
	return false
}

func (*page) Cancel() {}
func (*page) Free()   {}

// TestConformsToTheSpecification runs h2spec's HTTP/2 and HPACK cases, including the strict ones.
// h2spec prints the cases to standard output. If a busy machine lets a response overtake a case's earlier
// frames, the test retries with delayed responses.
func TestConformsToTheSpecification(t *testing.T) {
	for name, secure := range transports(t) {
		t.Run(name, func(t *testing.T) {
			conforms := conformance(t, secure, 50*time.Millisecond)
			for after := time.Second; !conforms && after <= 9*time.Second; after *= 3 {
				conforms = conformance(t, secure, after)
			}
			if !conforms {
				t.Error("h2spec has found the violations above")
			}
		})
	}
}

// conformance reports whether h2spec finds no fault in a server that answers after some time.
func conformance(t *testing.T, secure *tls.Config, after time.Duration) bool {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	port := l.Addr().(*net.TCPAddr).Port
	if secure != nil {
		l = tls.NewListener(l, secure)
	}
	answers := admission.NewResponseBudget(admission.ResponseLimits{})
	server := http2.New(http2.Options{
		Backlog: func(_ any, end func()) http2.Backlog { return answers.NewBacklog(admission.Client{Close: end}) },
		New:     func(any) http2.Exchange { return &page{after: after} }, OnProtocolError: func(any, error) {}, MaxStreams: 100, MaxHeaderBytes: 64 << 10, MaxOpenBytes: 64 << 20, ReadBuffer: 32 << 10,
		StreamWindow: 1 << 20, ConnWindow: 4 << 20, Handshake: time.Minute, KeepAliveMin: time.Minute, KeepAlive: time.Hour, KeepAliveTimeout: time.Minute,
	})
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(l) }()
	defer func() {
		server.Close()
		server.Drain()
		if err := <-ended; !errors.Is(err, http2.ErrStopped) {
			t.Errorf("serving ends with %v", err)
		}
	}()
	conforms := true
	for _, group := range []*spec.TestGroup{generic.Spec(), http2spec.Spec(), hpackspec.Spec()} {
		omitResetsOfIdleStreams(group)
		group.Test(&config.Config{
			Host: "127.0.0.1", Port: port, Path: "/", Timeout: 20 * time.Second, MaxHeaderLen: 4000, Strict: true,
			TLS: secure != nil, Insecure: true,
		})
		conforms = conforms && group.FailedCount == 0 && group.PassedCount > 0
	}
	return conforms
}

// omitResetsOfIdleStreams removes the two cases that demand a connection error for the reset of a stream that was
// never opened. Real clients send such resets, and etcd ignores them.
func omitResetsOfIdleStreams(group *spec.TestGroup) {
	group.Tests = slices.DeleteFunc(group.Tests, func(c *spec.TestCase) bool {
		return c.Desc == "idle: Sends a RST_STREAM frame" || c.Desc == "Sends a RST_STREAM frame on a idle stream"
	})
	for _, child := range group.Groups {
		omitResetsOfIdleStreams(child)
	}
}
