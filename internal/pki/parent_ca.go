package pki

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/pemfile"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/parentca"
)

// ParentCA returns a signing request for the clients CA. A parent CA that signs it makes the
// clients CA its intermediate. Clients that trust the parent then accept the members. Members never
// trust the parent.
func (a *CA) ParentCA() (*parentca.State, error) {
	k := a.current()
	c := k.clients.newest(k.step)
	// The extensions mark the certificate as a CA and identify its key.
	template := &x509.CertificateRequest{RawSubject: c.cert.RawSubject, ExtraExtensions: c.cert.Extensions}
	der, err := x509.CreateCertificateRequest(rand.Reader, template, c.key)
	if err != nil {
		return nil, err
	}
	return &parentca.State{Request: encode("CERTIFICATE REQUEST", der), Signed: encodeCerts(c.parentChain...)}, nil
}

// Certify stores the certificate that a parent CA has signed, followed by the chain to the parent's
// root. Renewal then distributes the chain to the members. hosts lists the members' names and
// addresses, which the parent's name constraints must permit.
func (a *CA) Certify(text []byte, hosts ...string) error {
	chain, err := parseCertificates(text)
	if err != nil {
		return err
	}
	return a.update(func(k *keys) error {
		at := slices.IndexFunc(k.clients, func(c caCert) bool { return !c.external && sameKey(c.cert, chain[0]) })
		if at < 0 {
			return errors.New("the signed certificate does not match the key of the cluster's CA; " +
				"the request may be from another cluster or from before kvctl cluster rotate; sign the current request")
		}
		if err := k.clients[at].checkParentChain(chain, hosts, a.now()); err != nil {
			return err
		}
		k.clients[at].parentChain = chain
		k.revision++
		return nil
	})
}

// checkParentChain checks that a certificate issued by this CA would verify against the root of
// chain.
func (c *caCert) checkParentChain(chain []*x509.Certificate, hosts []string, now time.Time) error {
	cert := chain[0]
	root := chain[len(chain)-1]
	var errs []error
	if !cert.IsCA || cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		errs = append(errs, errors.New("the signed certificate is not allowed to sign other certificates; "+
			"sign the request as a CA (basicConstraints CA:TRUE, keyUsage keyCertSign)"))
	}
	if !bytes.Equal(cert.RawSubject, c.cert.RawSubject) {
		errs = append(errs, fmt.Errorf("the signed certificate has the subject %q, but must keep the request's subject, %q",
			cert.Subject, c.cert.Subject))
	}
	if len(cert.SubjectKeyId) > 0 && !bytes.Equal(cert.SubjectKeyId, c.cert.SubjectKeyId) {
		errs = append(errs, errors.New("the signed certificate has a different subjectKeyIdentifier than the request; "+
			"have the parent CA copy it; if the parent CA requires the SHA-1 hash of the key, kvctl cluster rotate "+
			"creates a CA with that identifier"))
	}
	if len(chain) == 1 || !parentca.IsRoot(root) {
		errs = append(errs, fmt.Errorf("the parent CA's chain does not end at a root: the certificate of %q is missing",
			root.Issuer))
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	template := Identity{Name: "example", Hosts: hosts}.template(now, DefaultValidity)
	omitForbidden(template, caList{{parentChain: chain}})
	leaf, err := createCertificate(template, c.cert, c.key.Public(), c.key)
	if err != nil {
		return err
	}
	roots := pemfile.Pool([]*x509.Certificate{root})
	intermediates := pemfile.Pool(chain)
	if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates, CurrentTime: now}); err != nil {
		return fmt.Errorf("clients that trust %q would reject the members: %w", root.Subject, err)
	}
	return nil
}

// omitForbidden removes the loopback names from a template if a parent CA's name constraints forbid
// them. Clients would otherwise reject the whole certificate (RFC 5280, section 4.2.1.10).
func omitForbidden(template *x509.Certificate, by caList) {
	isLocalhost := func(domain string) bool { return domain == "" || strings.EqualFold(domain, "localhost") }
	for _, c := range by {
		for _, cert := range c.parentChain {
			template.DNSNames = slices.DeleteFunc(template.DNSNames, func(name string) bool {
				return name == "localhost" && forbids(cert.PermittedDNSDomains, cert.ExcludedDNSDomains, isLocalhost)
			})
			template.IPAddresses = slices.DeleteFunc(template.IPAddresses, func(ip net.IP) bool {
				containsIP := func(n *net.IPNet) bool { return n.Contains(ip) }
				return ip.IsLoopback() && forbids(cert.PermittedIPRanges, cert.ExcludedIPRanges, containsIP)
			})
		}
	}
}

// forbids reports whether name constraints forbid a name. The callback reports whether one
// constraint matches that name.
func forbids[C any](permitted, excluded []C, has func(C) bool) bool {
	return len(permitted) > 0 && !slices.ContainsFunc(permitted, has) || slices.ContainsFunc(excluded, has)
}

// awaitsParent returns the reason why a rotation must wait for the parent CA. It returns "" if
// there is no parent CA or if the parent has signed the new CA.
func (k *keys) awaitsParent() string {
	if k.step != TrustNew || k.clients[0].parentChain == nil || k.clients.newest(k.step).parentChain != nil {
		return ""
	}
	return "the parent CA must also sign the new CA: kvctl cluster certify --ca-cert=FILE"
}

// pathToParent returns the parent chain without its root, which clients already have.
func (c *caCert) pathToParent() []*x509.Certificate {
	return c.parentChain[:max(len(c.parentChain)-1, 0)]
}

// parentRoots returns the roots of the parent CAs, in PEM.
func (l caList) parentRoots() []byte {
	var roots []*x509.Certificate
	for _, c := range l {
		if len(c.parentChain) > 0 && !slices.ContainsFunc(roots, c.parentChain[len(c.parentChain)-1].Equal) {
			roots = append(roots, c.parentChain[len(c.parentChain)-1])
		}
	}
	return encodeCerts(roots...)
}

// parentExpiry returns the earliest expiry in the parent chain, or zero if there is none.
func (c *caCert) parentExpiry() time.Time {
	if len(c.parentChain) == 0 {
		return time.Time{}
	}
	return slices.MinFunc(c.parentChain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }).NotAfter
}

// ParentExpiry returns when clients that trust the parent CA stop accepting the members, or zero.
func (a *CA) ParentExpiry() time.Time {
	k := a.current()
	if len(k.clients) == 0 {
		return time.Time{}
	}
	return k.clients.active().parentExpiry()
}

// parentEntries returns one Entry for each clients CA that a parent CA has signed.
func (k *keys) parentEntries(now time.Time) (list []adminclient.Entry) {
	for _, c := range k.clients {
		if c.parentChain == nil {
			continue
		}
		e := adminclient.Entry{
			Of:       c.cert.Subject.CommonName,
			For:      "clients that trust " + nameOf(c.parentChain[len(c.parentChain)-1]),
			NotAfter: c.parentExpiry(),
		}
		if e.NotAfter.Sub(now) < parentExpiryWarning {
			e.Note = "have the parent CA sign again: kvctl cluster certify --ca-cert=FILE"
		}
		list = append(list, e)
	}
	return list
}

// parentExpiryWarning is the remaining lifetime of a parent CA's signature below which the
// certificate listing recommends a renewal.
const parentExpiryWarning = 60 * 24 * time.Hour

func nameOf(cert *x509.Certificate) string {
	return cmp.Or(strings.TrimSpace(cert.Subject.CommonName), cert.Subject.String())
}
