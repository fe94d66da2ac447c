// Package authority signs the certificates of a cluster that makes its own, renews them, and
// lets hosts join it that have a token. DESIGN.md says who holds which key, and what is said
// when.
package authority

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/member"
)

// Directory is where the keys lie below a data directory.
const Directory = "authority"

const (
	caValidity = 10 * 365 * 24 * time.Hour
	// DefaultValidity is how long a certificate is good.
	DefaultValidity = 90 * 24 * time.Hour
	// backdating is how long before its making an authority is good: nobody renews it when a clock
	// that was ahead is set.
	backdating = caValidity
	// clockSkew is how far the clocks of two hosts may be apart.
	clockSkew = time.Minute
)

// Names of the two authorities.
const (
	members = "members"
	clients = "clients"
)

// Authority signs for members and for clients. Its methods are for any goroutine.
type Authority struct {
	files Files
	now   func() time.Time

	// delivering is held while certificates are on their way to a member, and by who changes the keys,
	// before mu: what older keys have signed never comes after what newer ones have.
	delivering sync.Mutex
	issuedMu   sync.Mutex    // of who writes what was issued
	deleted    chan struct{} // closed when the keys have been deleted

	mu        sync.Mutex    // of who changes the keys
	keys      *keys         // never changed, but replaced
	confirmed *keys         // the last ones of which all members have had in service what they bring
	waiting   string        // what the exchange of the authority waits for
	changed   chan struct{} // gets one when the keys were changed; buffered
}

// Create makes the keys of a new cluster in a data directory. Keys that are there stay.
func Create(files Files, now time.Time) error {
	if Exists(files) {
		return nil
	}
	k := newKeys(now)
	for name, to := range map[string]*[]ca{members: &k.members, clients: &k.clients} {
		made, err := newCA(name, now, nil)
		if err != nil {
			return err
		}
		*to = []ca{made}
	}
	return k.write(files)
}

// Open reads the keys in a data directory. The error is fs.ErrNotExist if there are none.
func Open(files Files) (*Authority, error) {
	k, err := readKeys(files)
	if err != nil {
		return nil, err
	}
	if k.locked() {
		return nil, errSealed
	}
	if files.Secret != nil { // it may be new
		if err := k.write(files); err != nil {
			return nil, err
		}
	}
	return newAuthority(files, k, time.Now), nil
}

func newAuthority(files Files, k *keys, now func() time.Time) *Authority {
	return &Authority{files: files, now: now, keys: k, changed: make(chan struct{}, 1), deleted: make(chan struct{})}
}

// current returns the keys as they are now.
func (a *Authority) current() *keys {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.keys
}

// NotBefore returns from when on the authority that signs for members is good.
func (a *Authority) NotBefore() time.Time { return signing(a.current().members)[0].cert.NotBefore }

// NewKey makes a private key, and its text in PEM.
func NewKey() (crypto.Signer, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return key, encode("PRIVATE KEY", der), err
}

// ParseKey reads a private key that NewKey has made.
func ParseKey(text []byte) (crypto.Signer, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no key in PEM")
	}
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	signs, ok := key.(crypto.Signer)
	if !ok {
		return nil, fmt.Errorf("a key of type %T does not sign", key)
	}
	return signs, nil
}

// serial returns a number that no other certificate has.
func serial() *big.Int {
	var b [16]byte
	rand.Read(b[:]) // it never fails
	b[0] &= 0x7f    // positive
	return new(big.Int).SetBytes(b[:])
}

func encode(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

func encodeAll(certs []*x509.Certificate) []byte {
	var text bytes.Buffer
	for _, cert := range certs {
		text.Write(encode("CERTIFICATE", cert.Raw))
	}
	return text.Bytes()
}

func parseCertificate(text []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no certificate in PEM")
	}
	return x509.ParseCertificate(block.Bytes)
}

func parseCertificates(text []byte) (all []*x509.Certificate, err error) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, cert)
	}
	if len(all) == 0 {
		return nil, errors.New("no certificate in PEM")
	}
	return all, nil
}

// Certificates are what a member needs of the authority, in PEM.
type Certificates struct {
	Peer    []byte // shown to other members
	Client  []byte // shown to clients
	Members []byte // whom members trust
	Clients []byte // whom the clients' port trusts
	Revoked []byte // certificates of programs that are refused nevertheless, in JSON; nil: it is not known which
}

// Identity is whom a member's certificates are for.
type Identity struct {
	ID        member.ID // 0: not known yet
	Name      string
	Hosts     []string      // names and addresses by which it is reached
	notBefore time.Time     // the certificates do not begin before, if that has come: members refuse older ones, and holders' clocks differ
	notAfter  time.Time     // the certificates do not end before; zero: they live as long as all
	validity  time.Duration // 0: as the policy says
}

// SignMember signs the key of a member.
func (a *Authority) SignMember(key crypto.PublicKey, who Identity) (*Certificates, error) {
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
		return &Certificates{}, nil // the member brings its own
	}
	c := &Certificates{Members: trusted(k.members), Clients: trusted(k.clients), Revoked: list}
	for _, side := range []struct {
		by []ca
		to *[]byte
	}{{signing(k.members), &c.Peer}, {signing(k.clients), &c.Client}} {
		form := who.template(a.now(), cmp.Or(who.validity, k.validity))
		omitForbidden(form, side.by)
		cert, err := side.by[0].sign(form, key)
		if err != nil {
			return nil, err
		}
		*side.to = append(cert, chain(side.by)...)
	}
	return c, nil
}

// memberPrefix begins the common name of a member's certificates. On the clients' port that is
// a user's name, and no user's name has a space.
const memberPrefix = "member "

// template returns a certificate that is not signed yet.
func (who Identity) template(now time.Time, life time.Duration) *x509.Certificate {
	form := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: memberPrefix + who.Name},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(life),
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		DNSNames:    []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback},
	}
	if who.ID != 0 {
		form.Subject.SerialNumber = who.ID.String()
	}
	if who.notBefore.After(form.NotBefore) && !who.notBefore.After(now) {
		form.NotBefore = who.notBefore
	}
	if who.notAfter.After(form.NotAfter) {
		form.NotAfter = who.notAfter
	}
	for _, host := range who.Hosts {
		ip := net.ParseIP(host)
		switch {
		case ip == nil && !slices.Contains(form.DNSNames, host):
			form.DNSNames = append(form.DNSNames, host)
		case ip != nil && !slices.ContainsFunc(form.IPAddresses, ip.Equal):
			form.IPAddresses = append(form.IPAddresses, ip)
		}
	}
	return form
}

// nameIn returns the name of the member that a certificate was made for.
func nameIn(cert *x509.Certificate) string {
	return strings.TrimPrefix(cert.Subject.CommonName, memberPrefix)
}

// hostsIn returns the names and addresses in a certificate.
func hostsIn(cert *x509.Certificate) []string {
	hosts := slices.Clone(cert.DNSNames)
	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts
}
