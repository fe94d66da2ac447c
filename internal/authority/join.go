package authority

import (
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"kvd/internal/member"
)

// Protocol is what a host that joins offers in its TLS hello, and nothing else.
const Protocol = "kvd-join/1"

// maxRequestBytes is how long a question or an answer may be.
const maxRequestBytes = 64 << 10

// joinRequest is what a host that joins asks, as often as it takes.
type joinRequest struct {
	Secret  []byte    `json:"secret"` // nil: a member asks by its key alone
	Name    string    `json:"name"`
	PeerURL string    `json:"peer-url"`
	Request []byte    `json:"request"` // PKCS #10, signed with the host's own key
	Clock   time.Time `json:"clock"`
	Member  member.ID `json:"member,omitempty"` // whose data the host has; 0: none
	Serves  bool      `json:"serves,omitempty"` // that member has the cluster's certificates in service
	// Certificate is what that member shows others, in PEM.
	Certificate []byte `json:"certificate,omitempty"`
	// DryRun has the request instead of Request if nothing is to be changed. A door that does not know
	// of trials cannot read the question then.
	DryRun []byte `json:"trial,omitempty"`
	// IsRemoved asks whether a member was removed, and nothing else.
	IsRemoved member.ID `json:"inquiry,omitempty"`
}

// JoinResponse is what it is told.
type JoinResponse struct {
	Refused string `json:"refused,omitempty"` // why, and what to do
	Known   bool   `json:"known,omitempty"`   // with Refused: see RefusedError
	// Wait says what has to come first; the same question will do later.
	Wait         string        `json:"wait,omitempty"`
	Certificates *Certificates `json:"certificates,omitempty"`
	Member       member.ID     `json:"member,omitempty"` // which the host is
	Cluster      []Peer        `json:"cluster,omitempty"`
	Votes        bool          `json:"votes,omitempty"`
	// Settings are options that are to be the same on all members, by their names.
	Settings map[string]string `json:"settings,omitempty"`

	Delivery *signedMessage `json:"delivery,omitempty"` // the certificates, for who has asked without a token
	Removed  bool           `json:"removed,omitempty"`  // answers an inquiry
}

// Peer is where a member of the cluster is. No two have the same name.
type Peer struct {
	Name     string   `json:"name"`
	PeerURLs []string `json:"peer-urls"`
}

// RefusedError is what the cluster answers to a host that may not join. Asking again in
// the same way is of no use.
type RefusedError struct {
	Reason string
	Known  bool // the cluster has let the host in before, by the key that it has
}

func (e *RefusedError) Error() string { return e.Reason }

func refused(format string, args ...any) error {
	return &RefusedError{Reason: fmt.Sprintf(format, args...)}
}

// reasonUnreadable refuses what is no question at all.
const reasonUnreadable = "the request cannot be read: do both hosts have the same version of kvd?"

// joiningHost is a host whose question has been read.
type joiningHost struct {
	JoinedHost
	host, port string // of its URL
	key        crypto.PublicKey
	rawKey     []byte // in DER
	clock      time.Time
	memberID   member.ID         // whose data the host has; 0: none
	cert       *x509.Certificate // that this member shows, not verified; nil: none
	serves     bool              // the member has the cluster's certificates in service
	bound      bool              // the request was signed for this connection
	dryRun     bool
	from, to   net.Addr // the ends of the connection
}

// parse reads a question that has come by a connection.
func (q *joinRequest) parse(conn net.Conn) (*joiningHost, error) {
	request, err := x509.ParseCertificateRequest(append(q.Request, q.DryRun...))
	if err != nil || request.CheckSignature() != nil || len(q.Secret) != secretBytes && q.Secret != nil {
		return nil, refused(reasonUnreadable)
	}
	sum := sha256.Sum256(request.RawSubjectPublicKeyInfo)
	a := &joiningHost{
		JoinedHost: JoinedHost{Key: hex.EncodeToString(sum[:]), Name: q.Name, URL: q.PeerURL}, key: request.PublicKey, rawKey: request.RawSubjectPublicKeyInfo,
		clock: q.Clock, memberID: q.Member, serves: q.Serves, dryRun: q.DryRun != nil, from: conn.RemoteAddr(), to: conn.LocalAddr(),
	}
	binding := channelBinding(conn)
	a.bound = binding != "" && request.Subject.SerialNumber == binding
	if cert, err := parseCertificate(q.Certificate); err == nil {
		a.cert = cert
	}
	u, err := url.Parse(q.PeerURL)
	if err != nil || u.Scheme != "https" || u.Port() == "" || u.Hostname() == "" || u.Path != "" {
		return nil, refused("%q is no URL for members: want https://HOST:PORT", q.PeerURL)
	}
	a.host, a.port = u.Hostname(), u.Port()
	if !ValidName(q.Name) && (q.Secret != nil || q.Name != "") { // a member that has never had a leader has none
		return nil, refused("%q is no name for a member", q.Name)
	}
	return a, nil
}

// hosts returns where the host is reached, and from where it comes: members want both in its certificate.
func (a *joiningHost) hosts() []string { return append(ipOf(a.from), a.host) }

func (a *joiningHost) checkClock(now time.Time) error {
	if off := a.clock.Sub(now).Abs(); off > clockSkew {
		return refused("the clocks of the two hosts are %v apart, and certificates end by the clock: set them, for example by systemd-timesyncd", off.Round(time.Second))
	}
	return nil
}

// ValidName reports whether a member can have a name: it stands in initial-cluster, and in
// certificates.
func ValidName(name string) bool {
	return name != "" && len(name) <= 128 && !strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r == '=' || r == ',' || r > '~' })
}

// findMember returns the member that the host is already; nil: none. earlier is what the host
// said when it was let in; nil: it is new.
func (a *joiningHost) findMember(all []member.Member, earlier *JoinedHost) (*member.Member, error) {
	if earlier != nil && (earlier.Name != a.Name || earlier.URL != a.URL) {
		return nil, refused("this host has begun to join as %s at %s: run the command as before, or %s", earlier.Name, earlier.URL, remedyReset)
	}
	at := slices.IndexFunc(all, func(m member.Member) bool { return slices.Contains(m.PeerURLs, a.URL) })
	if at >= 0 && earlier == nil {
		return nil, refused("member %s %s is at %s already: if that was this host, remove it first (kvctl member remove %[1]s)", all[at].ID, all[at].Name, a.URL)
	}
	if a.memberID != 0 && (at < 0 || all[at].ID != a.memberID) {
		return nil, refused("the host has the data of member %s, which the cluster does not have at %s: %s", a.memberID, a.URL, remedyReset)
	}
	for i, m := range all {
		if i != at && m.Name == a.Name {
			return nil, refused("there is a member called %s already, at %s: choose another --name", m.Name, strings.Join(m.PeerURLs, ","))
		}
	}
	if at < 0 {
		return nil, nil
	}
	return &all[at], nil
}

// peersOf returns where all members are, with names that differ.
func peersOf(all []member.Member, self member.ID, own string) (list []Peer) {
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

// asRefusal returns the refusal in an error; nil: it is none.
func asRefusal(err error) *RefusedError {
	var told *RefusedError
	errors.As(err, &told)
	return told
}
