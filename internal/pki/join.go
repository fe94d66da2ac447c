package pki

import (
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"kvd/internal/state/member"
)

// Protocol is the ALPN name of the join protocol. A joining host offers no other protocol.
const Protocol = "kvd-join/1"

const maxRequestBytes = 64 << 10

// joinRequest is the message that a joining host sends. It is idempotent, and the host repeats it
// until its member is a voter.
type joinRequest struct {
	Secret    []byte    `json:"secret"` // the token's secret; nil if a member authenticates with its key
	Name      string    `json:"name"`
	PeerURL   string    `json:"peer-url"`
	Request   []byte    `json:"request"` // PKCS #10 request, signed with the host's private key
	Clock     time.Time `json:"clock"`
	Member    member.ID `json:"member,omitempty"` // the member whose data the host has, or 0
	IsServing bool      `json:"serves,omitempty"` // that member has loaded certificates from the built-in CA
	// Certificate is that member's peer certificate, in PEM.
	Certificate []byte `json:"certificate,omitempty"`
	// DryRun carries the signing request in place of Request when the server must not change
	// anything. A server that does not support dry runs then sees an empty Request and rejects it.
	DryRun []byte `json:"trial,omitempty"`
	// Preview, together with DryRun, asks for a Preview.
	Preview bool `json:"preview,omitempty"`
	// Replaces is the dead member with the host's name that the user has agreed to remove, or 0.
	Replaces member.ID `json:"replaces,omitempty"`
	// IsRemoved, if set, makes the request ask only whether that member was removed.
	IsRemoved member.ID `json:"inquiry,omitempty"`
	// HasKeys, together with IsRemoved, also asks whether the server has the CA keys in this version or a newer one.
	HasKeys *version `json:"has-keys,omitempty"`
	// Rejoin, if set, replaces all other fields.
	Rejoin *rejoinRequest `json:"rejoin,omitempty"`
}

// JoinResponse is the response of a JoinServer.
type JoinResponse struct {
	Rejected string `json:"refused,omitempty"` // the reason for a rejection, with the remedy
	Known    bool   `json:"known,omitempty"`   // set only with Rejected; see RejectedError
	// Wait describes what must happen before the join can proceed. The client then repeats the
	// request.
	Wait         string           `json:"wait,omitempty"`
	Certificates *Certificates    `json:"certificates,omitempty"`
	Member       member.ID        `json:"member,omitempty"` // the joining host's member ID
	Cluster      []Peer           `json:"cluster,omitempty"`
	IsVoter      bool             `json:"votes,omitempty"`
	ClusterID    member.ClusterID `json:"cluster-id,omitempty"`
	// Settings holds the options that a new host inherits, keyed by name.
	Settings map[string]string `json:"settings,omitempty"`
	// SendsKeys is true if the cluster gives the CA keys to its voters.
	SendsKeys bool `json:"sends-keys,omitempty"`

	Preview  *Preview       `json:"preview,omitempty"`
	Delivery *signedMessage `json:"delivery,omitempty"` // the certificates, if the request had no token
	Removed  bool           `json:"removed,omitempty"`  // the response to IsRemoved
	HasKeys  bool           `json:"has-keys,omitempty"` // the response to HasKeys

	Rejoin json.RawMessage `json:"rejoin,omitempty"` // the response of the RejoinHandler
}

// Peer is the name and address of a member. Names are unique within a response.
type Peer struct {
	Name     string   `json:"name"`
	PeerURLs []string `json:"peer-urls"`
}

// RejectedError is a permanent rejection of a join request. Retrying the same request cannot
// succeed.
type RejectedError struct {
	Reason string
	Known  bool // the cluster has already admitted the host's key
}

func (e *RejectedError) Error() string { return e.Reason }

func rejected(format string, args ...any) error {
	return &RejectedError{Reason: fmt.Sprintf(format, args...)}
}

// reasonUnreadable is the reason for rejecting a malformed request. RejoinCredential.Send matches this
// text across versions, so it must not change.
const reasonUnreadable = "the request cannot be read: do both hosts have the same version of kvd?"

// joiningHost is a parsed joinRequest.
type joiningHost struct {
	JoinedHost
	host, port            string // from the host's peer URL
	key                   crypto.PublicKey
	rawKey                []byte // in DER
	clock                 time.Time
	memberID              member.ID         // the member whose data the host has, or 0
	cert                  *x509.Certificate // that member's peer certificate, not yet verified; may be nil
	chain                 []byte            // cert and its intermediates, in PEM
	isServing             bool              // that member has loaded certificates from the built-in CA
	channelBound          bool              // the signed request includes this connection's channel binding
	dryRun                bool
	preview               bool
	replaces              member.ID
	remoteAddr, localAddr net.Addr // the remote and local addresses of the connection
}

// parse validates a request that arrived on conn.
func (r *joinRequest) parse(conn net.Conn) (*joiningHost, error) {
	request, err := x509.ParseCertificateRequest(append(r.Request, r.DryRun...))
	isSecretMalformed := r.Secret != nil && len(r.Secret) != secretBytes
	if err != nil || CheckRequestSignature(request) != nil || isSecretMalformed {
		return nil, rejected(reasonUnreadable)
	}
	sum := sha256.Sum256(request.RawSubjectPublicKeyInfo)
	host := &joiningHost{
		JoinedHost: JoinedHost{Key: hex.EncodeToString(sum[:]), Name: r.Name, URL: r.PeerURL},
		key:        request.PublicKey,
		rawKey:     request.RawSubjectPublicKeyInfo,
		clock:      r.Clock,
		memberID:   r.Member,
		isServing:  r.IsServing,
		dryRun:     r.DryRun != nil,
		remoteAddr: conn.RemoteAddr(),
		localAddr:  conn.LocalAddr(),
		preview:    r.Preview,
		replaces:   r.Replaces,
	}
	binding := channelBinding(conn)
	host.channelBound = binding != "" && request.Subject.SerialNumber == binding
	if cert, err := parseCertificate(r.Certificate); err == nil {
		host.cert = cert
		host.chain = r.Certificate
	}
	u, err := url.Parse(r.PeerURL)
	if err != nil || u.Scheme != "https" || u.Port() == "" || u.Hostname() == "" || u.Path != "" {
		return nil, rejected("invalid peer URL %q: expected https://HOST:PORT", r.PeerURL)
	}
	host.host, host.port = u.Hostname(), u.Port()
	if !ValidName(r.Name) && (r.Secret != nil || r.Name != "") { // A member has no name until it has seen a leader.
		return nil, rejected("invalid member name %q", r.Name)
	}
	return host, nil
}

// hosts returns the host's source address and its advertised host. Other members require both in
// its certificate.
func (h *joiningHost) hosts() []string { return append(ipOf(h.remoteAddr), h.host) }

func (h *joiningHost) checkClock(now time.Time) error {
	if off := h.clock.Sub(now).Abs(); off > clockSkew {
		return rejected("the clocks of the two hosts are %v apart, and certificate validity depends on the time; "+
			"synchronize them, for example with systemd-timesyncd", off.Round(time.Second))
	}
	return nil
}

// ValidName reports whether a member name can be used in initial-cluster and in certificates.
func ValidName(name string) bool {
	isForbidden := func(r rune) bool { return r <= ' ' || r == '=' || r == ',' || r > '~' }
	return name != "" && len(name) <= 128 && !strings.ContainsFunc(name, isForbidden)
}

// findMember returns the existing member that corresponds to the host, or nil if there is none. It
// rejects a host whose name, URL or data conflicts with the membership. earlier is the record of
// the host's previous request, or nil if this is its first.
func (h *joiningHost) findMember(all []member.Member, earlier *JoinedHost) (*member.Member, error) {
	if earlier != nil && (earlier.Name != h.Name || earlier.URL != h.URL) {
		return nil, rejected("this host has already started to join as %s at %s; "+
			"repeat the command with the same arguments, or %s", earlier.Name, earlier.URL, remedyReset)
	}
	at := slices.IndexFunc(all, func(m member.Member) bool { return slices.Contains(m.PeerURLs, h.URL) })
	if at >= 0 && earlier == nil {
		return nil, rejected("member %s %s already uses %s; if that member ran on this host and has just stopped, "+
			"try again in a few seconds; otherwise remove it first (kvctl member remove %[1]s)",
			all[at].ID, all[at].Name, h.URL)
	}
	if h.memberID != 0 && (at < 0 || all[at].ID != h.memberID) {
		return nil, rejected("the host has the data of member %s, but the cluster has no such member at %s; %s",
			h.memberID, h.URL, remedyReset)
	}
	for i, m := range all {
		if i != at && m.Name == h.Name {
			return nil, rejected("a member named %s already exists at %s; choose a different --name",
				m.Name, strings.Join(m.PeerURLs, ","))
		}
	}
	if at < 0 {
		return nil, nil
	}
	return &all[at], nil
}

// PeersOf returns the addresses of all members. The member with the given ID gets the given name. A
// member with an empty or duplicate name is given its ID as the name.
func PeersOf(all []member.Member, self member.ID, own string) (list []Peer) {
	taken := map[string]bool{own: true}
	for _, m := range all {
		name := m.Name
		switch {
		case m.ID == self:
			name = own
		case name == "" || taken[name]:
			name = m.ID.String()
		}
		taken[name] = true
		list = append(list, Peer{name, m.PeerURLs})
	}
	return list
}

// asRejection returns the RejectedError in err's chain, or nil.
func asRejection(err error) *RejectedError {
	rejection, _ := errors.AsType[*RejectedError](err)
	return rejection
}
