// Package pki implements the built-in certificate authority (CA), with which a cluster issues its
// own certificates.
//
//   - [CA] holds the CA keys and issues certificates. A member that has the keys is called a
//     signer.
//   - [Keyring] holds a member's CA, which other signers can install or delete.
//   - [Host] manages one member's certificate files.
//   - [Renewal] runs on each signer. It renews member certificates, replicates the keys and drives
//     CA rotation.
//   - [Recovery] runs on each member and obtains new certificates when the member's own are not
//     valid.
//   - [JoinServer] and [JoinClient] let a host join the cluster with a join token.
//
// Package admin serves the admin API, package adminclient calls it, and package parentca chains the
// CA to a parent CA. DESIGN.md describes the trust model and the protocols.
package pki

import (
	"cmp"
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
)

// Directory is the subdirectory of the data directory that holds the CA keys.
const Directory = "authority"

const (
	caValidity = 10 * 365 * 24 * time.Hour
	// DefaultValidity is the validity period of member certificates, unless the policy sets
	// another.
	DefaultValidity = 90 * 24 * time.Hour
	// backdating is how far a CA's NotBefore lies before its creation. The CA thus stays valid if
	// it was created while the clock was ahead and the clock is later corrected.
	backdating = caValidity
	// clockSkew is the largest tolerated difference between the clocks of two hosts.
	clockSkew = time.Minute
)

// The purposes of the two CAs.
const (
	members = "members"
	clients = "clients"
)

// Files gives access to the data directory that holds a member's certificates and, on a signer, the
// CA keys.
type Files struct {
	datadir.Dir
	// Secret is used to seal (encrypt) the CA's private keys on disk. If it is nil, they are stored
	// unencrypted.
	Secret []byte
}

// CA is one signer's copy of the cluster's built-in certificate authority. It issues member and
// client certificates, records and revokes client certificates, and holds the state of a CA
// rotation. It is safe for concurrent use.
//
// A CA consists of two independent lists of CA certificates. The members CA issues the certificates
// for the peer port, and the clients CA issues those for the client port and for clients. With a
// single CA, any client could authenticate as a Raft peer.
//
// # State
//
// The CA certificates, their keys, the rotation step and the policy form one immutable keys value,
// which is stored in KeysFile. Readers call CA.current to take a snapshot. Every change goes
// through CA.update, which edits a copy, writes it to disk and only then publishes it. The pointer
// therefore identifies a state: comparing pointers tells whether the keys have changed since a
// snapshot was taken.
//
// The records of client certificates are separate files. They only ever gain information, so they
// need no version and can be merged in any order.
//
// # Replication
//
// None of this state is in the Raft log, where it would reach every member. Instead, each signer
// has its own CA and runs its own Renewal, and no signer is elected to lead. Signers compare the
// versions of their keys, and the newest copy replaces the others. See the version type for the
// order, and Step for the states of a rotation.
//
// # Lifecycle
//
// Open creates a CA from the keys on disk, and a Keyring creates one when another signer sends it
// the keys. The Keyring owns the CA. When the member stops being a signer, deleteKeys removes
// KeysFile and closes the channel CA.deleted. From then on Renewal stops, update returns
// errKeysDeleted, and the Keyring no longer returns this CA.
//
// # Invariants
//
//   - The keys in memory are never newer than those on disk, so a crash cannot lose a CA that has
//     issued a certificate.
//   - Renewal never delivers certificates from older keys after certificates from newer keys,
//     because the keys cannot change during a delivery.
//   - The lock order is delivering, then mu.
type CA struct {
	files Files
	now   func() time.Time

	// delivering is held while Renewal sends certificates to a member, and while the keys change.
	delivering sync.Mutex
	deleted    chan struct{} // closed when the keys have been deleted

	issuedMu sync.Mutex                              // serializes writes of issued-certificate records
	issued   atomic.Pointer[map[string]issuedRecord] // the records that need not be read again; immutable

	mu        sync.Mutex    // guards the fields below
	keys      *keys         // immutable; replaced by update
	confirmed *keys         // the latest keys of a rotation that all members are known to have loaded
	finishing bool          // the old CA is dropped, but no pass has updated the members since
	waiting   delay         // what the rotation is waiting for
	changed   chan struct{} // wakes Renewal; buffers one signal
}

// Create creates the CAs of a new cluster in a data directory. It does nothing if KeysFile already
// exists.
func Create(files Files, now time.Time) error {
	return newKeys(now).create(files, PreviousTrust{}, now)
}

// Open reads the keys in a data directory. It returns an error that matches fs.ErrNotExist if there
// are none.
func Open(files Files) (*CA, error) {
	k, err := readKeys(files)
	if err != nil {
		return nil, err
	}
	if k.locked() {
		return nil, errSealed
	}
	if files.Secret != nil { // Seal keys that were written before the secret was configured.
		if err := k.write(files); err != nil {
			return nil, err
		}
	}
	return newCA(files, k, time.Now), nil
}

func newCA(files Files, k *keys, now func() time.Time) *CA {
	return &CA{files: files, now: now, keys: k, changed: make(chan struct{}, 1), deleted: make(chan struct{})}
}

func (a *CA) current() *keys {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.keys
}

// update applies edit to a copy of the keys while holding mu. If edit changes the copy, update
// writes it to disk, replaces the keys in memory and wakes Renewal.
func (a *CA) update(edit func(*keys) error) error {
	a.delivering.Lock()
	defer a.delivering.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isDeleted() {
		return errKeysDeleted
	}
	next := *a.keys
	next.members = slices.Clone(next.members)
	next.clients = slices.Clone(next.clients)
	if err := edit(&next); err != nil || next.version() == a.keys.version() {
		return err
	}
	if err := next.write(a.files); err != nil {
		return err
	}
	a.keys = &next
	a.waiting = delay{}
	a.Wake()
	return nil
}

// Wake makes Renewal start a pass immediately.
func (a *CA) Wake() {
	select {
	case a.changed <- struct{}{}:
	default: // A signal is already pending.
	}
}

// NotBefore returns the time at which the active members CA becomes valid.
func (a *CA) NotBefore() time.Time { return a.current().members.active().cert.NotBefore }

// Certificates holds a member's certificates and trust bundles, in PEM.
type Certificates struct {
	Peer    []byte // presented to other members
	Client  []byte // presented to clients
	Members []byte // the CAs trusted on the peer port
	Clients []byte // the CAs trusted on the client port
	Revoked []byte // the revocation list in JSON, or nil if it is unknown
}

// Identity is the subject of a member's certificates.
type Identity struct {
	ID    member.ID // 0 if not known yet
	Name  string
	Hosts []string // DNS names and IP addresses
	// notBefore is the earliest allowed NotBefore, and is ignored if it lies in the future. It is
	// needed because members reject a certificate that is older than their current one, and
	// signers' clocks differ.
	notBefore time.Time
	notAfter  time.Time     // the earliest allowed NotAfter, or zero
	validity  time.Duration // 0 selects the policy's validity period
}

// SignMember issues a member's peer certificate and client certificate.
func (a *CA) SignMember(key crypto.PublicKey, identity Identity) (*Certificates, error) {
	revoked, err := a.revoked()
	if err != nil {
		return nil, err
	}
	list, err := json.Marshal(revoked)
	if err != nil {
		return nil, err
	}
	k := a.current()
	if k.externalCert != "" {
		return &Certificates{}, nil // The member has certificates from the external CA.
	}
	c := &Certificates{Members: k.members.pem(), Clients: k.clients.pem(), Revoked: list}
	for to, by := range map[*[]byte]caList{&c.Peer: k.members, &c.Client: k.clients} {
		template := identity.template(a.now(), cmp.Or(identity.validity, k.validity))
		omitForbidden(template, by.fromActive())
		*to, err = by.issue(template, key)
		if err != nil {
			return nil, err
		}
	}
	return c, nil
}

// memberPrefix begins the common name of member certificates. On the client port the common name is
// treated as a user name. SignClient rejects user names with a space, so the two cannot collide.
const memberPrefix = "member "

func (identity Identity) template(now time.Time, validity time.Duration) *x509.Certificate {
	template := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: memberPrefix + identity.Name},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(validity),
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		DNSNames:    []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback},
	}
	if identity.ID != 0 {
		template.Subject.SerialNumber = identity.ID.String()
	}
	if identity.notBefore.After(template.NotBefore) && !identity.notBefore.After(now) {
		template.NotBefore = identity.notBefore
	}
	if identity.notAfter.After(template.NotAfter) {
		template.NotAfter = identity.notAfter
	}
	for _, host := range identity.Hosts {
		ip := net.ParseIP(host)
		switch {
		case ip == nil && !slices.Contains(template.DNSNames, host):
			template.DNSNames = append(template.DNSNames, host)
		case ip != nil && !slices.ContainsFunc(template.IPAddresses, ip.Equal):
			template.IPAddresses = append(template.IPAddresses, ip)
		}
	}
	return template
}

// ExpiryWarningInterval is how often the warning about an expiring certificate is repeated.
const ExpiryWarningInterval = 24 * time.Hour
