package listen

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/transport/localhost"
)

const (
	defaultHandshakeTimeout = 10 * time.Second
	defaultMaxHandshakes    = 1024
	// defaultEvictAfter is how long a handshake may wait for its client while other connections
	// need its slot.
	defaultEvictAfter = time.Second
	// slotRetry is how often a port with no free slot looks for a handshake to evict.
	slotRetry = 10 * time.Millisecond
	// recordHandshake is the first byte of a TLS connection.
	recordHandshake = 0x16
)

// MovedProtocol is the ALPN protocol with which a client asks for Options.MovedPath. It is offered beside
// HTTP/1.1 and never selected, so servers that do not know it ignore it.
const MovedProtocol = "kvd-moved"

// tlsListener is a listener that returns connections after their TLS handshake. Each handshake runs
// in its own goroutine, so a slow client does not delay others.
type tlsListener struct {
	net.Listener
	o          Options
	role       string
	mixed      bool            // plaintext connections are accepted too
	evictAfter time.Duration   // see defaultEvictAfter
	grace      time.Duration   // see Close
	ready      chan net.Conn   // unbuffered, so that no connection is left in it after Close
	slots      chan struct{}   // a semaphore with one element per handshake; see awaitSlot
	ctx        context.Context // canceled when Close stops waiting, which aborts the handshakes
	cancel     context.CancelFunc
	failed     chan struct{} // closed when the accept loop and all handshakes have finished
	err        error         // the accept error; valid once failed is closed
	inProgress connSet[*conn]
}

// newTLSListener returns a listener that terminates TLS for a port until it is closed.
func newTLSListener(inner *limitListener, role Role, mixed bool, evictAfter time.Duration) *tlsListener {
	listener := &tlsListener{
		Listener:   inner,
		o:          role.Options,
		role:       cmp.Or(role.Name, role.Option),
		mixed:      mixed,
		evictAfter: evictAfter,
		grace:      drainTimeout,
		ready:      make(chan net.Conn),
		slots:      make(chan struct{}, cmp.Or(role.Options.MaxHandshakes, defaultMaxHandshakes)),
		failed:     make(chan struct{}),
	}
	listener.o.Log = inner.log
	listener.o.HandshakeTimeout = cmp.Or(listener.o.HandshakeTimeout, defaultHandshakeTimeout)
	listener.ctx, listener.cancel = context.WithCancel(context.Background())
	go listener.run() // Close waits for it
	return listener
}

func (l *tlsListener) run() {
	defer close(l.failed)
	var started sync.WaitGroup
	defer started.Wait()
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			l.err = err
			return
		}
		if !l.awaitSlot() {
			conn.Close() // the connection was never used
			l.err = net.ErrClosed
			return
		}
		started.Go(func() { l.handOver(connOf(conn)) })
	}
}

// awaitSlot waits for a handshake slot, and returns false if the port closes first. If all slots
// are taken, it evicts the handshake that has waited longest for its client, once that wait exceeds
// evictAfter. Silent clients therefore cannot lock out others.
func (l *tlsListener) awaitSlot() bool {
	for {
		select {
		case l.slots <- struct{}{}:
			return true
		default:
		}
		select {
		case l.slots <- struct{}{}:
			return true
		case <-l.ctx.Done():
			return false
		case <-time.After(l.abortSlowest()):
		}
	}
}

// abortSlowest closes the connection whose handshake has waited longest for its client, if the wait
// exceeds evictAfter. It returns how long to wait before trying again.
func (l *tlsListener) abortSlowest() time.Duration {
	var slowest *conn
	var from int64
	for _, c := range l.inProgress.all() {
		if since := c.readSince.Load(); since != 0 && (slowest == nil || since < from) {
			slowest, from = c, since
		}
	}
	if slowest == nil {
		return slotRetry
	}
	if left := l.evictAfter - time.Since(time.Unix(0, from)); left > 0 {
		return max(left, slotRetry)
	}
	if l.inProgress.remove(slowest) { // otherwise its handshake has just finished
		slowest.Conn.Close() // the handshake fails and reports the error
	}
	return slotRetry
}

// handOver performs one handshake and passes the connection to Accept. It holds its slot until the
// connection is accepted, so the limit also applies to a port that has no server yet.
func (l *tlsListener) handOver(c *conn) {
	defer func() { <-l.slots }()
	served, err := l.secure(c)
	if err != nil {
		c.closeGently()
		return
	}
	if l.o.Credentials.isAnonymous(served) {
		l.o.Anonymous.offer(served)
		return
	}
	select {
	case l.ready <- served:
	case <-l.ctx.Done():
		served.Close() // the connection was never used
	}
}

// lingerTimeout is how long a rejected client has to read the TLS alert.
const lingerTimeout = 500 * time.Millisecond

// closeGently closes a connection after giving the client time to read the TLS alert. Closing a
// socket with unread input sends a TCP reset, which can discard the alert. Unread input is common,
// because a TLS 1.3 client sends its first request before it learns that it was rejected.
func (c *conn) closeGently() {
	defer c.abort()
	if c.CloseWrite() == nil && c.SetReadDeadline(time.Now().Add(lingerTimeout)) == nil {
		io.CopyN(io.Discard, c, 64<<10) //nolint:errcheck // best effort
	}
}

// secure performs the TLS handshake, if the connection needs one, and returns the connection to
// serve.
func (l *tlsListener) secure(c *conn) (net.Conn, error) {
	c.handshaking = true
	l.inProgress.add(c)
	defer func() {
		c.handshaking = false
		l.inProgress.remove(c)
	}()
	ctx, cancel := context.WithTimeout(l.ctx, l.o.HandshakeTimeout)
	defer cancel()
	if l.mixed {
		if plain, err := c.peekPlain(ctx); err != nil || plain {
			return c, err
		}
	}
	if c.isQueued() && hasEvent(c.Conn, unix.POLLRDHUP) { // The handshake would fail, and count as a rejected client.
		return nil, errAbandoned
	}
	credentials := l.o.Credentials.current.Load()
	c.secured = tls.Server(c, credentials.server[l.o.Protocol])
	c.serverCert = credentials.served
	if err := l.handshake(ctx, c.secured); err != nil {
		l.o.Credentials.noteExpired(c, err)
		l.o.Credentials.noteFailure(c.client, err)
		l.reject(c.secured, err)
		return nil, err
	}
	if !l.o.Credentials.isAnonymous(c.secured) {
		l.o.Credentials.track(c)
	}
	return c.secured, nil
}

// peekPlain reports whether the client's first byte shows that it is not using TLS.
func (c *conn) peekPlain(ctx context.Context) (bool, error) {
	defer context.AfterFunc(ctx, c.abort)()
	first := make([]byte, 1)
	if _, err := io.ReadFull(c, first); err != nil {
		return false, err
	}
	c.peeked = first
	return first[0] != recordHandshake, nil
}

func (l *tlsListener) handshake(ctx context.Context, conn *tls.Conn) error {
	if err := conn.HandshakeContext(ctx); err != nil {
		return err
	}
	state := conn.ConnectionState()
	suite := tls.CipherSuiteName(state.CipherSuite)
	if l.o.Protocol == Both && state.NegotiatedProtocol == "h2" && !allowedForHTTP2(suite) {
		// RFC 9113; net/http, and therefore etcd, does the same
		return fmt.Errorf("the cipher suite %s is not allowed for HTTP/2", suite)
	}
	certs := state.PeerCertificates
	if len(certs) == 0 || !l.o.CheckRemote {
		return nil
	}
	err := checkRemote(ctx, certs[0], conn.RemoteAddr())
	if c := connOf(conn); err != nil && c.offers.moved && l.o.MovedPath != nil {
		c.onlyPath = l.o.MovedPath(certs[0])
		if c.onlyPath != "" {
			return nil
		}
	}
	return err
}

// allowedForHTTP2 reports whether HTTP/2 allows the named cipher suite, which must be one that Go
// implements.
func allowedForHTTP2(suite string) bool {
	return !strings.HasPrefix(suite, "TLS_RSA_") && !strings.Contains(suite, "_CBC_") && !strings.Contains(suite, "_RC4_")
}

// reject logs a failed handshake. A connection that was closed or reset without sending anything is
// a port scan or a health check, so it is logged only at debug level.
func (l *tlsListener) reject(conn *tls.Conn, err error) {
	if l.ctx.Err() != nil {
		return
	}
	if l.o.Rejected != nil {
		l.o.Rejected()
	}
	var record tls.RecordHeaderError
	if errors.As(err, &record) && record.Conn != nil && looksLikeHTTP(record.RecordHeader) {
		record.Conn.SetWriteDeadline(time.Now().Add(time.Second)) //nolint:errcheck // best effort
		io.WriteString(record.Conn, plainHTTPResponse)            //nolint:errcheck // as above
	}
	state := conn.ConnectionState()
	level := slog.LevelWarn
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) && state.Version == 0 {
		level = slog.LevelDebug
	}
	if !l.o.Log.Enabled(l.ctx, level) {
		return
	}
	fields := []any{"remote-addr", conn.RemoteAddr().String(), "server-name", state.ServerName, "error", err}
	if len(state.PeerCertificates) > 0 {
		cert := state.PeerCertificates[0]
		fields = append(fields, "ip-addresses", cert.IPAddresses, "dns-names", cert.DNSNames)
	}
	l.o.Log.Log(l.ctx, level, "rejected connection on "+l.role+" endpoint", fields...)
}

// plainHTTPResponse is sent to a client that uses http:// on an https:// port.
const plainHTTPResponse = "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"

// looksLikeHTTP reports whether an invalid TLS record header is the start of an HTTP/1 request.
func looksLikeHTTP(header [5]byte) bool {
	return slices.Contains([]string{"GET /", "HEAD ", "POST ", "PUT /", "OPTIO"}, string(header[:]))
}

// Accept returns the next connection that passed its handshake.
func (l *tlsListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.ready:
		return conn, nil
	case <-l.failed:
		return nil, l.err
	}
}

// Close stops accepting, and waits for the handshakes under way. Accept still returns connections
// whose handshake completes within the grace period. This process has already accepted them from
// the listening socket, so the next process cannot serve them even if systemd keeps that socket
// open. The remaining handshakes fail.
func (l *tlsListener) Close() error {
	defer l.cancel()
	defer time.AfterFunc(l.grace, l.cancel).Stop()
	err := l.Listener.Close()
	<-l.failed
	return err
}

// checkRemote verifies that a certificate names the address that the client connects from, either
// as an IP address or as a DNS name that resolves to it. As in etcd, a certificate with neither
// kind of name is accepted.
func checkRemote(ctx context.Context, cert *x509.Certificate, remote net.Addr) error {
	if len(cert.IPAddresses) == 0 && len(cert.DNSNames) == 0 {
		return nil
	}
	host, _, err := net.SplitHostPort(remote.String())
	if err != nil {
		return err
	}
	if len(cert.IPAddresses) > 0 && cert.VerifyHostname(host) == nil {
		return nil
	}
	if namesHost(ctx, cert.DNSNames, host) {
		return nil
	}
	return fmt.Errorf("tls: %q does not match any of DNSNames %q, IP addresses %v", host, cert.DNSNames, cert.IPAddresses)
}

// namesHost reports whether one of the DNS names refers to the host. All names are matched against
// a reverse lookup of the host. Names without a wildcard are also resolved and compared by address.
func namesHost(ctx context.Context, names []string, host string) bool {
	if len(names) == 0 {
		return false
	}
	ip, err := netip.ParseAddr(host)
	fromLocalhost := err == nil && slices.Contains(localhost.Addresses(), ip.Unmap())
	if fromLocalhost && slices.ContainsFunc(names, localhost.Is) {
		return true
	}
	own, _ := net.DefaultResolver.LookupAddr(ctx, host) // a failed lookup counts as no match
	for _, name := range own {
		name = strings.TrimSuffix(name, ".")
		for _, wanted := range names {
			suffix, wild := strings.CutPrefix(wanted, "*")
			if wanted == name || wild && strings.HasPrefix(suffix, ".") && strings.HasSuffix(name, suffix) {
				return true
			}
		}
	}
	for _, wanted := range names {
		if strings.HasPrefix(wanted, "*.") || localhost.Is(wanted) {
			continue
		}
		addrs, _ := net.DefaultResolver.LookupHost(ctx, wanted) // a failed lookup counts as no match
		if slices.Contains(addrs, host) {
			return true
		}
	}
	return false
}
