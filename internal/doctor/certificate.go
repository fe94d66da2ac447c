package doctor

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"kvd/internal/transport/localhost"
)

const (
	expiresSoon     = 30 * 24 * time.Hour
	expiresVerySoon = 7 * 24 * time.Hour
)

// Validity is the validity period of a certificate. The zero value means that there is no
// certificate.
type Validity struct{ NotBefore, NotAfter time.Time }

// ReadValidity returns the validity period of the first certificate in a PEM file.
func ReadValidity(file string) (Validity, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return Validity{}, err
	}
	block, _ := pem.Decode(text)
	if block == nil {
		return Validity{}, fmt.Errorf("%s: no PEM certificate found", file)
	}
	c, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return Validity{}, fmt.Errorf("%s: %w", file, err)
	}
	return Validity{c.NotBefore, c.NotAfter}, nil
}

// servedValidity returns the period in which every certificate in the chain served at an address is
// valid. It only performs a TLS handshake and sends no request, so it does not need to trust the
// chain.
func (c *Client) servedValidity(ctx context.Context, address string, peer bool) (v Validity) {
	u, err := url.Parse(address)
	if err != nil || u.Scheme != "https" {
		return v
	}
	own := new(tls.Config)
	if c.TLS != nil {
		own = cmp.Or(c.TLS(address, peer), own)
	}
	conn, err := localhost.DialTLS(ctx, &tls.Config{
		ServerName:   u.Hostname(),
		Certificates: own.Certificates, GetClientCertificate: own.GetClientCertificate,
		InsecureSkipVerify: true, // the point is to find expired certificates
		VerifyConnection: func(state tls.ConnectionState) error {
			for i, c := range state.PeerCertificates {
				if i == 0 || c.NotAfter.Before(v.NotAfter) {
					v.NotAfter = c.NotAfter
				}
				if c.NotBefore.After(v.NotBefore) {
					v.NotBefore = c.NotBefore
				}
			}
			return nil
		},
	}, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "2379")))
	if err == nil {
		conn.Close()
	}
	return v // If the server rejects our certificate, it has already sent its own.
}

// isTLSAlert reports whether the remote side rejected the TLS handshake.
func isTLSAlert(err error) bool {
	return err != nil && strings.Contains(err.Error(), "remote error: tls: ")
}

// Remaining formats the time left until a certificate expires.
func Remaining(end, now time.Time) string {
	left := end.Sub(now)
	switch {
	case end.IsZero():
		return "-"
	case left <= 0:
		return "EXPIRED"
	case left < time.Hour:
		return english.Plural(int(left.Minutes()), "minute", "")
	case left < 48*time.Hour:
		return english.Plural(int(left.Hours()), "hour", "")
	}
	return fmt.Sprintf("%d days", int(left.Hours()/24))
}

func (v Validity) expiredAt(now time.Time) bool {
	return !v.NotAfter.IsZero() && !v.NotAfter.After(now)
}

func (e *examination) checkCertificates(r *report) {
	seen := 0
	check := func(subject, remedy string, v Validity, renewed bool) {
		if v.NotAfter.IsZero() {
			return
		}
		seen++
		e.checkValidity(r, subject, remedy, v, renewed)
	}
	renew := "write a new certificate and key to the same files; kvd reloads them automatically"
	replace := "request a new certificate from your CA"
	if e.HasBuiltinCA() {
		renew = "kvd renews the certificate automatically once the member can reach a signer. Otherwise, " + joinAgain
		replace = "run `kvctl client-certificate USER` on a member's host"
	}
	for _, m := range e.Members {
		before := len(r.findings)
		check(m.Label()+"'s server certificate", renew, m.ClientCertificate, e.HasBuiltinCA())
		check(m.Label()+"'s peer certificate", renew, m.PeerCertificate, e.HasBuiltinCA())
		// An expired certificate makes the member unreachable, so let later findings about the
		// member refer to these findings as their cause.
		if m.ClientCertificate.expiredAt(e.At) || m.PeerCertificate.expiredAt(e.At) {
			for i := before; i < len(r.findings); i++ {
				r.findings[i].about(m)
			}
		}
	}
	reported := map[string]bool{}
	for _, m := range e.Signers() {
		if user := m.metrics.clientUser; !reported[user] {
			reported[user] = true
			check("a client certificate of user "+user, replace+", and deploy the new certificate to the application",
				Validity{NotAfter: m.metrics.clientExpiry}, false)
		}
	}
	uses, unknown := certificateUses(e.Members)
	for _, u := range uses {
		check(fmt.Sprintf("the certificate that user %s presents from %s", u.user, u.address),
			"restart the application, so that it loads its renewed certificate. If it has none, first "+replace,
			Validity{NotAfter: u.notAfter}, false)
	}
	check("the certificate given with --cert", replace, e.own, false)
	if e.ownErr != nil {
		r.add(Warning, e.ownErr.Error(), "check the file given with --cert")
	}
	if seen > 0 {
		r.passIfEmpty(english.Plural(seen, "certificate", "") + " checked, none expires soon")
	}
	if e.HasBuiltinCA() && len(unknown) > 0 {
		r.add(Note, "could not check the certificates that clients present to "+Names(unknown), "start or upgrade those members")
	}
}

// checkValidity reports a certificate that is not valid or expires soon. A certificate that is renewed
// automatically may be short-lived, so its thresholds depend on its lifetime.
func (e *examination) checkValidity(r *report, subject, remedy string, v Validity, renewed bool) {
	soon := expiresSoon
	verySoon := expiresVerySoon
	if renewed { // renewal starts when a third of the lifetime is left
		life := v.NotAfter.Sub(v.NotBefore)
		soon = min(soon, life/4)
		verySoon = min(verySoon, life/12)
	}
	switch left := v.NotAfter.Sub(e.At); {
	case left <= 0:
		r.add(Problem, fmt.Sprintf("%s has expired (%s)", subject, v.NotAfter.Format(time.DateOnly)), remedy)
	case v.NotBefore.After(e.At.Add(clockTolerance)):
		r.add(Problem, fmt.Sprintf("%s is not valid before %s", subject, v.NotBefore.Format(time.RFC3339)),
			"check this host's clock. If it is correct: "+remedy)
	case left < verySoon:
		r.add(Problem, fmt.Sprintf("%s expires in %s", subject, Remaining(v.NotAfter, e.At)), remedy)
	case left < soon:
		r.add(Warning, fmt.Sprintf("%s expires in %s", subject, Remaining(v.NotAfter, e.At)), remedy)
	}
}

// certificateUses returns each client's certificate with the earliest expiry, and the members that
// have not reported their clients.
func certificateUses(members []*Member) (uses []certificateUse, unknown []*Member) {
	for _, m := range members {
		if m.metrics != nil && m.metrics.reportsUses {
			uses = append(uses, m.metrics.uses...)
		} else if m.GetName() != "" {
			unknown = append(unknown, m)
		}
	}
	slices.SortFunc(uses, func(a, b certificateUse) int {
		return cmp.Or(cmp.Compare(a.user, b.user), cmp.Compare(a.address, b.address), a.notAfter.Compare(b.notAfter))
	})
	return slices.CompactFunc(uses, func(a, b certificateUse) bool { return a.user == b.user && a.address == b.address }), unknown
}

// joinAgain is the remedy for a member whose certificate is rejected, in a cluster with the
// built-in CA.
const joinAgain = "run `kvctl cluster invite`, then `kvd cluster join TOKEN` on the member's host; the member keeps its data"

func (e *examination) checkCA(r *report) {
	if !e.HasBuiltinCA() {
		return
	}
	const replace = "copy a backup of the \"authority\" directory into a member's data directory and restart that member. " +
		"If you have no backup, run `kvd cluster create --new-authority`"
	unknown := e.filter(func(m *Member) bool {
		return m.GetName() != "" && (m.metrics == nil || m.isKvd() && !m.metrics.hasBuiltinCA)
	})
	switch signers := e.Signers(); {
	case len(signers) == 0 && len(unknown) == 0:
		r.add(Problem, "no member has the CA keys, so certificates cannot be renewed and new hosts cannot join", replace)
	case len(signers) == 0:
		r.add(Warning, "no member is known to have the CA keys, which are needed to renew certificates; could not check "+Names(unknown),
			"start or upgrade those members. If the keys are lost, "+replace)
	case len(signers) == 1 && len(unknown) == 0:
		r.add(Note, "only "+Names(signers)+" can sign and renew certificates",
			"back up the \"authority\" directory in that member's data directory, "+
				"or give the CA keys to several members with `kvctl cluster authority --signers=several`")
	default:
		r.add(OK, Names(signers)+" can sign and renew certificates", "")
	}
}
