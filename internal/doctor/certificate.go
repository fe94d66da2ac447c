package doctor

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"kvd/internal/base/pemfile"
	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/pki/clientcert"
	"kvd/internal/transport/localhost"
)

const (
	expiresSoon     = 30 * 24 * time.Hour
	expiresVerySoon = 7 * 24 * time.Hour
	overdueRotation = 24 * time.Hour
	// caExpiresSoon leaves time to give every client a new certificate.
	caExpiresSoon = 90 * 24 * time.Hour
	// lastingFailure distinguishes an application that keeps failing from a mistyped command.
	lastingFailure = time.Minute
	// maxNamedClients is how many clients a member names in its metrics.
	maxNamedClients = 10
)

// Validity is the validity period of a certificate. The zero value means that there is no
// certificate.
type Validity struct {
	NotBefore, NotAfter time.Time
	replacedAt          time.Time // set for a renewable client certificate, whose expiry is of no concern until then
}

// ReadValidity returns the validity period of the first certificate in a PEM file.
func ReadValidity(file string) (Validity, error) {
	text, err := pemfile.Read(file)
	if err != nil {
		return Validity{}, err
	}
	c, err := clientcert.Parse(text)
	if err != nil {
		return Validity{}, fmt.Errorf("%s: %w", file, err)
	}
	v := Validity{NotBefore: c.NotBefore, NotAfter: c.NotAfter}
	if clientcert.IsRenewable(c) {
		v.replacedAt = clientcert.PeriodOf(c).ReplacedAt()
	}
	return v, nil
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
	failed, ok := errors.AsType[*net.OpError](err) // crypto/tls does not export the type of a received alert.
	return ok && failed.Op == "remote error"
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
	check := func(subject string, advice remedy.Remedy, v Validity, renewed bool) {
		if v.NotAfter.IsZero() {
			return
		}
		seen++
		e.checkValidity(r, subject, advice, v, renewed)
	}
	renew := remedy.New("write a new certificate and key to the same files; kvd reloads them automatically")
	replace := remedy.New("request a new certificate from your CA")
	if e.HasBuiltinCA() {
		renew = remedy.New("kvd renews the certificate automatically once the member can reach a signer", then, "Otherwise, ", joinAgain())
		replace = remedy.New("run ", remedy.Command("kvctl client-certificate USER"), " on a member's host")
	}
	caExpiry := e.caExpiry()
	for _, m := range e.Members {
		before := len(r.findings)
		served := m.ClientCertificate
		if served.NotAfter.IsZero() && m.facts != nil && !e.HasBuiltinCA() { // The local socket serves no certificate.
			served.NotAfter = m.facts.ServedExpiry
		}
		advice := renew
		if !caExpiry.IsZero() && caExpiry.Sub(e.At) < expiresSoon { // The CA is part of each chain.
			advice = rotateCA()
		}
		check(m.Label()+"'s server certificate", advice, served, e.HasBuiltinCA())
		check(m.Label()+"'s peer certificate", advice, m.PeerCertificate, e.HasBuiltinCA())
		// An expired certificate makes the member unreachable, so let later findings about the
		// member refer to these findings as their cause.
		if m.ClientCertificate.expiredAt(e.At) || m.PeerCertificate.expiredAt(e.At) {
			for i := before; i < len(r.findings); i++ {
				r.findings[i].about(m)
			}
		}
	}
	seen += e.checkIssued(r)
	uses, unknown := certificateUses(e.Members)
	seen += len(uses)
	e.checkUses(r, uses, replace)
	r.findings = append(r.findings, e.CertificateFindings()...)
	check("the certificate given with --cert", replace, e.own, false)
	if e.ownErr != nil {
		r.add(Warning, e.ownErr.Error(), "check the file given with --cert")
	}
	if seen > 0 && len(r.findings) == 0 { // The note below does not contradict it.
		r.add(OK, english.Plural(seen, "certificate", "")+" checked, none expires soon")
	}
	if e.HasBuiltinCA() && len(unknown) > 0 {
		r.add(Note, "could not check the certificates that clients present to "+Names(unknown), "start or upgrade those members")
	}
}

// checkUses reports the expiring certificates that clients present. replace says how to get a new one.
func (e *examination) checkUses(r *report, uses []health.Use, replace remedy.Remedy) {
	advice := remedy.New("restart the application, unless it loads its renewed certificate when it reconnects",
		then, "If it has none, first ", replace)
	for _, u := range uses {
		before := len(r.findings)
		subject := fmt.Sprintf("the certificate that user %s presents from %s", u.User, u.Address)
		e.checkValidity(r, subject, advice, Validity{NotAfter: u.NotAfter}, false)
		if len(r.findings) == before || u.Idle == 0 {
			continue
		}
		r.findings[before].Found += "; last used " + e.ago(e.At.Add(-u.Idle))
		r.findings[before].Severity = Warning // The client may have been replaced.
	}
	isFull := func(named []health.Use) bool {
		isLasting := func(u health.Use) bool { return u.NotAfter.Sub(e.At) >= expiresSoon }
		return len(named) >= maxNamedClients && !slices.ContainsFunc(named, isLasting)
	}
	for _, m := range e.filter(func(m *Member) bool { return m.facts != nil }) {
		if more := m.facts.UseCount - len(m.facts.Uses); more > 0 && isFull(m.facts.Uses) {
			r.add(Warning, fmt.Sprintf("this list is incomplete: %s has %d more, which may expire soon too", m.Label(), more),
				onSigner("cluster certificates"))
		} else if isFull(m.facts.PastUses) {
			r.add(Warning, fmt.Sprintf("this list may be incomplete: %s names only %d past uses", m.Label(), maxNamedClients),
				onSigner("cluster certificates"))
		}
	}
}

func (c *Cluster) ago(t time.Time) string { return humanize.RelTime(t, c.At, "ago", "from now") }

// CertificateFindings returns what "kvctl status" and "kvctl doctor" both report: an unfinished CA rotation,
// an expiring built-in or intermediate CA, and clients whose handshakes fail.
func (c *Cluster) CertificateFindings() []Finding {
	r := &report{check: "certificates"}
	var began, parentExpiry time.Time
	for _, m := range c.Signers() {
		began = cmp.Or(began, m.facts.RotationStart)
		parentExpiry = cmp.Or(parentExpiry, m.facts.ParentExpiry)
	}
	if !began.IsZero() {
		r.add(warningIf(c.At.Sub(began) > overdueRotation),
			"the CA rotation that began "+c.ago(began)+" is unfinished, so the old CA is still trusted",
			onSigner("cluster rotate --status"), " to see what it waits for")
	}
	if expiry := c.caExpiry(); !expiry.IsZero() && expiry.Sub(c.At) < caExpiresSoon {
		r.add(Warning, "the built-in CA is valid only until "+expiry.Format(time.DateOnly), rotateCA())
	}
	if !parentExpiry.IsZero() {
		c.checkValidity(r, "the intermediate CA certificate",
			remedy.New("have the parent CA sign again: ", onSigner("cluster certify --ca-cert=FILE")),
			Validity{NotAfter: parentExpiry}, false)
	}
	addresses := map[string][]string{} // by reason
	longest := map[string]time.Duration{}
	for _, m := range c.filter(func(m *Member) bool { return m.facts != nil }) {
		for _, f := range m.facts.Failing {
			addresses[f.Reason] = append(addresses[f.Reason], f.Address)
			longest[f.Reason] = max(longest[f.Reason], f.Duration)
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(addresses)) {
		from := strings.Join(slices.Compact(slices.Sorted(slices.Values(addresses[reason]))), ", ")
		r.add(warningIf(longest[reason] >= lastingFailure),
			"TLS handshakes from "+from+" have failed in the last 3 minutes: "+reason,
			"give the application a valid certificate and the current CA file, and restart it; ", remedy.Logs(), " shows each error")
	}
	return r.findings
}

// onSigner says to run kvctl with these arguments on a signer.
func onSigner(args string) remedy.Remedy {
	return remedy.New("run ", remedy.Command("kvctl "+args), " on a signer")
}

func rotateCA() remedy.Remedy {
	return remedy.New(onSigner("cluster rotate"), ", and give every client new files")
}

// caExpiry returns when the built-in CA expires, or zero if that is unknown or the CA is being replaced.
func (c *Cluster) caExpiry() time.Time {
	signers := c.Signers()
	if len(signers) == 0 || !signers[0].facts.RotationStart.IsZero() {
		return time.Time{}
	}
	return signers[0].facts.CAExpiry
}

func warningIf(isLasting bool) Severity {
	if isLasting {
		return Warning
	}
	return Note
}

// checkValidity reports a certificate that is not valid or expires soon. A certificate that is renewed
// automatically may be short-lived, so its thresholds depend on its lifetime.
func (c *Cluster) checkValidity(r *report, subject string, advice remedy.Remedy, v Validity, renewed bool) {
	soon := expiresSoon
	verySoon := expiresVerySoon
	if renewed { // renewal starts when a third of the lifetime is left
		life := v.NotAfter.Sub(v.NotBefore)
		soon = min(soon, life/4)
		verySoon = min(verySoon, life/12)
	}
	switch left := v.NotAfter.Sub(c.At); {
	case left <= 0:
		r.add(Problem, fmt.Sprintf("%s has expired (%s)", subject, v.NotAfter.Format(time.DateOnly)), advice)
	case v.NotBefore.After(c.At.Add(clockTolerance)):
		r.add(Problem, fmt.Sprintf("%s is not valid before %s", subject, v.NotBefore.Format(time.RFC3339)),
			"check this host's clock", then, "If it is correct: ", advice)
	case c.At.Before(v.replacedAt): // Its renewal is not late.
	case left < verySoon:
		r.add(Problem, fmt.Sprintf("%s expires in %s", subject, Remaining(v.NotAfter, c.At)), advice)
	case left < soon:
		r.add(Warning, fmt.Sprintf("%s expires in %s", subject, Remaining(v.NotAfter, c.At)), advice)
	}
}

// certificateUses returns each client's certificate with the earliest expiry, and the members that
// have not reported their clients. A past use never hides a current one.
func certificateUses(members []*Member) (uses []health.Use, unknown []*Member) {
	var all []health.Use
	for _, m := range members {
		if m.facts != nil && m.facts.ReportsUses {
			all = slices.Concat(all, m.facts.Uses, m.facts.PastUses)
		} else if m.GetName() != "" {
			unknown = append(unknown, m)
		}
	}
	slices.SortFunc(all, func(a, b health.Use) int {
		return cmp.Or(cmp.Compare(a.User, b.User), cmp.Compare(a.Address, b.Address), a.NotAfter.Compare(b.NotAfter),
			cmp.Compare(a.Idle, b.Idle))
	})
	for _, u := range all {
		covers := func(earlier health.Use) bool {
			return earlier.HasSameClient(u) && (earlier.Idle == 0 || u.Idle > 0)
		}
		if !slices.ContainsFunc(uses, covers) {
			uses = append(uses, u)
		}
	}
	return uses, unknown
}

// joinAgain is the remedy for a member whose certificate is rejected, in a cluster with the
// built-in CA.
func joinAgain() remedy.Remedy {
	return remedy.New(join(""), " on the member's host; the member keeps its data")
}

// join says to create a join token with these flags, and to use it.
func join(flags string) remedy.Remedy {
	return remedy.New("run ", remedy.Kvctl("cluster invite"+flags), ", then ", remedy.Command("echo TOKEN | kvd cluster join -"))
}

func (e *examination) checkCA(r *report) {
	if !e.HasBuiltinCA() {
		return
	}
	replace := remedy.New(`copy a backup of the "authority" directory into a member's data directory and restart that member`,
		then, "If you have no backup, run ", remedy.Command("kvd cluster create --new-authority"))
	unknown := e.filter(func(m *Member) bool {
		return m.GetName() != "" && (m.facts == nil || m.isKvd() && !m.facts.HasBuiltinCA)
	})
	switch signers := e.Signers(); {
	case len(signers) == 0 && len(unknown) == 0:
		r.add(Problem, "no member has the CA keys, so certificates cannot be renewed and new hosts cannot join", replace)
	case len(signers) == 0:
		r.add(Warning, "no member is known to have the CA keys, which are needed to renew certificates; could not check "+Names(unknown),
			"start or upgrade those members", then, "If the keys are lost, ", replace)
	case len(signers) == 1 && len(unknown) == 0:
		r.add(Note, "only "+Names(signers)+" can sign and renew certificates",
			"back up the \"authority\" directory in that member's data directory, "+
				"or give the CA keys to every voter with ", remedy.Kvctl("cluster authority --signers=several"))
	default:
		r.add(OK, Names(signers)+" can sign and renew certificates")
	}
}
