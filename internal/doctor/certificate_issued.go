package doctor

import (
	"cmp"
	"fmt"
	"slices"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/pki/clientcert"
)

// checkIssued reports the issued client certificates that need attention, and returns how many it has examined.
func (e *examination) checkIssued(r *report) int {
	var all []health.Issued
	isTruncated := false
	for _, m := range e.Signers() {
		all = append(all, m.facts.Issued...)
		isTruncated = isTruncated || len(m.facts.Issued) >= clientcert.MaxReported
	}
	slices.SortFunc(all, func(a, b health.Issued) int {
		return cmp.Or(a.NotAfter.Compare(b.NotAfter), cmp.Compare(a.User, b.User), cmp.Compare(a.Serial, b.Serial))
	})
	all = slices.Compact(all)
	for _, c := range all {
		e.reportIssued(r, c)
	}
	if isTruncated {
		r.add(Warning, fmt.Sprintf("this list may be incomplete: a signer names only %d certificates", clientcert.MaxReported),
			onSigner("cluster certificates"))
	}
	return len(all)
}

func (e *examination) reportIssued(r *report, c health.Issued) {
	subject := "a client certificate of user " + c.User
	expires := " expires in " + Remaining(c.NotAfter, e.At)
	orRevoke := remedy.New("If its key is no longer in use, run ", remedy.Kvctl(fmt.Sprintf("cluster revoke %.12s", c.Serial)))
	reissue := remedy.New(onSigner("client-certificate USER"), ", and deploy the new certificate to the application", then, orRevoke)
	switch clientcert.Condition(c.Condition) {
	case clientcert.NoUser:
		r.add(Warning, subject+expires+", but that user does not exist",
			"the certificate still connects, and gets the permissions of any new user with that name", then, orRevoke)
	case clientcert.Overdue:
		finding := r.add(Warning, subject+expires+", and its renewal is overdue",
			"on the application's host, enable kvd-renew@NAME.timer, and check ", remedy.Command("journalctl -u 'kvd-renew@*'"),
			then, orRevoke)
		if c.NotAfter.Sub(e.At) < expiresVerySoon {
			finding.Severity = Problem
		}
	case clientcert.OtherKey: // A script that renews with fresh keys causes this, so it must not change the exit code.
		r.add(Warning, subject+expires+", and the user's newer certificate has another key", reissue)
	case clientcert.OldCA:
		r.add(Note, subject+" comes from the old CA, and its key has no new certificate", reissue)
	default:
		e.checkValidity(r, subject, reissue, Validity{NotAfter: c.NotAfter}, false)
	}
}
