package daemon

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/pki/clientcert"
	"kvd/internal/storage/datadir"
	"kvd/internal/transport/listen"
)

// tlsSides holds the TLS credentials for each kind of connection.
type tlsSides struct {
	clients *tlsFiles // nil if no client port uses TLS
	peers   *tlsFiles
	members *tlsFiles // for a proxy's connections to members; if nil, clients is used
}

// all returns the sides that use TLS.
func (t *tlsSides) all() []*tlsFiles {
	return slices.DeleteFunc([]*tlsFiles{t.clients, t.peers, t.members}, func(f *tlsFiles) bool { return f == nil })
}

// startWatching starts the services that reload the TLS files when they change and that warn of their
// expiry.
func (t *tlsSides) startWatching(s *services, registry prometheus.Registerer) {
	sides := t.all()
	registry.MustRegister(newTLSMetrics(sides))
	s.start("certificate expiry", t.watchExpiry)
	for _, files := range sides {
		s.start(files.side+" credentials", func(ctx context.Context) error {
			return files.Follow(ctx, tlsFilesPoll, func(err error) { files.report(ctx, err) })
		})
	}
}

// watchExpiry warns of expiring certificates immediately and then once a day.
func (t *tlsSides) watchExpiry(ctx context.Context) error {
	for range clock.NowAndEvery(ctx, pki.ExpiryWarningInterval) {
		for _, files := range t.all() {
			files.warn(ctx, time.Now())
		}
	}
	return nil
}

// reload loads the TLS files named in a new configuration.
func (t *tlsSides) reload(ctx context.Context, c *config.Config) {
	t.peers.reload(ctx, c.PeerTLS) // first, because the check of the client files looks at these
	t.clients.reload(ctx, c.ClientTLS)
	t.members.reload(ctx, c.ClientTLS)
}

// tlsCheckPath is the endpoint on the local socket that says whether a reload accepts the TLS files.
const tlsCheckPath = "/kvd/tls-check"

// serveTLSCheck serves tlsCheckPath to the Unix users that may send SIGHUP. It reads the configuration
// itself, so that the result does not depend on whether the signal has been handled yet.
func (p *process) serveTLSCheck(w http.ResponseWriter, r *http.Request) {
	user, known := listen.SystemUserOf(r)
	if !known || user != 0 && int(user) != os.Geteuid() {
		http.Error(w, "only root and the service's user may check the TLS files", http.StatusForbidden)
		return
	}
	c, err := p.configOnDisk()
	if err == nil {
		err = errors.Join(p.tls.clients.check(c.ClientTLS), p.tls.peers.check(c.PeerTLS), p.tls.members.check(c.ClientTLS))
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusConflict)
	}
}

func (p *process) configOnDisk() (*config.Config, error) {
	if p.in.LoadConfig == nil {
		return p.config, nil
	}
	return p.in.LoadConfig()
}

// checkNextStart implements restart.Dependencies.Check. Only the running member can tell that the others
// would reject the peer certificate on disk.
func (p *process) checkNextStart(ctx context.Context) error {
	if c, err := p.configOnDisk(); err == nil && !changesPeerOptions(p.config, c) {
		if err := p.tls.peers.check(c.PeerTLS); errors.Is(err, listen.ErrUnacceptable) {
			return err
		}
	}
	if !p.in.Notifier.Supervised() {
		return nil
	}
	return p.in.CheckUnit(ctx)
}

// changesPeerOptions reports whether a restart applies other peer URLs or rules for peer certificates. The
// running ones then say nothing about the next certificate.
func changesPeerOptions(running, next *config.Config) bool {
	_, options := config.Changes(running, next)
	return slices.ContainsFunc(options, func(option string) bool { return strings.Contains(option, "peer-") })
}

// RejectedTLSFiles asks the running process why a reload rejects its TLS files. It returns "" if the
// process accepts them, and an error if it does not tell.
func RejectedTLSFiles(ctx context.Context, c *config.Config) (reason string, err error) {
	if tlsFileNames(c.ClientTLS) == (listen.Files{}) && tlsFileNames(c.PeerTLS) == (listen.Files{}) {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, validateTimeout)
	defer cancel()
	response, err := apiclient.Transport{}.Get(ctx, "unix:"+c.Listen.Local, tlsCheckPath)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK && response.StatusCode != http.StatusConflict {
		return "", fmt.Errorf("GET %s: %s", tlsCheckPath, response.Status)
	}
	text, err := bounded.ReadAll(response.Body, bounded.FileBytes)
	return string(text), err
}

// symptoms reports rejected TLS files, because the next start has no previous ones to keep.
func (t *tlsSides) symptoms() health.Problems {
	for _, files := range t.all() {
		if files.LoadError() != nil {
			return health.Problems{health.New(health.CheckFailed, "cause", "the "+files.side+" TLS files on disk were rejected")}
		}
	}
	return nil
}

// review closes the open connections whose certificates are no longer accepted.
func (t *tlsSides) review() {
	for _, files := range t.all() {
		files.Review()
	}
}

// statusNote returns the text that the status line shows about TLS, or "" if there is no problem.
func (t *tlsSides) statusNote() (text string) {
	now := time.Now()
	for _, files := range t.all() {
		text += files.statusNote(now)
	}
	return text
}

// tlsLoader loads the TLS files named in a configuration.
type tlsLoader struct {
	config *config.Config
	logger *slog.Logger
	// the ALPN protocol that hosts without a certificate may use on the peer port, or ""
	anonymous  string
	reject     func(cert *x509.Certificate) error // an additional check of remote certificates; may be nil
	managedDir string                             // see tlsFiles
	// presented maps the configured files to the ones that are presented to other members. If it is
	// nil, the configured files are presented.
	presented func(listen.Files) listen.Files
	// presentedToClients is like presented, for the client ports.
	presentedToClients func(listen.Files) listen.Files
	// peerURLs, if not nil, returns the current peer URLs of this member and of the others.
	peerURLs func() (own, others []string)
	// peerCredentials implements listen.Policy.Peers. It is nil for a proxy.
	peerCredentials func() *listen.Credentials
}

// peerURLs implements tlsLoader.peerURLs. It returns nothing until the member is open.
func (m *memberRole) peerURLs() (own, others []string) {
	live := m.info.live.Load()
	if live == nil {
		return nil, nil
	}
	for _, listed := range live.View().Members.Members() {
		if listed.ID == m.opened.ID {
			own = listed.PeerURLs
		} else {
			others = append(others, listed.PeerURLs...)
		}
	}
	return own, others
}

// hosts implements listen.Policy.Hosts.
func (l tlsLoader) hosts() (hosts []string) {
	own, others := l.peerURLs()
	if len(others) == 0 {
		return nil
	}
	for _, text := range own {
		if u, err := url.Parse(text); err == nil && u.Scheme == "https" {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// sources implements listen.Policy.Sources.
func (l tlsLoader) sources(ctx context.Context) []string {
	_, others := l.peerURLs()
	return pki.SourceAddresses(ctx, others)
}

// member loads a member's client and peer credentials.
func (l tlsLoader) member() (t tlsSides, err error) {
	l.peerCredentials = func() *listen.Credentials { return t.peers.Credentials }
	t.clients, err = l.clients(nil)
	if err != nil {
		return t, err
	}
	t.peers, err = l.peers()
	return t, err
}

// proxy loads a proxy's credentials. A proxy presents the same certificate to members as to its
// clients, so the certificate must be suitable for both. If no client port uses TLS, the files are
// used only for the connections to members.
func (l tlsLoader) proxy() (t tlsSides, err error) {
	check := func(file string, cert *x509.Certificate) error {
		if err := l.config.CheckProxyCertificate(file, cert); err != nil {
			return &ConfigError{err}
		}
		return nil
	}
	t.clients, err = l.clients(check)
	if err != nil {
		return t, err
	}
	if names := tlsFileNames(l.config.ClientTLS); t.clients == nil && names != (listen.Files{}) {
		policy := tlsPolicy(l.config, l.config.ClientTLS)
		policy.CheckPresented = check
		t.members, err = newTLSFiles("member", names, nil, policy, l.logger)
		if err != nil {
			return t, err
		}
	}
	t.peers, err = l.peers()
	return t, err
}

// clients loads the credentials for client connections. It returns nil if no client port uses TLS.
// If check is not nil, it decides whether a certificate may be presented.
func (l tlsLoader) clients(check func(file string, cert *x509.Certificate) error) (*tlsFiles, error) {
	c := l.config
	named := slices.Concat(c.Listen.Client, c.Listen.ClientHTTP)
	users := slices.Concat(named, c.Listen.Metrics)
	names, selfSigned, err := l.names("client", c.ClientTLS, named, users)
	if err != nil || !slices.ContainsFunc(users, listen.Secure) {
		return nil, err
	}
	policy := tlsPolicy(c, c.ClientTLS)
	policy.CheckPresented = check
	policy.CheckClient = l.reject
	policy.CheckOpen = l.reject
	// With the built-in CA, close a connection when its certificate expires, because an expired
	// certificate cannot be revoked. Otherwise leave it open: manually managed certificates often
	// all expire unnoticed, and then only the open connections keep the cluster in service.
	policy.EndWithCertificate = l.managedDir != ""
	policy.ReconnectAt = reconnectAt
	// With any other CA, "kvctl status" without --cacert would report itself.
	policy.ReportDistrust = l.managedDir != ""
	policy.Peers = l.peerCredentials
	files, err := newTLSFiles("client", names, l.presentedToClients, policy, l.logger)
	if err != nil {
		return nil, err
	}
	files.selfSigned = selfSigned
	files.managedDir = l.managedDir
	return files, nil
}

// reconnectAt implements listen.Policy.ReconnectAt. Most clients load a renewed certificate only for a new connection.
// After one reconnection, the expiry warnings name only the clients that need a restart.
func reconnectAt(cert *x509.Certificate) time.Time {
	if !clientcert.IsRenewable(cert) {
		return time.Time{}
	}
	return clientcert.PeriodOf(cert).OverdueAt()
}

// peers loads the credentials for connections with other members.
func (l tlsLoader) peers() (*tlsFiles, error) {
	c := l.config
	names, selfSigned, err := l.names("peer", c.PeerTLS, c.Listen.Peer, c.Listen.Peer)
	if err != nil {
		return nil, err
	}
	policy := tlsPolicy(c, c.PeerTLS)
	// A removed member must be able to connect in order to be told of its removal; see
	// managedCertificates.peerHandler. Expiry does not close peer connections, because that would
	// stop the cluster, and a member's key gets a new certificate anyway.
	policy.Anonymous = l.anonymous
	policy.CheckServer = l.reject
	policy.CheckOpen = l.reject
	policy.Mutual = true
	// Self-signed certificates have no trusted issuer, so a member that uses one does not verify
	// its peers.
	policy.SkipVerify = c.PeerTLS.Auto && c.PeerTLS.CertFile == "" && c.PeerTLS.KeyFile == ""
	if domain := c.SRV.Domain; domain != "" && c.PeerTLS.TrustedCAFile == "" {
		policy.ServerName = domain // As in etcd, members found through DNS present certificates for that domain.
	}
	// The built-in CA orders its own changes, and replaces a certificate before the address in it changes.
	if l.peerURLs != nil && l.managedDir == "" {
		policy.Hosts = l.hosts
		if !c.PeerTLS.SkipSANCheck {
			policy.Sources = l.sources
		}
	}
	files, err := newTLSFiles("peer", names, l.presented, policy, l.logger)
	if err != nil {
		return nil, err
	}
	files.selfSigned = selfSigned
	files.managedDir = l.managedDir
	return files, nil
}

// names returns the TLS files of one side, and whether the member generated a self-signed
// certificate for it (auto TLS). Such a certificate lists the hosts of the URLs in the argument
// "named". It is generated only if one of the URLs in the argument "users" needs TLS.
//
// With auto TLS, etcd ignores the options for client certificate authentication. kvd still applies
// them, so an operator who configures both gets both.
func (l tlsLoader) names(side string, c config.Certificates, named, users []url.URL) (f listen.Files, selfSigned bool, err error) {
	f = tlsFileNames(c)
	if !c.Auto {
		return f, false, nil
	}
	if c.CertFile != "" || c.KeyFile != "" {
		l.logger.Warn("ignoring " + side + " auto TLS since certs given")
		return f, false, nil
	}
	if !slices.ContainsFunc(users, listen.Secure) {
		return f, false, nil
	}
	cert, err := listen.SelfSign(filepath.Join(l.config.Member.DataDir, "fixtures", side), named, l.config.TLS.SelfSignedValidity)
	if err != nil {
		return f, false, fmt.Errorf("%s auto TLS: %w", side, datadir.Explain(err))
	}
	log := l.logger.With("cert-file", cert.CertFile, "not-after", cert.NotAfter)
	switch {
	case cert.Generated:
		log.Warn("generated a self-signed certificate for the " + side + " URLs; no other host trusts it yet")
	case cert.NotAfter.Before(time.Now()):
		log.Warn("the certificate for the " + side + " URLs has expired; remove it and its key to have a new one generated")
	default:
		log.Info("using the existing self-signed certificate for the " + side + " URLs")
	}
	f.Cert = cert.CertFile
	f.Key = cert.KeyFile
	return f, true, nil
}

// memberFiles returns the TLS files for a proxy's connections to the members' client ports, or nil.
func (t *tlsSides) memberFiles() *tlsFiles { return cmp.Or(t.members, t.clients) }

// memberTLS returns the TLS configuration for a new connection to a member's client port.
func (t *tlsSides) memberTLS() *tls.Config {
	if files := t.memberFiles(); files != nil {
		return files.Client()
	}
	return &tls.Config{MinVersion: tls.VersionTLS12}
}

// reviewMember returns an error if the member at the other end of an open connection is no longer
// trusted.
func (t *tlsSides) reviewMember(state *tls.ConnectionState) error {
	if files := t.memberFiles(); files != nil {
		return files.ReviewServer(state)
	}
	return nil
}

// clientConfig returns the TLS configuration for a connection to another member's client port or,
// if peer is set, its peer port.
func (t *tlsSides) clientConfig(peer bool) *tls.Config {
	files := t.clients
	if peer {
		files = t.peers
	}
	if files == nil {
		return new(tls.Config)
	}
	return files.Client().Clone()
}
