package daemon

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/api"
	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/pki/admin"
	"kvd/internal/pki/clientcert"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
)

// certManager manages a member's certificates. The methods are listed in the order in which they
// are first called.
type certManager interface {
	// prepare adjusts how the TLS files are loaded and which ports are opened. The caller later
	// stores the loaded credentials in *sides. It returns the listener for joining hosts, or nil if
	// hosts cannot join through this member.
	prepare(files *tlsLoader, sides *tlsSides, ports *config.Listen) *listen.Anonymous
	connect(self member.ID, cluster caCluster, peers *peer.Client)
	// membersChanged reports a new membership. It does not block.
	membersChanged(member.View)
	// peerHandler returns the handler for the peer port. It may add routes to the mux and wrap it.
	peerHandler(mux *http.ServeMux) http.Handler
	start(*services, prometheus.Registerer, *autorejoin.Helper, *peer.Locator)
	// clientRoutes returns additional handlers for the client ports, by pattern.
	clientRoutes() map[string]http.HandlerFunc
	// obstacle implements peer.LocatorOptions.Obstacle.
	obstacle() (reason string, asClone bool)
	endpoints() []localEndpoint
	// revokeUser implements api.Dependencies.RevokeUser.
	revokeUser(ctx context.Context, user string) error
	// lacksCAKeys returns the value of rolling.Role.LacksCAKeys.
	lacksCAKeys() bool
	// stopped reports the final membership of a member whose services have stopped.
	stopped(context.Context, member.View)
}

// manualCertificates is the certManager for certificates that an administrator manages. It does
// nothing.
type manualCertificates struct{}

func (manualCertificates) prepare(*tlsLoader, *tlsSides, *config.Listen) *listen.Anonymous {
	return nil
}
func (manualCertificates) connect(member.ID, caCluster, *peer.Client) {}
func (manualCertificates) membersChanged(member.View)                 {}
func (manualCertificates) peerHandler(mux *http.ServeMux) http.Handler {
	return mux
}

func (manualCertificates) start(*services, prometheus.Registerer, *autorejoin.Helper, *peer.Locator) {
}
func (manualCertificates) clientRoutes() map[string]http.HandlerFunc { return nil }
func (manualCertificates) obstacle() (string, bool)                  { return "", false }
func (manualCertificates) endpoints() []localEndpoint                { return nil }
func (manualCertificates) revokeUser(context.Context, string) error  { return nil }
func (manualCertificates) lacksCAKeys() bool                         { return false }
func (manualCertificates) stopped(context.Context, member.View)      {}

// builtinCA is the certManager of a cluster that "kvd cluster create" set up. It connects packages
// pki and admin to the member. The member may gain or lose the CA keys while it runs.
type builtinCA struct {
	config    *config.Config
	logger    *slog.Logger
	keyring   *pki.Keyring
	tokens    *pki.TokenStore
	anonymous *listen.Anonymous
	managed   *managedCertificates // nil if this member's certificates come from another CA

	// Set by connect.
	self    member.ID
	cluster caCluster
	peers   *peer.Client
	admin   *admin.Server

	recovery *pki.Recovery // set by start; nil if managed is nil
}

// hasManagedCertificates reports whether the member is configured to present the certificates that
// the built-in CA issues.
func hasManagedCertificates(c *config.Config) bool {
	return c.PeerTLS.CertFile == filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.PeerFile)
}

// certifiedMember returns the function that reads the member ID in a peer certificate, or nil if the
// built-in CA does not issue those certificates.
func certifiedMember(c *config.Config) func(*x509.Certificate) member.ID {
	if !hasManagedCertificates(c) {
		return nil
	}
	return pki.MemberOf
}

// openCertificates returns the certManager for a configuration. If the cluster has a built-in CA,
// it opens the keyring, which loads the CA keys if this host has them.
func openCertificates(c *config.Config, log *slog.Logger) (_ certManager, err error) {
	warnIfDataDirCopied(c, log)
	root, err := os.OpenRoot(c.Member.DataDir)
	if errors.Is(err, fs.ErrNotExist) && !hasManagedCertificates(c) {
		return manualCertificates{}, nil
	}
	if err != nil {
		return nil, err
	}
	files := pki.Files{Dir: datadir.Dir{Root: root}}
	if !pki.Exists(files) && !hasManagedCertificates(c) {
		return manualCertificates{}, root.Close()
	}
	defer func() {
		if err != nil {
			root.Close()
		}
	}()
	withSecret := files
	if path, err := systemd.CredentialPath("credential:"+pki.Credential, os.Getenv); err == nil {
		withSecret.Secret, err = bounded.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	a := &builtinCA{config: c, logger: log, tokens: pki.NewTokenStore(withSecret), anonymous: listen.NewAnonymous()}
	a.keyring, err = pki.OpenKeyring(withSecret, log)
	if err != nil {
		return nil, dataDirError(c.Member.DataDir, "open the cluster's CA", err)
	}
	if hasManagedCertificates(c) && !a.keyring.External() {
		a.managed, err = openManagedCertificates(c.Member.DataDir, files, a.keyring.CA())
	}
	return a, err
}

func (c *builtinCA) prepare(files *tlsLoader, sides *tlsSides, ports *config.Listen) *listen.Anonymous {
	files.anonymous = pki.Protocol
	if c.managed != nil {
		c.managed.prepare(files, sides, ports)
	}
	return c.anonymous
}

func (c *builtinCA) connect(self member.ID, cluster caCluster, peers *peer.Client) {
	c.self = self
	c.cluster = cluster
	c.peers = peers
	c.admin = &admin.Server{
		Keyring: c.keyring, Tokens: c.tokens, Cluster: cluster, Self: self, Remote: peers,
		PeerURLs: c.config.Advertise.Peer, Logger: c.logger, Fleet: c.fleet,
		Users: func() admin.Users { return cluster.replica.View().Users },
	}
	if c.managed != nil {
		c.admin.TLSDir = c.managed.dir
		c.admin.InUse = c.managed.host.InUse
	}
}

// membersChanged also wakes the CA, if this member is a signer, so that it chooses the signers
// again.
func (c *builtinCA) membersChanged(v member.View) {
	if c.managed == nil {
		return
	}
	c.managed.membersChanged(v)
	if a := c.keyring.CA(); a != nil {
		a.Wake()
	}
}

// peerHandler adds the CA's peer endpoints and rejects requests from removed members.
func (c *builtinCA) peerHandler(mux *http.ServeMux) http.Handler {
	if c.managed == nil {
		return mux
	}
	c.keyring.Routes(mux)
	c.admin.PeerRoutes(mux)
	return c.managed.peerHandler(mux)
}

// start starts the join server and the recovery of this member's certificates. It also starts the
// renewal of all members' certificates, which is active while this member is a signer.
func (c *builtinCA) start(s *services, registry prometheus.Registerer, rejoins *autorejoin.Helper, locator *peer.Locator) {
	joins := pki.NewJoinServer(c.keyring, c.tokens, c.cluster, c.logger)
	joins.Restored = c.cluster.origin.HasData()
	if rejoins != nil {
		joins.Rejoins = rejoins.ServeCredential
	}
	s.start("join server", func(ctx context.Context) error { return joins.Serve(ctx, c.anonymous) })
	if c.managed == nil {
		return
	}
	if plain := c.managed.plaintext; plain != nil {
		s.start("peer TLS migration", func(ctx context.Context) error { return plain.run(ctx, c.cluster.Known, c.logger) })
	}
	c.recovery = &pki.Recovery{
		Fleet: *c.fleet(), Keyring: c.keyring, Known: c.cluster.Known, Locator: locator, Logger: c.logger,
		URLs: config.URLStrings(c.config.Advertise.Peer),
	}
	registry.MustRegister(admin.NewCollector(c.admin))
	s.start("certificate renewal", func(ctx context.Context) error { return c.keyring.Renew(ctx, *c.fleet()) })
	s.start("certificate recovery", c.recovery.Run)
	s.start("CA monitor", c.admin.Monitor)
}

func (c *builtinCA) clientRoutes() map[string]http.HandlerFunc {
	if c.managed == nil {
		return nil
	}
	return map[string]http.HandlerFunc{"POST " + clientcert.RenewalPath: c.admin.ServeRenewal}
}

func (c *builtinCA) obstacle() (string, bool) {
	if c.recovery == nil {
		return "", false
	}
	return c.recovery.Denial()
}

func (c *builtinCA) revokeUser(ctx context.Context, user string) error {
	if c.managed == nil {
		return nil
	}
	revoked, err := c.fleet().RevokeUser(ctx, c.keyring, c.cluster.Known().Members(), user)
	if len(revoked) > 0 {
		c.logger.Info("revoked the certificates of a deleted user", "user", user, "serials", slices.Sorted(maps.Keys(revoked)))
	}
	return err
}

func (c *builtinCA) lacksCAKeys() bool { return c.managed != nil && c.keyring.CA() == nil }

// stopped deletes the CA keys if this member has applied its own removal. A peer's report of the removal is
// not enough, because it can come from a recovery that is later given up.
func (c *builtinCA) stopped(ctx context.Context, v member.View) {
	if c.managed == nil || !v.Removed(c.self) {
		return
	}
	if err := c.keyring.Retire(ctx, c.self, v.Members()); err != nil {
		c.logger.Error("failed to delete the CA keys of this removed member", "error", err)
	}
}

// fleet returns access to the certificates of all members.
func (c *builtinCA) fleet() *pki.Fleet {
	return &pki.Fleet{
		Members: c.cluster.Members, EverMember: c.managed.everMember, Self: c.self, Host: c.managed.host, Remote: c.peers,
		ServedCertificate: c.managed.servedBy, Sources: pki.SourceAddresses, Move: c.cluster.Move,
	}
}

// dataDirError returns the startup error for a problem with a file in the data directory. It
// resolves a relative path in err against dataDir.
func dataDirError(dataDir, what string, err error) error {
	if file := (*fs.PathError)(nil); errors.As(err, &file) {
		if !filepath.IsAbs(file.Path) {
			file = &fs.PathError{Op: file.Op, Path: filepath.Join(dataDir, file.Path), Err: file.Err}
		}
		err = datadir.Explain(file)
	}
	return asConfigError(fmt.Errorf("%s: %w", what, err))
}

// caCluster gives the built-in CA access to the cluster's membership.
type caCluster struct {
	api.Membership
	*survey.Surveyor
	replica *replica.Replica
	api     *api.Server
	config  *config.Config
	origin  member.Position
}

// Members implements pki.Cluster.
func (c caCluster) Members(ctx context.Context) ([]member.Member, error) {
	if err := c.replica.Barrier(ctx); err != nil {
		return nil, err
	}
	return c.replica.View().Members.Members(), nil
}

// ID implements pki.Cluster.
func (c caCluster) ID() member.ClusterID { return c.Surveyor.Cluster }

// Known implements pki.Cluster.
func (c caCluster) Known() pki.Membership { return c.replica.View().Members }

// Settings implements pki.Cluster.
func (c caCluster) Settings() map[string]string { return c.config.Shared() }

// Move changes a member's peer URLs. See pki.Fleet.
func (c caCluster) Move(ctx context.Context, id member.ID, urls []string) error {
	return c.api.MoveMember(ctx, id, urls)
}
