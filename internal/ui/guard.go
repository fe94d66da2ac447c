package ui

import (
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/localhost"
)

// contentPolicy lets the page run its own files and talk to its own member, and nothing else. With
// trusted types and no policy to make them, the browser refuses every assignment of text as HTML.
const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// guard keeps other sites away from the page: those that have pointed a name of their own at its
// address, those that send it requests, and those that want it in a frame.
func guard(next http.Handler, hosts []string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentPolicy)
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Cache-Control", "no-store")
		if r.TLS == nil && !ownHost(r.Host, hosts) { // with TLS the certificate says which names are ours
			http.Error(w, "Without TLS the page answers at localhost, at an address, and at the names in host-whitelist: use one of these.", http.StatusMisdirectedRequest)
			return
		}
		// Another origin cannot send this type without a preflight request, which never succeeds.
		if r.Method == http.MethodPost && r.Header.Get("Content-Type") != "application/json" || new(http.CrossOriginProtection).Check(r) != nil {
			http.Error(w, "Only the page itself may ask for this.", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// ownHost reports whether a request's host is one that no stranger's DNS can have pointed here.
func ownHost(hostPort string, listed []string) bool {
	host := (&url.URL{Host: hostPort}).Hostname()
	if _, err := netip.ParseAddr(host); err == nil || localhost.Is(host) {
		return true
	}
	return slices.ContainsFunc(listed, func(name string) bool { return name != "*" && strings.EqualFold(name, host) })
}
