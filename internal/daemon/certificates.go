package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	signing "kvd/internal/authority"
	"kvd/internal/config"
	"kvd/internal/datadir"
	"kvd/internal/listen"
	"kvd/internal/localhost"
	"kvd/internal/member"
	"kvd/internal/replica"
)

// ownCertificates are the certificates of a member whose cluster makes them itself.
type ownCertificates struct {
	m       *memberRole
	host    *signing.Host
	members atomic.Pointer[replica.Replica] // knows who was removed; nil: not yet
	revoked atomic.Pointer[signing.Revoked] // certificates of programs; never nil
	reached atomic.Bool                     // another member has connected to this one
	plain   *plainPeers                     // nil: the port for members speaks TLS alone
}

// openCertificates returns the member's certificates if its cluster looks after them, else nil.
// On a host that signs them they are good from the start, however long it was off.
func openCertificates(m *memberRole) (*ownCertificates, error) {
	dir := m.config.Member.DataDir
	own, named := filepath.Join(dir, signing.TLSDirectory, signing.PeerFile), m.config.PeerTLS.CertFile
	if !hasOwnCertificates(m.config) || m.authority != nil && m.authority.elsewhere() {
		if _, err := os.Stat(own); err == nil && named != own && strings.HasSuffix(named, filepath.Join("/", signing.TLSDirectory, signing.PeerFile)) {
			m.log.Warn("peer-cert-file names the certificate of another data directory, which nobody renews: "+
				"have all options that name a file there name that of this one, and restart the member", "peer-cert-file", named, "renewed", own)
		}
		return nil, nil
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}
	c := &ownCertificates{m: m}
	c.host = &signing.Host{Files: signing.Files{Dir: datadir.Dir{Root: root}}, Reload: c.reload}
	if a := m.authority.keyring.Authority(); a != nil {
		if err := c.host.ReissueExpired(a); err != nil {
			return nil, errors.Join(refuseFile(m.config.Member.DataDir, "renew this member's own certificates", err), root.Close())
		}
	}
	if err := c.readRevoked(); err != nil {
		return nil, errors.Join(refuseFile(m.config.Member.DataDir, "this member's own certificates", err), root.Close())
	}
	if err := c.host.FinishMigration(); err != nil {
		return nil, errors.Join(err, root.Close())
	}
	if c.plain, err = findPlainPeers(m); err != nil {
		return nil, errors.Join(err, root.Close())
	}
	return c, nil
}

// readRevoked reads which certificates of programs are refused.
func (c *ownCertificates) readRevoked() error {
	list, err := c.host.Revoked()
	if err == nil {
		c.revoked.Store(&list)
	}
	return err
}

// shown has the member show others what it has shown before its cluster had an authority, until all
// of them trust that. Guests trust nothing else from the start.
func (c *ownCertificates) shown(f listen.Files) listen.Files {
	dir := filepath.Join(c.m.config.Member.DataDir, signing.TLSDirectory)
	there := func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err == nil
	}
	if there(signing.JoinCertFile) {
		f.GuestCert, f.GuestKey = filepath.Join(dir, signing.JoinCertFile), filepath.Join(dir, signing.KeyFile)
	}
	if there(signing.PreviousCertFile) {
		f.Cert = filepath.Join(dir, signing.PreviousCertFile)
		f.Key = f.Cert
	}
	return f
}

// reload takes the files of TLS into service that are there. Clients whose certificates were revoked
// lose their connections.
func (c *ownCertificates) reload(ctx context.Context) error {
	faults := []error{c.readRevoked()}
	c.m.tls.review() // also if the files have a fault
	for _, side := range c.m.tls.all() {
		faults = append(faults, side.renew(ctx))
	}
	return errors.Join(faults...)
}

// renew looks after this member's certificates, and after those of all members while this host signs them.
func (c *ownCertificates) renew() {
	if c == nil {
		return
	}
	m, keyring := c.m, c.m.authority.keyring
	recovery := &signing.Recovery{
		Fleet: c.fleet(), Keyring: keyring, Known: joinable{m}.Known, Reached: c.reached.Load, Log: m.log,
		URLs: config.URLStrings(m.config.Advertise.Peer),
	}
	m.registry.MustRegister(newAuthorityMetrics(keyring))
	m.services.start("renewing certificates", func(ctx context.Context) error { return keyring.Renew(ctx, c.fleet()) })
	m.services.start("recovering certificates", recovery.Run)
	m.services.start("authority's warnings", m.authority.watch)
}

// routes adds to the port for members what the authority's holders and other hosts ask there.
func (c *ownCertificates) routes(mux *http.ServeMux) {
	c.host.Routes(mux)
	c.m.authority.keyring.Routes(mux)
	c.m.authority.invitationRoutes(mux)
}

// membersChanged ends the connections of members that were removed, and has a holder look at once who is
// to hold the keys. It does not wait.
func (c *ownCertificates) membersChanged() {
	if c == nil {
		return
	}
	c.m.tls.review()
	if a := c.m.authority.keyring.Authority(); a != nil {
		a.Wake()
	}
}

// fleet returns the hosts of all members.
func (c *ownCertificates) fleet() signing.Fleet {
	return signing.Fleet{
		Members: joinable{c.m}.Members, EverMember: c.had, Self: c.m.opened.ID, Host: c.host, Remote: c.m.transport.Client(), ServedCertificate: c.shownBy,
		Sources: signing.SourceAddresses, Move: c.m.api.MoveMember,
	}
}

// had reports whether an ID is or was that of a member of this cluster.
func (c *ownCertificates) had(id member.ID) bool {
	known := c.members.Load()
	if known == nil {
		return true // nobody can tell yet
	}
	members := known.View().Members
	_, is := members.Member(id)
	return is || members.Removed(id)
}

// refuse refuses the certificate of a member that was removed, as its host may be lost, and that of a
// program if it was revoked.
func (c *ownCertificates) refuse(cert *x509.Certificate) error {
	if c.revoked.Load().Has(cert) {
		return fmt.Errorf("the certificate of %s was %w", cert.Subject.CommonName, listen.ErrRevoked)
	}
	id := signing.MemberOf(cert)
	if known := c.members.Load(); id != 0 && known != nil && known.View().Members.Removed(id) {
		return fmt.Errorf("the certificate is of member %s, which was removed from the cluster", id)
	}
	return nil
}

// guard refuses the requests of members that were removed, as etcd does: by that a member which
// was away knows it, and ends.
func (c *ownCertificates) guard(handler http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
			if err := c.refuse(r.TLS.PeerCertificates[0]); err != nil {
				w.Header().Set("X-Server-Version", member.EtcdVersion) // else it takes this for an old member
				status := http.StatusGone                              // for streams
				if r.Method == http.MethodPost {
					status = http.StatusForbidden
				}
				http.Error(w, err.Error(), status)
				return
			}
			if id := signing.MemberOf(r.TLS.PeerCertificates[0]); id != c.m.opened.ID { // kvctl calls as its host
				c.reached.Store(true)
			}
		}
		handler.ServeHTTP(w, r)
	})
}

// shownBy returns the certificate that a member shows on its port for members.
func (c *ownCertificates) shownBy(ctx context.Context, urls []string) (cert *x509.Certificate, err error) {
	ctx, cancel := context.WithTimeout(ctx, askLimit)
	defer cancel()
	config := c.m.tls.peers.Client().Clone()
	verify := config.VerifyConnection
	config.VerifyConnection = func(state tls.ConnectionState) error {
		cert = state.PeerCertificates[0]
		return verify(state)
	}
	for _, text := range urls {
		u, failed := url.Parse(text)
		if err = failed; err != nil {
			continue
		}
		var conn net.Conn
		if conn, err = localhost.DialTLS(ctx, config, "tcp", u.Host); err == nil {
			return cert, conn.Close()
		}
	}
	return nil, err
}
