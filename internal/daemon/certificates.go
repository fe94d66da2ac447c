package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

// managedCertificates holds the state of a member whose certificates the built-in CA issues.
type managedCertificates struct {
	dir       string // the directory of the certificate files
	host      *pki.Host
	sides     *tlsSides                   // the credentials that use the certificates; set by prepare
	members   atomic.Pointer[member.View] // nil until the membership is known
	revoked   atomic.Pointer[pki.Revoked] // revoked client certificates; never nil
	plaintext *plaintextPeers             // nil if the peer port accepts only TLS
}

// warnIfDataDirCopied warns if the data directory has a certificate but the configuration names a
// certificate in another data directory, as happens after the directory is copied.
func warnIfDataDirCopied(c *config.Config, log *slog.Logger) {
	own := filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.PeerFile)
	named := c.PeerTLS.CertFile
	isElsewhere := named != own && strings.HasSuffix(named, filepath.Join("/", pki.TLSDirectory, pki.PeerFile))
	if isElsewhere && vfs.Exists(own) {
		log.Warn("peer-cert-file points into a different data directory, where the certificate is not renewed; "+
			"change all options that point there to this data directory, and restart the member", "peer-cert-file", named, "renewed", own)
	}
}

// openManagedCertificates opens the member's certificates. On a signer it reissues them first if
// they have expired, so they are valid regardless of how long the host was down.
func openManagedCertificates(dataDir string, files pki.Files, keys *pki.CA) (c *managedCertificates, err error) {
	c = &managedCertificates{dir: filepath.Join(dataDir, pki.TLSDirectory)}
	c.host = &pki.Host{Files: files, Reload: c.reload, Uses: c.uses, ClientPort: c.clientPort}
	if keys != nil {
		if err := c.host.ReissueExpired(keys); err != nil {
			return nil, certificatesError(dataDir, "renew this member's certificates", err)
		}
	}
	if err := c.readRevoked(); err != nil {
		return nil, certificatesError(dataDir, "read this member's certificates", err)
	}
	if err := c.host.FinishMigration(); err != nil {
		return nil, err
	}
	c.plaintext, err = findPlaintextPeers(c.dir)
	return c, err
}

// certificatesError is like dataDirError, but adds the remedy for a missing file.
func certificatesError(dataDir, what string, err error) error {
	failure := dataDirError(dataDir, what, err)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w; to obtain new certificates, %s", failure, remedyJoinAgain)
	}
	return failure
}

func (c *managedCertificates) prepare(files *tlsLoader, sides *tlsSides, ports *config.Listen) {
	files.reject = c.reject
	files.presented = c.presented
	files.presentedToClients = c.presentedToClients
	files.managedDir = c.dir
	c.sides = sides
	*ports = c.plaintext.listen(*ports)
}

// readRevoked loads the list of revoked client certificates.
func (c *managedCertificates) readRevoked() error {
	list, err := c.host.Revoked()
	if err == nil {
		c.revoked.Store(&list)
	}
	return err
}

// presented selects the certificates to present during a migration to the built-in CA. Other
// members see the previous certificate until all of them trust the new CA. Joining hosts trust only
// the new CA, so they see a certificate from it.
func (c *managedCertificates) presented(f listen.Files) listen.Files {
	has := func(name string) bool { return vfs.Exists(filepath.Join(c.dir, name)) }
	if has(pki.JoinCertFile) {
		f.AnonymousCert = filepath.Join(c.dir, pki.JoinCertFile)
		f.AnonymousKey = filepath.Join(c.dir, pki.KeyFile)
	}
	if has(pki.PreviousCertFile) {
		f.Cert = filepath.Join(c.dir, pki.PreviousCertFile)
		f.Key = f.Cert
	}
	return f
}

// presentedToClients is like presented, for the client ports. Clients see the previous certificate until the
// rotation ends.
func (c *managedCertificates) presentedToClients(f listen.Files) listen.Files {
	previous, err := c.host.PreviousClient()
	switch {
	case errors.Is(err, fs.ErrNotExist), f.Cert != filepath.Join(c.dir, pki.ClientFile):
	case err != nil: // Loading then fails and names the file, whereas the new certificate would cut off the clients.
		f.Cert = filepath.Join(c.dir, pki.PreviousClientFile)
	default:
		f.Cert = previous.CertFile
		f.Key = previous.KeyFile
	}
	return f
}

// reload loads the current TLS files and closes the connections of clients whose certificates were
// revoked.
func (c *managedCertificates) reload(ctx context.Context) error {
	errs := []error{c.readRevoked()}
	c.sides.review() // Enforce revocations even if the other files are invalid.
	for _, side := range c.sides.all() {
		errs = append(errs, side.renew(ctx))
	}
	return errors.Join(errs...)
}

// uses implements pki.Host.Uses.
func (c *managedCertificates) uses() ([]listen.CertificateUse, time.Duration) {
	if c.sides.clients == nil {
		return nil, math.MaxInt64 // No client port uses TLS.
	}
	return c.sides.clients.Uses()
}

// clientPort implements pki.Host.ClientPort.
func (c *managedCertificates) clientPort() (presented, trusted []*x509.Certificate) {
	if c.sides.clients == nil {
		return nil, nil
	}
	return c.sides.clients.Loaded()
}

// membersChanged records the membership and closes the connections of removed members.
func (c *managedCertificates) membersChanged(v member.View) {
	c.members.Store(&v)
	c.sides.review()
}

// everMember reports whether an ID belongs to a current or removed member of this cluster.
func (c *managedCertificates) everMember(id member.ID) bool {
	members := c.members.Load()
	_, isMember := members.Member(id)
	return isMember || members.Removed(id)
}

// reject returns an error for a revoked client certificate, and for the certificate of a removed
// member, whose host may have been stolen.
func (c *managedCertificates) reject(cert *x509.Certificate) error {
	if c.revoked.Load().Has(cert) {
		return fmt.Errorf("the certificate of %s was %w", cert.Subject.CommonName, listen.ErrRevoked)
	}
	id := pki.MemberOf(cert)
	if known := c.members.Load(); id != 0 && known != nil && known.Removed(id) {
		return fmt.Errorf("the certificate belongs to member %s, which was removed from the cluster", id)
	}
	return nil
}

// peerHandler adds the certificate endpoints to mux and rejects requests from removed members with
// etcd's status codes. From that response, a member that was offline learns of its removal and
// exits. A removed member may only report a split brain.
func (c *managedCertificates) peerHandler(mux *http.ServeMux) http.Handler {
	c.host.Routes(mux)
	return c.plaintext.guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
			err := c.reject(r.TLS.PeerCertificates[0])
			reportsSplit := r.URL.Path == peer.SidePath && !errors.Is(err, listen.ErrRevoked)
			if err != nil && !reportsSplit {
				// Without this header, the caller assumes an outdated member.
				w.Header().Set("X-Server-Version", member.EtcdVersion)
				status := http.StatusGone // for streams
				if r.Method == http.MethodPost {
					status = http.StatusForbidden
				}
				http.Error(w, err.Error(), status)
				return
			}
		}
		mux.ServeHTTP(w, r)
	}))
}

// servedBy returns the certificate that a member presents on its peer port.
func (c *managedCertificates) servedBy(ctx context.Context, urls []string) (cert *x509.Certificate, err error) {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	config := c.sides.peers.Client().Clone()
	verify := config.VerifyConnection
	config.VerifyConnection = func(state tls.ConnectionState) error {
		cert = state.PeerCertificates[0]
		return verify(state)
	}
	for _, text := range urls {
		var u *url.URL
		u, err = url.Parse(text)
		if err != nil {
			continue
		}
		var conn net.Conn
		if conn, err = localhost.DialTLS(ctx, config, "tcp", u.Host); err == nil {
			return cert, conn.Close()
		}
	}
	return nil, err
}

const (
	plaintextInterval = time.Second
	// plaintextGrace is how long members keep accepting plaintext after the last peer URL has
	// changed to https, so that a member that was offline can learn the new URLs.
	plaintextGrace = 5 * time.Second
)

// plaintextPeers lets the peer port accept plaintext in addition to TLS while a cluster migrates to
// TLS, until no member has a plaintext peer URL. Its listen and guard methods accept a nil
// receiver, which means that no migration is in progress.
type plaintextPeers struct {
	file  string          // the marker file, which exists while plaintext is accepted
	ended context.Context // canceled when plaintext is no longer accepted
	end   context.CancelFunc
}

// findPlaintextPeers returns nil unless the marker file of a migration exists in dir.
func findPlaintextPeers(dir string) (*plaintextPeers, error) {
	file := filepath.Join(dir, pki.PlaintextFile)
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	p := &plaintextPeers{file: file}
	p.ended, p.end = context.WithCancel(context.Background())
	return p, nil
}

// listen returns l with a plaintext URL added for each https peer URL.
func (p *plaintextPeers) listen(l config.Listen) config.Listen {
	if p == nil {
		return l
	}
	l.Peer = slices.Clone(l.Peer)
	for _, u := range l.Peer {
		if u.Scheme == "https" {
			l.Peer = append(l.Peer, url.URL{Scheme: "http", Host: u.Host})
		}
	}
	return l
}

// guard rejects plaintext requests once the migration has finished, and cancels those that are
// still running.
func (p *plaintextPeers) guard(handler http.Handler) http.Handler {
	if p == nil {
		return handler
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil {
			if p.ended.Err() != nil {
				http.Error(w, "this peer port requires TLS", http.StatusUpgradeRequired)
				return
			}
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			defer context.AfterFunc(p.ended, cancel)()
			r = r.WithContext(ctx)
		}
		handler.ServeHTTP(w, r)
	})
}

// run waits until all members have https peer URLs, and then stops accepting plaintext.
func (p *plaintextPeers) run(ctx context.Context, known func() pki.Membership, log *slog.Logger) error {
	defer p.end()
	isPlain := func(m member.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.HasPrefix(u, "http://") })
	}
	pause := plaintextInterval
	for {
		if clock.Sleep(ctx, pause) != nil {
			return nil
		}
		allUseTLS := !slices.ContainsFunc(known().Members(), isPlain)
		switch {
		case !allUseTLS:
			pause = plaintextInterval
		case pause != plaintextGrace:
			pause = plaintextGrace
		default:
			log.Info("all members use TLS; the peer port now rejects plaintext connections")
			return os.Remove(p.file)
		}
	}
}
