package authority

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"
)

// ParentCAState is what a company's authority has signed of this one, and may sign.
type ParentCAState struct {
	Request []byte `json:"request"`          // PKCS #10 in PEM, of the newest authority for clients
	Signed  []byte `json:"signed,omitempty"` // what Certify was given for it, in PEM
}

// ParentCA returns what a company's authority has to sign, so that programs which trust the company
// believe the members. Nobody else does: members trust their own authorities alone.
func (a *Authority) ParentCA() (*ParentCAState, error) {
	s := a.current().newestForClients()
	// The extensions say that it signs others, and name its key.
	form := &x509.CertificateRequest{RawSubject: s.cert.RawSubject, ExtraExtensions: s.cert.Extensions}
	der, err := x509.CreateCertificateRequest(rand.Reader, form, s.key)
	if err != nil {
		return nil, err
	}
	return &ParentCAState{Request: encode("CERTIFICATE REQUEST", der), Signed: encodeAll(s.parentChain)}, nil
}

// newestForClients returns the authority that signs for clients, or is going to.
func (k *keys) newestForClients() *ca {
	if k.step == TrustNew {
		return &k.clients[len(k.clients)-1]
	}
	return &signing(k.clients)[0]
}

// Certify takes what a company's authority has signed of this one, and behind it the certificates
// that lead to the company's root. Renewal brings it to all members. hosts are their names and addresses,
// which the company has to permit.
func (a *Authority) Certify(text []byte, hosts ...string) error {
	way, err := parseCertificates(text)
	if err != nil {
		return err
	}
	return a.update(func(k *keys) error {
		at := slices.IndexFunc(k.clients, func(s ca) bool {
			if s.external {
				return false
			}
			key, ok := s.key.Public().(interface{ Equal(crypto.PublicKey) bool })
			return ok && key.Equal(way[0].PublicKey)
		})
		if at < 0 {
			return errors.New("the signed certificate is for another key than the cluster's: has another cluster's request been signed, or one from before kvctl cluster rotate? Sign the present one")
		}
		if err := k.clients[at].checkParentChain(way, hosts, a.now()); err != nil {
			return err
		}
		k.clients[at].parentChain = way
		k.revision++
		return nil
	})
}

// checkParentChain checks that who trusts the last certificate of a way believes what this authority signs.
func (s *ca) checkParentChain(way []*x509.Certificate, hosts []string, now time.Time) error {
	cert, root := way[0], way[len(way)-1]
	var faults []error
	if !cert.IsCA || cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		faults = append(faults, errors.New("the signed certificate may not sign others: sign the request as that of an authority (basicConstraints CA:TRUE, keyUsage keyCertSign)"))
	}
	if !bytes.Equal(cert.RawSubject, s.cert.RawSubject) {
		faults = append(faults, fmt.Errorf("the signed certificate is of %q, and has to keep the request's name, %q", cert.Subject, s.cert.Subject))
	}
	if len(cert.SubjectKeyId) > 0 && !bytes.Equal(cert.SubjectKeyId, s.cert.SubjectKeyId) {
		faults = append(faults, errors.New("the signed certificate has another subjectKeyIdentifier than the request: have it copied; if the company insists on the SHA-1 of the key, kvctl cluster rotate makes an authority that has it"))
	}
	if len(way) == 1 || root.CheckSignatureFrom(root) != nil {
		faults = append(faults, fmt.Errorf("the company's certificates do not lead to a root: that of %q is missing", root.Issuer))
	}
	if len(faults) > 0 {
		return errors.Join(faults...)
	}
	form := Identity{Name: "example", Hosts: hosts}.template(now, DefaultValidity)
	omitForbidden(form, []ca{{parentChain: way}})
	text, err := s.sign(form, s.key.Public())
	if err != nil {
		return err
	}
	leaf, err := parseCertificate(text)
	if err != nil {
		return err
	}
	roots, between := x509.NewCertPool(), x509.NewCertPool()
	roots.AddCert(root)
	for _, c := range way {
		between.AddCert(c)
	}
	if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, Intermediates: between, CurrentTime: now}); err != nil {
		return fmt.Errorf("programs that trust %q would not believe the members: %w", root.Subject, err)
	}
	return nil
}

// omitForbidden takes the names of loopback out of a member's certificate if a company that has signed one
// of the signers does not permit them: programs would refuse all of it (RFC 5280, 4.2.1.10).
func omitForbidden(form *x509.Certificate, by []ca) {
	isLocalhost := func(domain string) bool { return domain == "" || strings.EqualFold(domain, "localhost") }
	for _, s := range by {
		for _, cert := range s.parentChain {
			form.DNSNames = slices.DeleteFunc(form.DNSNames, func(name string) bool {
				return name == "localhost" && forbids(cert.PermittedDNSDomains, cert.ExcludedDNSDomains, isLocalhost)
			})
			form.IPAddresses = slices.DeleteFunc(form.IPAddresses, func(ip net.IP) bool {
				return ip.IsLoopback() && forbids(cert.PermittedIPRanges, cert.ExcludedIPRanges, func(n *net.IPNet) bool { return n.Contains(ip) })
			})
		}
	}
}

// forbids reports whether name constraints forbid a name. has says whether one of them covers it.
func forbids[C any](permitted, excluded []C, has func(C) bool) bool {
	return len(permitted) > 0 && !slices.ContainsFunc(permitted, has) || slices.ContainsFunc(excluded, has)
}

// awaitsParent returns what an exchange of the authority waits for; "": the company has signed the
// next one, or has not signed this one.
func (k *keys) awaitsParent() string {
	if k.step != TrustNew || k.clients[0].parentChain == nil || k.newestForClients().parentChain != nil {
		return ""
	}
	return "the company has to sign the next authority, too: kvctl cluster certify --ca-cert=FILE"
}

// pathToParent returns what leads from the company's root, which programs have, to the authority.
func (s *ca) pathToParent() []*x509.Certificate { return s.parentChain[:max(len(s.parentChain)-1, 0)] }

// companyRoots returns the roots of companies that have signed authorities, in PEM.
func companyRoots(all []ca) []byte {
	var roots []*x509.Certificate
	for _, s := range all {
		if len(s.parentChain) > 0 && !slices.ContainsFunc(roots, s.parentChain[len(s.parentChain)-1].Equal) {
			roots = append(roots, s.parentChain[len(s.parentChain)-1])
		}
	}
	return encodeAll(roots)
}

// parentEntries lists what a company has signed.
func (k *keys) parentEntries(now time.Time) (list []Entry) {
	for _, s := range k.clients {
		if s.parentChain == nil {
			continue
		}
		first := slices.MinFunc(s.parentChain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		e := Entry{Of: s.cert.Subject.CommonName, For: "programs that trust " + nameOf(s.parentChain[len(s.parentChain)-1]), NotAfter: first.NotAfter}
		if first.NotAfter.Sub(now) < parentExpiryWarning {
			e.Note = "have the company sign again: kvctl cluster certify --ca-cert=FILE"
		}
		list = append(list, e)
	}
	return list
}

// parentExpiryWarning is how long before a company's signature ends a list says what to do.
const parentExpiryWarning = 60 * 24 * time.Hour

func nameOf(cert *x509.Certificate) string {
	return cmp.Or(strings.TrimSpace(cert.Subject.CommonName), cert.Subject.String())
}
