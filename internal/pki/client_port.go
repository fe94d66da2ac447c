package pki

import (
	"context"
	"crypto/x509"
	"slices"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
)

// portReport says what a member's client ports have loaded. An operator can configure them with other files than
// those in TLSDirectory, so the CA's own state does not tell which clients can connect.
type portReport struct {
	Presented []byte `json:"presented"` // the certificate and its chain, in PEM
	Trusted   []byte `json:"trusted"`   // in PEM; empty without a trusted-ca-file
	// ExtraNames are the names and addresses in the presented certificate that ClientFile lacks.
	ExtraNames []string `json:"extra-names,omitempty"`
}

// reportPort returns nil if no client port uses TLS.
func (h *Host) reportPort() *portReport {
	presented, trusted := h.ClientPort()
	if len(presented) == 0 {
		return nil
	}
	p := &portReport{Presented: encodeCerts(presented...), Trusted: encodeCerts(trusted...)}
	if c, err := h.Read(); err == nil { // Renewal reports unreadable files.
		if own, err := parseCertificate(c.Client); err == nil {
			p.ExtraNames = slices.DeleteFunc(hostsIn(presented[0]), func(host string) bool { return own.VerifyHostname(host) == nil })
		}
	}
	return p
}

// compare returns how the port deviates from the keys, and whether it does. The receiver may be nil.
func (p *portReport) compare(k *keys, now time.Time) (d adminclient.ClientPort, deviates bool) {
	if p == nil {
		return d, false
	}
	for _, cert := range p.trusted() {
		if !k.clients.contains(cert) {
			d.OtherCAs = append(d.OtherCAs, cert.Subject.String())
		}
	}
	d.TrustsNoCA = len(p.Trusted) == 0
	d.RejectsIssued = !d.TrustsNoCA && !p.accepts(k.clients, now)
	d.Unverifiable = verifyChain(p.Presented, k.clients.clientBundle(), now) != nil
	if k.clients[0].external {
		d.LostNames = p.ExtraNames
	}
	return d, len(d.OtherCAs)+len(d.LostNames) > 0 || d.TrustsNoCA || d.RejectsIssued || d.Unverifiable
}

func (p *portReport) trusted() []*x509.Certificate {
	all, _ := parseCertificates(p.Trusted) // The member has encoded them, so only an empty list fails.
	return all
}

// accepts reports whether the port trusts the active CA, directly or through one of the paths in its chain.
func (p *portReport) accepts(cas caList, now time.Time) bool {
	chain := cas.chain()
	all, _ := parseCertificates(chain) // It has just been encoded.
	return slices.ContainsFunc(all, func(cert *x509.Certificate) bool {
		return sameKey(cert, cas.active().cert) && verifyChain(append(encodeCerts(cert), chain...), p.Trusted, now) == nil
	})
}

// ignores reports whether the port is known to trust none of the built-in CAs. The receiver may be nil.
func (p *portReport) ignores(k *keys) bool {
	builtIn := slices.DeleteFunc(slices.Clone(k.clients), func(c caCert) bool { return c.external })
	return p != nil && !slices.ContainsFunc(p.trusted(), builtIn.contains)
}

// ClientPorts returns the client ports that deviate from a's state, among those of the members that respond.
func (f *Fleet) ClientPorts(ctx context.Context, a *CA, all []member.Member) []adminclient.ClientPort {
	return f.usage(ctx, all, a.current()).ports
}
