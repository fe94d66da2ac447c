package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"kvd/internal/pki/clientcert"
)

// issuedCertificate is a client certificate that a signer has on record.
type issuedCertificate struct {
	user, serial string // The serial number may be unknown.
	condition    clientcert.Condition
	notAfter     time.Time
}

// checkIssued reports the issued client certificates that need attention, and returns how many it has examined.
func (e *examination) checkIssued(r *report) int {
	var all []issuedCertificate
	isTruncated := false
	for _, m := range e.Signers() {
		all = append(all, m.metrics.issued...)
		isTruncated = isTruncated || len(m.metrics.issued) >= clientcert.MaxReported
	}
	slices.SortFunc(all, func(a, b issuedCertificate) int {
		return cmp.Or(a.notAfter.Compare(b.notAfter), cmp.Compare(a.user, b.user), cmp.Compare(a.serial, b.serial))
	})
	all = slices.Compact(all)
	for _, c := range all {
		e.reportIssued(r, c)
	}
	if isTruncated {
		r.add(Warning, fmt.Sprintf("this list may be incomplete: a signer names only %d certificates", clientcert.MaxReported),
			listCertificates)
	}
	return len(all)
}

func (e *examination) reportIssued(r *report, c issuedCertificate) {
	subject := "a client certificate of user " + c.user
	expires := " expires in " + Remaining(c.notAfter, e.At)
	reissue := "run `kvctl client-certificate USER` on a signer, and deploy the new certificate to the application"
	orRevoke := fmt.Sprintf(". If its key is no longer in use, run `kvctl cluster revoke %.12s`", c.serial)
	switch c.condition {
	case clientcert.NoUser:
		r.add(Warning, subject+expires+", but that user does not exist",
			"the certificate still connects, and gets the permissions of any new user with that name"+orRevoke)
	case clientcert.Overdue:
		finding := r.add(Warning, subject+expires+", and its renewal is overdue",
			"on the application's host, enable kvd-renew@NAME.timer, and check `journalctl -u 'kvd-renew@*'`"+orRevoke)
		if c.notAfter.Sub(e.At) < expiresVerySoon {
			finding.Severity = Problem
		}
	case clientcert.OtherKey: // A script that renews with fresh keys causes this, so it must not change the exit code.
		r.add(Warning, subject+expires+", and the user's newer certificate has another key", reissue+orRevoke)
	case clientcert.OldCA:
		r.add(Note, subject+" comes from the old CA, and its key has no new certificate", reissue+orRevoke)
	default:
		e.checkValidity(r, subject, reissue+orRevoke, Validity{NotAfter: c.notAfter}, false)
	}
}

const listCertificates = "run `kvctl cluster certificates` on a signer"
