package doctor

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
)

// Failure is a way in which a connection fails. Its value is the text by which Go's libraries or gRPC name it. gRPC
// keeps nothing else of such an error, so there is no type to test for.
type Failure string

// The failures.
const (
	Refused           Failure = "connection refused"
	NoSuchHost        Failure = "no such host"
	NoRoute           Failure = "no route to host"
	DialTimeout       Failure = "i/o timeout"
	MissingPort       Failure = "missing port in address"
	UnknownPort       Failure = "unknown port"
	UnknownCA         Failure = "certificate signed by unknown authority"
	Expired           Failure = "certificate has expired"
	BadCertificate    Failure = "certificate"
	BadHandshake      Failure = "handshake"
	NotPlaintext      Failure = "error reading server preface"
	RejectedHandshake Failure = "remote error: tls: "
	Unverified        Failure = "x509: "
	NoConnection      Failure = "latest balancer error: "
)

// In reports whether the text of an error names the failure.
func (f Failure) In(text string) bool { return strings.Contains(text, string(f)) }

// Detail returns what follows the failure in the text of an error, or "".
func (f Failure) Detail(text string) string {
	_, detail, _ := strings.Cut(text, string(f))
	return detail
}

// Reason returns a short description of the cause of err.
func Reason(err error) string {
	text := err.Error()
	if host := unresolvedHost(err); host != "" && !NoSuchHost.In(text) {
		return "the DNS lookup of " + host + " failed"
	}
	for _, known := range []Failure{Refused, NoSuchHost, NoRoute, DialTimeout, UnknownCA, Expired} {
		if known.In(text) {
			return string(known)
		}
	}
	if RejectedHandshake.In(text) {
		return "the member rejected this client's TLS handshake: " + RejectedHandshake.Detail(text)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "no response"
	}
	return text
}

// isNetworkError reports whether a request failed before a TLS handshake could begin.
func isNetworkError(err error) bool {
	return slices.ContainsFunc([]Failure{Refused, NoSuchHost, NoRoute, DialTimeout}, func(f Failure) bool { return f.In(err.Error()) })
}

// unresolvedHost returns the host name whose lookup failed with err, or "" for other errors.
func unresolvedHost(err error) string {
	if lookup, failed := errors.AsType[*net.DNSError](err); failed {
		return lookup.Name
	}
	return ""
}
