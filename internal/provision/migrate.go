package provision

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/pemfile"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/state/member"
)

// These are endpoints below /kvd/cluster on the local socket. Their presence shows how far the
// running member has migrated.
const (
	filesEndpoint = "/files"     // served if the member uses certificates from the built-in CA
	caEndpoint    = "/authority" // served if the member holds the built-in CA
)

// migration moves the local member of an existing cluster to certificates from the built-in CA,
// while the cluster keeps serving. "kvd cluster create" creates the CA on the first host, and "kvd
// cluster join" then runs on each other host. The addresses do not change, and existing clients
// keep working until the operator ends the rotation.
type migration struct {
	setup
	managed   bool     // the member already has certificates from a built-in CA, which was lost
	expired   bool     // those certificates have expired, so there is no quorum until others migrate
	plaintext bool     // peer connections do not use TLS
	urls      []string // this member's peer URLs, changed to https
	hosts     []string // the hosts that this member's certificates must name

	settings []config.Setting // the planned settings, without those that clientCAs adds
	// clientCAs are the CAs that the client ports trust, if those ports migrate from the operator's own mutual TLS.
	clientCAs []*x509.Certificate
	// clientObstacle says why the client ports keep the operator's own TLS settings, if they do.
	clientObstacle string
}

// withTLS returns the URLs with http replaced by https.
func withTLS(all []url.URL) (list []string) {
	for _, u := range all {
		if u.Scheme == "http" {
			u.Scheme = "https"
		}
		list = append(list, u.String())
	}
	return list
}

// newMigration plans the changes to the member's configuration. The migration is nil if the
// configuration is invalid at the host's current address.
func newMigration(s setup) (*migration, []error) {
	c, move, err := s.atCurrentAddress()
	if err != nil {
		return nil, []error{err}
	}
	file := s.data.tlsPath
	m := &migration{setup: s, managed: c.PeerTLS.CertFile == file(pki.PeerFile), urls: withTLS(c.Advertise.Peer)}
	m.hosts = pki.HostsOf(member.Member{PeerURLs: m.urls, ClientURLs: config.URLStrings(c.Advertise.Client)})
	if present, err := s.data.host().Read(); m.managed && err == nil {
		m.expired = present.Expired(time.Now())
	}
	m.plaintext = !slices.Equal(m.urls, config.URLStrings(c.Advertise.Peer))
	settings := []config.Setting{
		{Name: "listen-peer-urls", Value: strings.Join(withTLS(c.Listen.Peer), ",")},
		{Name: "initial-advertise-peer-urls", Value: strings.Join(m.urls, ",")},
		{Name: "peer-cert-file", Value: file(pki.PeerFile)},
		{Name: "peer-key-file", Value: file(pki.KeyFile)},
		{Name: "peer-trusted-ca-file", Value: file(pki.MembersCAFile)},
		{Name: "peer-client-cert-auth", Value: "true"},
	}
	switch {
	case c.ClientTLS.CertFile == "" && !c.ClientTLS.Auto:
		plain := config.URLStrings(c.Listen.Client)
		settings = append(settings,
			config.Setting{Name: "listen-client-urls", Value: strings.Join(append(withTLS(c.Listen.Client), plain...), ",")},
			config.Setting{Name: "advertise-client-urls", Value: strings.Join(config.URLStrings(c.Advertise.Client), ",")},
			config.Setting{Name: "client-cert-auth", Value: "true"})
		settings = append(settings, m.clientFileSettings()...)
	case !m.managed:
		m.clientCAs, m.clientObstacle = migratableClientCAs(c.ClientTLS)
	}
	for _, moved := range move {
		if !slices.ContainsFunc(settings, func(other config.Setting) bool { return other.Name == moved.Name }) {
			settings = append(settings, moved)
		}
	}
	m.settings = settings
	return m, append(m.plan(), m.conflicts()...)
}

func (m *migration) plan() []error {
	if m.clientCAs == nil {
		return m.config.plan(m.settings, config.Overwrite)
	}
	return m.config.plan(slices.Concat(m.settings, m.clientFileSettings()), config.Overwrite)
}

func (m *migration) clientFileSettings() []config.Setting {
	return []config.Setting{
		{Name: "cert-file", Value: m.data.tlsPath(pki.ClientFile)},
		{Name: "key-file", Value: m.data.tlsPath(pki.KeyFile)},
		{Name: "trusted-ca-file", Value: m.data.tlsPath(pki.ClientsCAFile)},
	}
}

// migratableClientCAs returns the CAs that the client ports trust, or else why those ports cannot migrate. Every
// member will accept the certificates of these CAs as users, including hosts that join later and have none of this
// host's restrictions.
func migratableClientCAs(c config.Certificates) (cas []*x509.Certificate, obstacle string) {
	switch {
	case c.CertFile == "" || c.TrustedCAFile == "" || !c.ClientCertAuth:
		return nil, "cert-file, trusted-ca-file and client-cert-auth are not all set"
	case c.CRLFile != "" || len(c.AllowedHostnames) > 0 || c.ClientCertFile != "":
		return nil, "client-crl-file, client-cert-allowed-hostname or client-cert-file is set"
	}
	_, pairErr := pemfile.ReadKeyPair(c.CertFile, c.KeyFile)
	cas, err := pemfile.ReadCertificates(c.TrustedCAFile)
	if err := cmp.Or(pairErr, err); err != nil {
		return nil, "this command cannot read the files (" + err.Error() + ")"
	}
	return cas, ""
}

// migrateClientPorts records the certificate that the client ports keep presenting. If the cluster does not trust
// their CAs, it leaves their settings alone, because the new ones would cut off their clients.
func (m *migration) migrateClientPorts(signed *pki.Certificates) error {
	if !signed.TrustsClientsOf(m.clientCAs) {
		m.clientCAs = nil
		m.clientObstacle = "the first host has not migrated all CAs in this host's trusted-ca-file"
		if err := errors.Join(m.plan()...); err != nil {
			return err
		}
	}
	if m.clientObstacle != "" {
		m.Printf("The client port keeps its own TLS settings, because %s.\n"+
			`See "Migrate the client ports manually" in docs/guides/built-in-ca.md.`, m.clientObstacle)
	}
	if m.clientCAs == nil {
		return nil
	}
	return m.data.host().WritePreviousClient(pki.PreviousClient{CertFile: m.config.ClientTLS.CertFile, KeyFile: m.config.ClientTLS.KeyFile})
}

// conflicts returns an error for each peer TLS setting that prevents the migration.
func (m *migration) conflicts() (problems []error) {
	peers := m.config.PeerTLS
	for option, given := range map[string]bool{
		"peer-cert-allowed-cn": len(peers.AllowedCNs) > 0, "peer-cert-allowed-hostname": len(peers.AllowedHostnames) > 0,
		"peer-client-cert-file": peers.ClientCertFile != "",
	} {
		if given {
			problems = append(problems, fmt.Errorf("%s: %s is incompatible with certificates from the built-in CA; "+
				"remove it on all hosts, and restart the members one at a time",
				m.config.Origin(option), option))
		}
	}
	switch {
	case m.plaintext || m.managed:
	case peers.CertFile == "" || peers.TrustedCAFile == "":
		problems = append(problems, errors.New("members use TLS but do not verify each other's certificates against a "+
			"CA (peer-trusted-ca-file), so they cannot migrate to the built-in CA; "+
			"configure verified peer certificates first (docs/guides/tls.md)"))
	default:
		for _, file := range []string{peers.CertFile, peers.KeyFile, peers.TrustedCAFile} {
			if _, err := bounded.ReadFile(file); err != nil {
				problems = append(problems, fmt.Errorf("cannot read the current peer TLS files, "+
					"which stay in use during the migration: %w; "+
					"only the service can read a systemd credential, so configure the file's path instead and restart the member", err))
			}
		}
	}
	slices.SortFunc(problems, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return problems
}

// show prints the configuration changes, or the remaining steps of a dry run. It reports whether the
// plan needs confirmation.
func (m *migration) show(remaining steps) (asks bool) {
	if m.options.DryRun {
		m.showDryRun(remaining)
	} else if m.config.hasChanges() {
		m.showChanges()
	}
	return m.config.hasChanges()
}

// previousTrust returns the CAs that members and clients trust before the migration.
func (m *migration) previousTrust() (pki.PreviousTrust, error) {
	b := pki.PreviousTrust{Plain: m.plaintext}
	for _, ca := range m.clientCAs {
		b.Clients = append(b.Clients, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Raw})...)
	}
	if m.plaintext {
		return b, nil
	}
	var err error
	b.Members, err = pemfile.Read(m.config.PeerTLS.TrustedCAFile)
	if err != nil || !m.managed {
		return b, err
	}
	b.Clients, err = m.data.read(pki.TLSDirectory, pki.ClientsCAFile)
	return b, err
}

// install writes the new certificates and updates the configuration. It also saves the current peer
// certificate, or a marker for plaintext, because the member keeps using that certificate, or
// plaintext, during the migration. Every step is idempotent.
func (m *migration) install(signed *pki.Certificates) error {
	if m.managed {
		if err := m.data.host().Refresh(signed, time.Now()); err != nil {
			return err
		}
		return m.config.commit(replacedComment)
	}
	name := pki.PlaintextFile
	text := []byte("The peer port also accepts plaintext until all members use TLS.\n")
	if !m.plaintext {
		name, text = pki.PreviousCertFile, nil
		for _, file := range []string{m.config.PeerTLS.CertFile, m.config.PeerTLS.KeyFile} {
			part, err := pemfile.Read(file)
			if err != nil {
				return err
			}
			text = append(text, part...)
		}
	}
	if err := m.data.writeTLS(name, text); err != nil {
		return err
	}
	if err := m.data.host().Write(signed); err != nil {
		return err
	}
	if err := m.migrateClientPorts(signed); err != nil {
		return err
	}
	return m.config.commit(replacedComment)
}

// checkRestart fails early, before anything is changed, if the migration would have to restart the
// member while another member is down.
func (m *migration) checkRestart(ctx context.Context, path string) error {
	if m.supervisor.isManual() || m.member.hasEndpoint(ctx, path) {
		return nil
	}
	all, err := m.member.knownMembers(ctx)
	for _, other := range all {
		if !survey.Accepts(ctx, other.PeerURLs...) {
			err = errors.Join(err, fmt.Errorf("member %s at %s is unreachable, and the local member must be restarted; "+
				"start or remove the unreachable member first", other.Name, strings.Join(other.PeerURLs, ",")))
		}
	}
	return err
}

// restart restarts the member under the restart lock, unless it already serves the endpoint at path.
// done is false if the user has to restart the member manually.
func (m *migration) restart(ctx context.Context, path string) (done bool, err error) {
	if m.member.hasEndpoint(ctx, path) {
		return true, nil
	}
	limit := startTimeout
	if m.expired {
		limit = quorumTimeout
	}
	attempted, err := m.supervisor.restart(ctx, m.setup, limit)
	awaitsQuorum := m.expired && errors.Is(err, errStarting)
	if !attempted || (err != nil && !awaitsQuorum) {
		return false, err
	}
	if !m.member.hasEndpoint(ctx, path) {
		return false, errors.New("the member restarted but did not load the new certificates; " +
			"does the unit read " + m.options.ConfigFile + "?")
	}
	return true, nil
}

// planMigrationJoin plans the migration of a running member whose cluster already has the new CA.
func planMigrationJoin(s setup, request *joinRequest) (task, []error) {
	m, problems := newMigration(s)
	if m == nil {
		return task{}, problems
	}
	request.peerURL = m.urls[0]
	return task{
		show: func(ctx context.Context) (bool, error) { return m.showJoin(ctx, request) },
		act:  func(ctx context.Context) error { return m.join(ctx, request) },
	}, problems
}

func (m *migration) joinSteps(ctx context.Context, request *joinRequest) steps {
	return m.remainingSteps(ctx, filesEndpoint, !request.matchesTrustedCA() || !m.hasCertificates())
}

func (m *migration) showJoin(ctx context.Context, request *joinRequest) (asks bool, err error) {
	if err := m.checkRestart(ctx, filesEndpoint); err != nil {
		return false, err
	}
	willPrompt := m.config.hasChanges() && !m.options.Yes
	if willPrompt || m.options.DryRun {
		if err := request.check(ctx, true); err != nil {
			return false, err
		}
	}
	return m.show(m.joinSteps(ctx, request)), nil
}

// join obtains certificates from the cluster's CA and puts them into use.
func (m *migration) join(ctx context.Context, request *joinRequest) error {
	if err := m.checkRestart(ctx, filesEndpoint); err != nil {
		return err
	}
	remaining := m.joinSteps(ctx, request)
	if err := request.open(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, m.options.Wait)
	defer cancel()
	response, err := request.send(ctx)
	if err != nil {
		return request.abandon(err)
	}
	if err := m.install(response.Certificates); err != nil {
		return withRepeatHint(err)
	}
	if done, err := m.restart(ctx, filesEndpoint); err != nil || !done {
		return err
	}
	request.client.IsServing = true
	if _, err := request.poll(ctx, response, isSigned); err != nil {
		return withRepeatHint(err)
	}
	m.reportIfSetUp(remaining)
	m.Printf("This member has taken the cluster's certificates.")
	return nil
}
