package listen

import (
	"cmp"
	"container/list"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// ErrNoCertificate means that a URL requires TLS but no certificate is configured.
var ErrNoCertificate = errors.New("the URL scheme requires TLS; configure both a certificate and a key")

var errNotAllowed = errors.New("client certificate authentication failed")

// Files names the certificates and keys for one side of a member: the client side or the peer side.
// That side uses them to authenticate itself and to verify others. An empty name means that the
// file is not used.
type Files struct {
	Cert, Key             string // presented to clients, and to servers that this member connects to
	ClientCert, ClientKey string // if set, presented to servers instead of Cert
	// TrustedCA holds the CAs that verify clients, and the servers that this member connects to.
	TrustedCA                   string
	CRL                         string // the certificate revocation list
	AnonymousCert, AnonymousKey string // if set, presented to anonymous clients instead of Cert
}

// Policy holds the TLS settings that do not come from files. It does not change while a member
// runs. The zero value does not request a client certificate.
type Policy struct {
	ClientCertAuth   bool // require a client certificate; without a trusted CA, verify it against the system roots
	AllowedCNs       []string
	AllowedHostnames []string
	CipherSuites     []uint16 // empty means Go's default
	MinVersion       uint16   // 0 means TLS 1.2
	MaxVersion       uint16   // 0 means Go's default
	ServerName       string   // the name required in server certificates; defaults to the dialed host
	// Anonymous, if not empty, is an ALPN protocol with which clients may connect without a
	// certificate. Their connections go to a separate listener. See the Anonymous type.
	Anonymous  string
	SkipVerify bool // accept any server certificate, as members with self-signed certificates do
	// CheckClient and CheckServer, if not nil, can reject the peer's certificate after it has been
	// verified.
	CheckClient, CheckServer func(cert *x509.Certificate) error
	// CheckOpen, if not nil, can reject the certificate of an established client connection. See
	// Review.
	CheckOpen func(cert *x509.Certificate) error
	// Mutual means that clients verify this side against the same CAs (see ReviewServer). When
	// those CAs no longer accept the certificate that this side presented, the client will close
	// the connection. This side therefore dismisses the connection first, so that no data in flight
	// is lost.
	Mutual bool
	// EndWithCertificate closes a client's connection when its certificate expires. It also makes
	// Uses remember the certificates of closed connections.
	EndWithCertificate bool
	// ReconnectAt, if not nil, returns an earlier time at which EndWithCertificate closes the connections that
	// are open then, or zero. Later connections last until the certificate expires.
	ReconnectAt func(*x509.Certificate) time.Time
	// ReportDistrust makes FailingClients include the clients that reject this side's certificate.
	ReportDistrust bool
	// CheckPresented, if not nil, can reject the certificate that this member presents to servers.
	// file is the file that contains it.
	CheckPresented func(file string, cert *x509.Certificate) error
	// Hosts, if not nil, returns the hosts at which peers reach this side over TLS. While there are any, a
	// reload keeps a certificate whose replacement the peers would reject. See checkRenewal.
	Hosts func() []string
	// Sources returns the addresses from which this side connects. It is nil if peers do not check them.
	Sources func(context.Context) []string
	// Peers, if not nil, returns the credentials of the peer port, which may use the same CA file. See checkSharedCAs.
	Peers func() *Credentials
}

// Credentials holds the certificates, keys, trusted CAs and revocation lists of one side of a
// member. They are loaded and replaced as a unit. Open connections survive a reload unless the new
// credentials reject their clients. All methods are safe for concurrent use.
type Credentials struct {
	policy  Policy
	current atomic.Pointer[credentialSet] // the credentials in use; never nil
	open    connSet[*conn]                // client connections, which Review checks again
	past    pastUses
	failing failingClients
	grace   time.Duration // see dismissalGrace

	mu      sync.Mutex // serializes reloads
	files   Files      // the configured files
	tried   string     // the fingerprint of the files at the last load attempt
	loadErr atomic.Pointer[error]
}

// credentialSet is the result of loading the files once.
type credentialSet struct {
	server    [HTTP + 1]*tls.Config // indexed by protocol; all nil if there is no certificate
	client    *tls.Config
	anonymous *tls.Certificate    // presented to anonymous clients; nil means the regular certificate
	served    verified            // this side's certificate, if Policy.Mutual is set
	presented []*x509.Certificate // the chain that is presented to servers, if Policy.Mutual is set
	revoked   revocations
	expiries  []Expiry
	// trustedCAs is nil if no CA file is configured. The system roots then apply.
	trustedCAs []*x509.Certificate
}

// NewCredentials loads the files. It returns an error if any of them is missing or invalid, or if
// they do not match each other.
func NewCredentials(files Files, policy Policy) (*Credentials, error) {
	c := &Credentials{policy: policy, grace: dismissalGrace}
	c.past.since = time.Now()
	c.past.last = map[useKey]*list.Element{}
	c.past.newest = map[string]*list.Element{}
	return c, c.Replace(files)
}

// Replace loads the files and atomically replaces the credentials in use. On error, the previous
// credentials stay in use.
func (c *Credentials) Replace(files Files) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.replaceLocked(files)
}

func (c *Credentials) replaceLocked(files Files) error {
	c.files = files
	c.tried = fingerprint(files) // take the fingerprint first, so that a change during the load is detected later
	fresh, err := c.readReplacement(files)
	if err != nil {
		c.loadErr.Store(&err)
		return err
	}
	c.current.Store(fresh)
	c.loadErr.Store(nil)
	c.Review()
	return nil
}

// Check returns the error that Replace would return, and changes nothing.
func (c *Credentials) Check(files Files) error {
	_, err := c.readReplacement(files)
	return err
}

// readReplacement loads the files, and checks that they may replace the credentials in use.
func (c *Credentials) readReplacement(files Files) (*credentialSet, error) {
	fresh, err := c.read(files)
	previous := c.current.Load()
	switch {
	case err != nil, previous == nil, previous.server[Both] == nil:
		return fresh, err
	case fresh.server[Both] == nil:
		return nil, ErrNoCertificate // a reload must not turn TLS off
	}
	return fresh, cmp.Or(c.checkRenewal(previous, fresh, files), c.checkSharedCAs(previous, fresh, files))
}

// Files returns the configured files, which Follow watches.
func (c *Credentials) Files() Files {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.files
}

// LoadError returns the error of the last load attempt, or nil if it succeeded.
func (c *Credentials) LoadError() error {
	if err := c.loadErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Client returns the TLS configuration for outgoing connections. The caller must not modify it, and
// a reload replaces it with a new value. It offers no ALPN protocol, because etcd's peer port
// accepts an offer of HTTP/2 and then speaks HTTP/1.
func (c *Credentials) Client() *tls.Config { return c.current.Load().client }

// Loaded returns the chain that is presented to clients, and the trusted CAs. The caller must not modify them.
func (c *Credentials) Loaded() (presented, trusted []*x509.Certificate) {
	s := c.current.Load()
	if server := s.server[Both]; server != nil {
		presented = chainOf(&server.Certificates[0])
	}
	return presented, s.trustedCAs
}

// hasServerCert reports whether a server certificate is configured.
func (c *Credentials) hasServerCert() bool { return c != nil && c.current.Load().server[Both] != nil }

// read loads the files into a credentialSet.
func (c *Credentials) read(files Files) (*credentialSet, error) {
	s := &credentialSet{}
	serverCert, err := readPair(files.Cert, files.Key)
	if err != nil {
		return nil, err
	}
	clientCert, err := readPair(files.ClientCert, files.ClientKey)
	if err != nil {
		return nil, err
	}
	s.anonymous, err = readPair(files.AnonymousCert, files.AnonymousKey)
	if err != nil {
		return nil, err
	}
	s.addPairExpiry("certificate", files.Cert, serverCert)
	s.addPairExpiry("client certificate", files.ClientCert, clientCert)
	clientCertFile := files.ClientCert
	if clientCert == nil {
		clientCert, clientCertFile = serverCert, files.Cert
	}
	if clientCert != nil && c.policy.CheckPresented != nil {
		if err := c.policy.CheckPresented(clientCertFile, clientCert.Leaf); err != nil {
			return nil, err
		}
	}
	var pool *x509.CertPool
	if files.TrustedCA != "" {
		if pool, err = s.readPool(files.TrustedCA); err != nil {
			return nil, err
		}
	}
	if files.CRL != "" {
		s.revoked, err = s.readRevocations(files.CRL)
		if err != nil {
			return nil, err
		}
	}
	if serverCert != nil && c.policy.Mutual {
		s.served.certs = chainOf(serverCert)
		s.presented = chainOf(clientCert)
		// empty if a different CA issued the certificate
		s.served.chains, _ = s.verify(s.served.certs, x509.ExtKeyUsageServerAuth)
	}
	s.client = c.clientConfig(s, clientCert, pool)
	if serverCert != nil {
		for protocol := range s.server {
			s.server[protocol] = c.serverConfig(s, serverCert, pool, Protocol(protocol))
		}
	}
	return s, nil
}

// base returns the settings that the client and server configurations share.
func (c *Credentials) base() *tls.Config {
	return &tls.Config{
		MinVersion:   max(c.policy.MinVersion, tls.VersionTLS12),
		MaxVersion:   c.policy.MaxVersion,
		CipherSuites: c.policy.CipherSuites,
	}
}

// serverConfig returns a new server configuration. It has its own session ticket keys, so a session
// established before a reload cannot be resumed.
func (c *Credentials) serverConfig(s *credentialSet, serverCert *tls.Certificate, pool *x509.CertPool, protocol Protocol) *tls.Config {
	config := c.base()
	config.Certificates = []tls.Certificate{*serverCert}
	switch protocol {
	case Both:
		config.NextProtos = []string{"h2", "http/1.1"} // the server's order takes precedence
		config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) { return c.configForClient(s, hello) }
	case GRPC:
		config.NextProtos = []string{"h2"}
	case HTTP:
		config.NextProtos = []string{"http/1.1"}
	}
	if pool != nil || c.policy.ClientCertAuth {
		config.ClientAuth = tls.RequireAndVerifyClientCert
		config.ClientCAs = pool
	}
	config.VerifyConnection = func(state tls.ConnectionState) error { return c.checkPeer(s, state, c.policy.CheckClient) }
	if protocol == HTTP && c.policy.Anonymous != "" {
		admitAnonymous(config, c.policy.Anonymous, s.anonymous)
	}
	return config
}

// configForClient returns the configuration for a client that offers both HTTP/2 and HTTP/1, as browsers,
// curl and reverse proxies do. As with etcd, such a client gets HTTP/2 and may use it for gRPC or
// any other request. It gets HTTP/1 if it supports no cipher suite that HTTP/2 allows.
func (c *Credentials) configForClient(s *credentialSet, hello *tls.ClientHelloInfo) (*tls.Config, error) {
	if !slices.Contains(hello.SupportedProtos, "h2") || !slices.Contains(hello.SupportedProtos, "http/1.1") {
		return nil, nil
	}
	if !c.sharesHTTP2Suite(hello) {
		return s.server[HTTP], nil
	}
	connOf(hello.Conn).offers.http1 = true
	return nil, nil
}

// sharesHTTP2Suite reports whether the client and this server share a cipher suite that HTTP/2 allows.
func (c *Credentials) sharesHTTP2Suite(hello *tls.ClientHelloInfo) bool {
	allowsTLS13 := c.policy.MaxVersion == 0 || c.policy.MaxVersion >= tls.VersionTLS13
	if allowsTLS13 && slices.Contains(hello.SupportedVersions, tls.VersionTLS13) {
		return true
	}
	return slices.ContainsFunc(tls.CipherSuites(), func(suite *tls.CipherSuite) bool {
		usable := slices.Contains(suite.SupportedVersions, tls.VersionTLS12) && allowedForHTTP2(suite.Name)
		offered := slices.Contains(hello.CipherSuites, suite.ID)
		configured := len(c.policy.CipherSuites) == 0 || slices.Contains(c.policy.CipherSuites, suite.ID)
		return usable && offered && configured
	})
}

func (c *Credentials) clientConfig(s *credentialSet, clientCert *tls.Certificate, pool *x509.CertPool) *tls.Config {
	config := c.base()
	config.ServerName = c.policy.ServerName
	config.InsecureSkipVerify = c.policy.SkipVerify
	config.RootCAs = pool
	if clientCert != nil { // as in etcd, present the certificate even if the server does not list its CA, and let the server decide
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return clientCert, nil }
	}
	if !c.policy.SkipVerify {
		config.VerifyConnection = func(state tls.ConnectionState) error { return c.checkPeer(s, state, c.policy.CheckServer) }
	}
	return config
}

// checkPeer checks the peer's certificates after chain verification. It also runs for resumed
// sessions.
func (c *Credentials) checkPeer(s *credentialSet, state tls.ConnectionState, check func(*x509.Certificate) error) error {
	if err := s.checkCerts(state.PeerCertificates, check); err != nil || len(state.PeerCertificates) == 0 {
		return err
	}
	if len(c.policy.AllowedCNs) == 0 && len(c.policy.AllowedHostnames) == 0 {
		return nil
	}
	for _, chain := range state.VerifiedChains {
		if len(chain) > 0 && c.allowed(chain[0]) {
			return nil
		}
	}
	return errNotAllowed
}

// allowed reports whether a certificate has one of the allowed common names or host names.
func (c *Credentials) allowed(cert *x509.Certificate) bool {
	return slices.Contains(c.policy.AllowedCNs, cert.Subject.CommonName) ||
		slices.ContainsFunc(c.policy.AllowedHostnames, func(host string) bool { return cert.VerifyHostname(host) == nil })
}
