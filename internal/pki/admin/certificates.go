package admin

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/shell"
	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/parentca"
	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
)

// withCA wraps a handler that needs the CA keys.
func (s *Server) withCA(handle func(*http.Request, *pki.CA) (any, error)) func(*http.Request) (any, error) {
	return func(r *http.Request) (any, error) {
		ca := s.Keyring.CA()
		if ca == nil {
			return nil, s.notSigner(s.otherSigners(r.Context()))
		}
		return handle(r, ca)
	}
}

func (s *Server) policy(r *http.Request) (any, error) {
	signers, policy := s.signers(r.Context())
	if signers == nil {
		return nil, s.notSigner(nil)
	}
	return adminclient.Policy{Signers: string(policy.Signers), Validity: policy.Validity, SignerNames: namesOf(signers)}, nil
}

func (s *Server) setPolicy(r *http.Request, ca *pki.CA) (any, error) {
	var wanted pki.Policy
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 1<<10)).Decode(&wanted); err != nil {
		return nil, err
	}
	if err := ca.SetPolicy(wanted, s.Self); err != nil {
		return nil, err
	}
	policy := ca.Policy()
	s.Logger.Info("updated the CA policy", "signers", policy.Signers, "life", policy.Validity, "by", listen.UserOf(r))
	return policy, nil
}

// rotate returns the progress of a CA rotation. If the request sets Begin, it first starts a
// rotation. If it sets Now, it first forces the next step, even if members are unreachable.
func (s *Server) rotate(r *http.Request, ca *pki.CA) (any, error) {
	var wanted struct{ Begin, Now bool }
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 1<<10)).Decode(&wanted); err != nil {
		return nil, err
	}
	var started bool
	var err error
	switch {
	case wanted.Begin:
		started, err = ca.Rotate()
	case wanted.Now:
		err = ca.ForceStep()
	}
	if err != nil {
		return nil, err
	}
	if wanted.Begin || wanted.Now {
		s.Logger.Info("CA rotation requested", "now", wanted.Now, "by", listen.UserOf(r))
	}
	ctx, cancel := context.WithTimeout(r.Context(), surveyTimeout)
	defer cancel()
	progress, err := s.Fleet().Rotation(ctx, ca, s.Cluster.Known().Members())
	progress.Started = started
	return progress, err
}

// dependents returns the users and clients that a forced rotation would cut off.
func (s *Server) dependents(r *http.Request, ca *pki.CA) (any, error) {
	ctx, cancel := context.WithTimeout(r.Context(), surveyTimeout)
	defer cancel()
	return s.Fleet().Dependents(ctx, ca, s.Cluster.Known().Members())
}

// revoke revokes one client certificate, or all certificates of a user.
func (s *Server) revoke(r *http.Request, ca *pki.CA) (any, error) {
	wait, err := time.ParseDuration(r.URL.Query().Get("wait"))
	if err != nil {
		return nil, fmt.Errorf("the parameter wait: %w", err)
	}
	found, err := ca.Revoke(r.PathValue("name"))
	if err != nil {
		return nil, err
	}
	for _, e := range found {
		s.Logger.Info("revoked a certificate", "of", e.Of, "serial", e.Serial, "by", listen.UserOf(r))
	}
	ctx, cancel := context.WithTimeout(r.Context(), min(wait, surveyTimeout))
	defer cancel()
	pending, err := s.Fleet().AwaitRevocations(ctx, ca, s.Cluster.Known().Members())
	if err != nil {
		return nil, err
	}
	var response []adminclient.Revocation
	for _, e := range found {
		response = append(response, adminclient.Revocation{Entry: e, Pending: namesOf(pending)})
	}
	return response, nil
}

// parentCA returns the signing request for a parent CA, and the signed certificate if there is one.
func (s *Server) parentCA(_ *http.Request, ca *pki.CA) (any, error) {
	return ca.ParentCA()
}

// certify stores the certificate that a parent CA has signed.
func (s *Server) certify(r *http.Request, ca *pki.CA) (any, error) {
	var signed parentca.State
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 64<<10)).Decode(&signed); err != nil {
		return nil, err
	}
	var hosts []string
	for _, m := range s.Cluster.Known().Members() {
		hosts = append(hosts, pki.HostsOf(m)...)
	}
	if err := ca.Certify(signed.Signed, hosts...); err != nil {
		return nil, err
	}
	s.Logger.Info("stored the parent CA's signature of the cluster's CA", "by", listen.UserOf(r))
	return ca.ParentCA()
}

func (s *Server) listCertificates(r *http.Request) (any, error) {
	return s.Fleet().List(r.Context(), s.Keyring.CA())
}

// certificateFiles returns the paths of this member's key, certificates and trust bundles. A caller
// with permission to read those files can use them to authenticate as this host.
func (s *Server) certificateFiles(*http.Request) (any, error) {
	dir, err := filepath.Abs(s.TLSDir)
	return map[string]string{
		"key":             filepath.Join(dir, pki.KeyFile),
		"certificate":     filepath.Join(dir, pki.ClientFile),
		"authorities":     filepath.Join(dir, pki.ClientsCAFile),
		"peerCertificate": filepath.Join(dir, pki.PeerFile),
		"peerAuthorities": filepath.Join(dir, pki.MembersCAFile),
	}, err
}

// signingRequest requests a certificate for a user (User, Validity and Renewable) or for a member (Name and Host).
type signingRequest struct {
	Request   []byte `json:"request"` // PKCS #10
	User      string `json:"user"`
	Validity  string `json:"life"`
	Renewable bool   `json:"renewable"`
	Name      string `json:"name"`
	Host      string `json:"host"`
}

func readSigningRequest(r *http.Request) (body signingRequest, request *x509.CertificateRequest, err error) {
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 64<<10)).Decode(&body); err != nil {
		return body, nil, err
	}
	request, err = x509.ParseCertificateRequest(body.Request)
	if err == nil {
		err = pki.CheckRequestSignature(request)
	}
	return body, request, err
}

func (s *Server) signClient(r *http.Request, ca *pki.CA) (any, error) {
	body, request, err := readSigningRequest(r)
	if err != nil {
		return nil, err
	}
	ttl, err := time.ParseDuration(body.Validity)
	if err != nil {
		return nil, err
	}
	ports, err := s.checkClientPorts(r.Context(), ca)
	if err != nil {
		return nil, err
	}
	sign := ca.SignClient
	if body.Renewable {
		sign = ca.SignRenewableClient
	}
	signed, err := sign(request.PublicKey, body.User, ttl)
	if err != nil {
		return nil, err
	}
	s.Logger.Info("issued a client certificate",
		"user", body.User, "not-after", signed.NotAfter, "renewable", body.Renewable, "by", listen.UserOf(r))
	signed.Ports = ports
	return signed, nil
}

// checkClientPorts returns the client ports that deviate from the CA's state, or an error if every member would
// reject a new certificate.
func (s *Server) checkClientPorts(ctx context.Context, ca *pki.CA) ([]adminclient.ClientPort, error) {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	all := s.Cluster.Known().Members()
	ports := s.Fleet().ClientPorts(ctx, ca, all)
	mayAccept := func(p adminclient.ClientPort) bool { return !p.RejectsIssued }
	if len(ports) == len(all) && !slices.ContainsFunc(ports, mayAccept) {
		return nil, errors.New("no member would accept the certificate, because their trusted-ca-file lacks the built-in CA; " +
			adminclient.PortRemedy)
	}
	return ports, nil
}

// signMember issues certificates for a member that receives them as files, such as an etcd member.
// The member must already be in the cluster, so that its certificates carry its ID and removing it
// invalidates them.
func (s *Server) signMember(r *http.Request, ca *pki.CA) (any, error) {
	body, request, err := readSigningRequest(r)
	if err != nil {
		return nil, err
	}
	// Use the local membership, because a cluster that is waiting for its second member has no
	// quorum.
	all := s.Cluster.Known().Members()
	at := slices.IndexFunc(all, func(m member.Member) bool { return m.Name == body.Name && hasPeerHost(m, body.Host) })
	if at < 0 { // A member has no name until it has started.
		at = slices.IndexFunc(all, func(m member.Member) bool { return !m.Started() && hasPeerHost(m, body.Host) })
	}
	if at < 0 {
		return nil, fmt.Errorf("the cluster has no member %s at %s; "+
			"add it first (kvctl member add %[1]s --peer-urls=https://%[3]s)",
			shell.Quote(body.Name), body.Host, net.JoinHostPort(body.Host, "2380"))
	}
	if body.Name == "" || body.Host == "" {
		return nil, errors.New("a member certificate requires a name and a host")
	}
	signed, err := ca.SignMember(request.PublicKey, pki.Identity{ID: all[at].ID, Name: body.Name, Hosts: []string{body.Host}})
	if err != nil {
		return nil, err
	}
	s.Logger.Info("issued certificates for a member",
		"name", body.Name, "remote-peer-id", all[at].ID.String(), "by", listen.UserOf(r))
	return signed, nil
}

// hasPeerHost reports whether one of a member's peer URLs has the given host.
func hasPeerHost(m member.Member, host string) bool {
	return slices.ContainsFunc(m.PeerURLs, func(text string) bool {
		u, err := url.Parse(text)
		return err == nil && u.Hostname() == host
	})
}
