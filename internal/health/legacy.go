package health

import (
	"regexp"
	"slices"
	"strings"
)

// This file adapts a Report to the errors field of a Status response, which is all that etcd and kvd 1.15.0 know. It
// is the only code that reads a problem's text, which cannot change in those versions. FromMetrics supplies their Facts.

// kvctl 1.15.0 sets these gRPC metadata keys to receive more than the problems that block writes. Other clients may
// treat any error as a failed member.
const (
	WarningsKey = "kvd-warnings" // asks for all problems
	NoticesKey  = "kvd-notices"  // asks for the notices and a learner's role
)

const (
	problemPrefix   = "kvd: "
	noticePrefix    = "kvd notice: "
	spareError      = "kvd role: spare"
	undersizedError = "this learner has too little memory or too small a quota for the cluster's data, and stays a learner; " +
		"give it the memory limit, quota-backend-bytes and quota-index-bytes of the other members and restart it, " +
		"or remove it with \"kvctl member remove\""
)

// StatusErrors returns the errors for a client that has not asked for the Report, given which keys it has set.
func (r Report) StatusErrors(warnings, notices bool) []string {
	all := slices.Clone(r.Errors)
	for _, p := range r.Problems {
		if p.Code == VolumeUnused || p.Code == LoopbackOnly {
			p.Text = p.WithRemedy()
		}
		if p.Code.BlocksWrites() || warnings && p.Code != Undersized {
			all = append(all, problemPrefix+p.String())
		}
	}
	if !notices {
		return all
	}
	for _, n := range r.Notices {
		all = append(all, noticePrefix+string(n.State)+": "+n.String())
	}
	if r.Spare {
		all = append(all, spareError)
	}
	if r.Problems.Has(Undersized) {
		all = append(all, undersizedError)
	}
	return all
}

// fromStatusErrors is the inverse of StatusErrors.
func fromStatusErrors(errors []string) (r Report) {
	for _, text := range errors {
		switch fields := strings.SplitN(text, ": ", 4); {
		case text == spareError:
			r.Spare = true
		case text == undersizedError:
			r.Problems = append(r.Problems, New(Undersized))
		case strings.HasPrefix(text, noticePrefix) && len(fields) == 4:
			r.Notices = append(r.Notices, Notice{Mechanism(fields[2]), State(fields[1]), fields[3]})
		case strings.HasPrefix(text, problemPrefix) && len(fields) > 2:
			r.Problems = append(r.Problems, legacyProblem(Code(fields[1]), strings.Join(fields[2:], ": ")))
		default:
			r.Errors = append(r.Errors, text)
		}
	}
	return r
}

// legacyProblem recovers the arguments that a diagnosis or a remedy needs.
func legacyProblem(code Code, text string) Problem {
	find := func(pattern string) string { return regexp.MustCompile(pattern + "|$").FindStringSubmatch(text)[1] }
	switch code {
	case PeerUnresolved:
		return Problem{code, Args{"hosts": find(`fail for (.*), so `)}, text}
	case VolumeUnused, LoopbackOnly:
		return New(code, "dir", find(`ETCD_DATA_DIR=(\S+)`))
	default:
		return Problem{Code: code, Text: text}
	}
}
