// Package admin serves the admin API of the built-in CA: join tokens, issuing and revoking certificates, the policy
// and CA rotation. It also renews client certificates, and provides the CA's warnings and metrics.
//
// The daemon mounts the endpoints on a member's local socket and authorizes the callers. Package adminclient is the
// client.
package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
)

// surveyTimeout limits how long an admin request waits for other members.
const surveyTimeout = 2 * time.Second

// Server implements the admin API on one member. The member may gain or lose the CA keys while it runs, so every
// handler looks them up in Keyring. The fields must not change once the server handles requests.
type Server struct {
	Keyring  *pki.Keyring
	Tokens   *pki.TokenStore
	Cluster  pki.Cluster
	Self     member.ID
	Remote   pki.Remote
	PeerURLs []url.URL // this member's advertised peer URLs, to which its join tokens point
	Logger   *slog.Logger

	// TLSDir is the directory of this member's certificates. It is empty if the built-in CA does not issue them.
	TLSDir string
	// Fleet returns access to the certificates of all members. It is called only if TLSDir is set.
	Fleet func() *pki.Fleet
	// InUse is pki.Host.InUse. It is called only if TLSDir is set.
	InUse func() []adminclient.Use
	// Users returns this member's view of the users.
	Users func() Users

	renewals renewalCounter
}

// Users is the part of auth.View that the server needs.
type Users interface {
	Enabled() bool // authentication is enabled
	Exists(name string) bool
}

// An Endpoint is one route of the admin API.
type Endpoint struct {
	Pattern  string // for http.ServeMux
	ReadOnly bool
	// Handle returns the response, which the caller encodes as JSON.
	Handle func(*http.Request) (any, error)
}

// Endpoints returns the routes for the local socket. The handlers do not authorize requests; the caller must.
func (s *Server) Endpoints() []Endpoint {
	const read, write = true, false
	all := []Endpoint{
		{"GET /kvd/cluster/invitations", read, s.listTokens},
		{"POST /kvd/cluster/invitations", write, s.createToken},
		{"DELETE /kvd/cluster/invitations/{id}", write, s.revokeToken},
	}
	builtIn := []Endpoint{
		{"GET /kvd/cluster/certificates", read, s.listCertificates},
		{"POST /kvd/cluster/certificates/client", write, s.withCA(s.signClient)},
		{"POST /kvd/cluster/certificates/member", write, s.withCA(s.signMember)},
		{"DELETE /kvd/cluster/certificates/{name}", write, s.withCA(s.revoke)},
		{"GET /kvd/cluster/policy", read, s.policy},
		{"PUT /kvd/cluster/policy", write, s.withCA(s.setPolicy)},
		{"POST /kvd/cluster/rotation", write, s.withCA(s.rotate)},
		{"GET /kvd/cluster/rotation/dependents", read, s.withCA(s.dependents)},
		{"GET /kvd/cluster/authority", read, s.withCA(s.parentCA)},
		{"PUT /kvd/cluster/authority", write, s.withCA(s.certify)},
	}
	switch {
	case s.TLSDir != "":
		all = append(all, builtIn...)
		all = append(all, Endpoint{"GET /kvd/cluster/files", read, s.certificateFiles})
	case s.Keyring.External():
		for _, e := range builtIn {
			e.Handle = func(*http.Request) (any, error) { return nil, pki.ErrExternal }
			all = append(all, e)
		}
	}
	return all
}

// signers returns the members that can sign and that respond within surveyTimeout, and their
// policy.
func (s *Server) signers(ctx context.Context) ([]member.Member, pki.Policy) {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	fleet := pki.Fleet{Self: s.Self, Remote: s.Remote}
	return fleet.Signers(ctx, s.Cluster.Known().Members(), s.Keyring)
}

// otherSigners is like signers, but omits this member. It returns nil if there are no others.
func (s *Server) otherSigners(ctx context.Context) (others []member.Member) {
	all, _ := s.signers(ctx)
	for _, m := range all {
		if m.ID != s.Self {
			others = append(others, m)
		}
	}
	return others
}

// ErrNotSigner means that a request needs the CA keys and this member does not have them.
var ErrNotSigner = errors.New("this host does not hold the CA keys")

// notSigner returns ErrNotSigner, wrapped with the members to use instead.
func (s *Server) notSigner(signers []member.Member) error {
	remedy := "no member with the CA keys is reachable; start one; " +
		`if all are lost, see "kvd cluster create --new-authority"`
	if signers != nil {
		names := namesOf(signers)
		slices.Sort(names)
		remedy = "run the command where a signer runs: on " + strings.Join(names, " or ")
	}
	if err := s.Keyring.Locked(); err != nil {
		return fmt.Errorf("%w (%w): %s", ErrNotSigner, err, remedy)
	}
	return fmt.Errorf("%w: %s", ErrNotSigner, remedy)
}

func namesOf(all []member.Member) []string {
	names := []string{}
	for _, m := range all {
		names = append(names, cmp.Or(m.Name, m.ID.String()))
	}
	return names
}
