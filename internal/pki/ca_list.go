package pki

import (
	"bytes"
	"crypto"
	"crypto/fips140"
	"crypto/rand"
	"crypto/sha1"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"
	"time"
)

// caCert is one CA certificate with its private key.
type caCert struct {
	cert *x509.Certificate
	key  crypto.Signer // nil if the CA is external, or if the key is sealed and the secret is missing
	// external marks a CA whose key the cluster does not have. Members keep trusting such a CA
	// while the certificates that it issued are in use.
	external bool
	// crossSigned is this CA's certificate as signed by the previous CA, or nil. It lets a verifier
	// that trusts only the previous CA accept this one.
	crossSigned *x509.Certificate
	// parentChain is this CA's certificate as signed by a parent CA, followed by the chain up to
	// the parent's root. It is nil if there is no parent CA.
	parentChain []*x509.Certificate
}

// newCACert creates a self-signed CA. Its NotBefore is later than the NotBefore of the given
// earlier CAs, because hosts compare NotBefore to decide which CA is newer.
func newCACert(name string, now time.Time, before caList) (c caCert, err error) {
	c.key, _, err = NewKey()
	if err != nil {
		return c, err
	}
	// A browser chooses its client certificate by the CA's name, so clusters that are created on one day must differ in it.
	name = fmt.Sprintf("kvd %s %s-%.6s", name, now.UTC().Format(time.DateOnly), rand.Text())
	template := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: name},
		NotBefore: now.Add(-backdating), NotAfter: now.Add(caValidity),
		IsCA: true, BasicConstraintsValid: true, MaxPathLen: 1, // allows a cross-signed CA below this one
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	for _, b := range before {
		if next := b.cert.NotBefore.Add(time.Second); next.After(template.NotBefore) && next.Before(now) {
			template.NotBefore = next
		}
	}
	template.SubjectKeyId, err = keyID(c.key.Public())
	if err != nil {
		return c, err
	}
	c.cert, err = createCertificate(template, template, c.key.Public(), c.key)
	return c, err
}

// keyID returns the SHA-1 key identifier of RFC 5280, section 4.2.1.2, which is the identifier that
// parent CAs compute. It only names the key, so security does not depend on SHA-1.
func keyID(key crypto.PublicKey) ([]byte, error) {
	der, err := x509.MarshalPKIXPublicKey(key)
	if err != nil {
		return nil, err
	}
	var info struct {
		Algorithm pkix.AlgorithmIdentifier
		Key       asn1.BitString
	}
	_, err = asn1.Unmarshal(der, &info)
	var sum [sha1.Size]byte
	fips140.WithoutEnforcement(func() { sum = sha1.Sum(info.Key.Bytes) })
	return sum[:], err
}

// caList holds the CAs that are trusted for one purpose, either for members or for clients. The
// first CA that is not external is the active CA, which issues certificates. The list has more than
// one entry only during a rotation or a migration.
type caList []caCert

// fromActive returns the suffix of the list that starts at the active CA, or nil if all CAs are
// external.
func (l caList) fromActive() caList {
	at := slices.IndexFunc(l, func(c caCert) bool { return !c.external })
	if at < 0 {
		return nil
	}
	return l[at:]
}

func (l caList) active() *caCert { return &l.fromActive()[0] }

// newest returns the CA that is active, or that is about to become active at this step of a rotation.
func (l caList) newest(step Step) *caCert {
	if step == TrustNew {
		return &l[len(l)-1]
	}
	return l.active()
}

// has reports whether the list contains the CA with the given ID.
func (l caList) has(id string) bool {
	return slices.ContainsFunc(l, func(c caCert) bool { return c.id() == id })
}

// contains reports whether the list has a CA with the key of the given certificate.
func (l caList) contains(cert *x509.Certificate) bool {
	return slices.ContainsFunc(l, func(c caCert) bool { return sameKey(c.cert, cert) })
}

// issuerOf returns the CA in the list that signed cert, or nil.
func (l caList) issuerOf(cert *x509.Certificate) *caCert {
	at := slices.IndexFunc(l, func(c caCert) bool { return cert.CheckSignatureFrom(c.cert) == nil })
	if at < 0 {
		return nil
	}
	return &l[at]
}

// pem returns the list as a PEM trust bundle.
func (l caList) pem() (text []byte) {
	for _, c := range l {
		text = append(text, encodeCerts(c.cert)...)
	}
	return text
}

// clientBundle returns the content of a client's ca.crt.
func (l caList) clientBundle() []byte { return append(l.pem(), l.parentRoots()...) }

// issue signs template with the active CA and returns the certificate followed by its chain, in
// PEM.
func (l caList) issue(template *x509.Certificate, key crypto.PublicKey) ([]byte, error) {
	by := l.active()
	cert, err := createCertificate(template, by.cert, key, by.key)
	if err != nil {
		return nil, err
	}
	return append(encodeCerts(cert), l.chain()...), nil
}

// chain returns the intermediate certificates that follow a certificate issued by the active CA, in
// PEM. They offer up to three verification paths, depending on what the verifier trusts:
//
//	the previous CA or its parent:  the cross-signed certificate, then the previous CA's path to its parent
//	the active CA's parent:         the active CA's path to its parent
//	the active CA:                  the active CA's self-signed certificate
//
// The order matters, because OpenSSL picks the first matching certificate and never backtracks. The
// self-signed certificate comes last, since it is a dead end for the other verifiers. The path
// through the previous CA normally comes first, since it also works for verifiers that trust the
// parent. It comes second if it would violate a path length constraint, or if the previous CA has
// been dropped, because the path then does not lead to the parent.
func (l caList) chain() []byte {
	l = l.fromActive()
	active, previous := l[0], caCert{}
	if len(l) > 1 {
		previous = l[1]
	}
	var cross []*x509.Certificate
	if active.crossSigned != nil {
		cross = append(cross, active.crossSigned)
	}
	first := slices.Concat(cross, previous.pathToParent())
	second := active.pathToParent()
	previousDropped := len(cross) > 0 &&
		(len(l) == 1 || !bytes.Equal(cross[0].AuthorityKeyId, previous.cert.SubjectKeyId))
	if previousDropped || !withinPathLen(slices.Concat(cross, previous.parentChain)) {
		first, second = second, first
	}
	return encodeCerts(append(slices.Concat(first, second), active.cert)...)
}

// withinPathLen reports whether a path, ordered toward the root, satisfies its path length
// constraints.
func withinPathLen(path []*x509.Certificate) bool {
	for below, cert := range path {
		if cert.MaxPathLen >= 0 && cert.MaxPathLen < below {
			return false
		}
	}
	return true
}
