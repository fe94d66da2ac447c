package authority

import (
	"bytes"
	"crypto/x509"
	"net"
	"slices"
	"time"
)

// Refresh writes what a member was given that has had certificates before. It goes on showing those while
// they will do: other members may not trust the authority of the new ones yet.
func (h *Host) Refresh(made *Certificates, now time.Time) error {
	next := *made
	if present, err := h.Read(); err == nil && !present.Expired(now) && present.equivalentTo(made, now) {
		next.Peer, next.Client = present.Peer, present.Client
	}
	return h.Write(&next)
}

// equivalentTo reports whether c is good for all that made is: the same key, the same hosts, and believed by
// members that trust what made does.
func (c *Certificates) equivalentTo(made *Certificates, now time.Time) bool {
	chain, err := parseCertificates(c.Peer)
	if err != nil {
		return false
	}
	was := chain[0]
	is, err := parseCertificate(made.Peer)
	if err != nil || !bytes.Equal(was.RawSubjectPublicKeyInfo, is.RawSubjectPublicKeyInfo) {
		return false
	}
	lacks := func(host string) bool { return was.VerifyHostname(host) != nil }
	if slices.ContainsFunc(is.DNSNames, lacks) || slices.ContainsFunc(is.IPAddresses, func(ip net.IP) bool { return lacks(ip.String()) }) {
		return false
	}
	roots, between := x509.NewCertPool(), x509.NewCertPool()
	roots.AppendCertsFromPEM(made.Members)
	for _, cert := range chain[1:] {
		between.AddCert(cert)
	}
	_, err = was.Verify(x509.VerifyOptions{Roots: roots, Intermediates: between, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	return err == nil
}
