package ui

import (
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/transport/localhost"
)

// contentPolicy allows the web UI to load only its own files and to contact only its own member.
// Because it requires Trusted Types and allows no policy to create them, the browser rejects every
// assignment of a string as HTML.
const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// guard protects the web UI against DNS rebinding, cross-site requests and framing.
func guard(next http.Handler, hosts []string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentPolicy)
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Cache-Control", "no-store")
		if r.TLS == nil && !ownHost(r.Host, hosts) { // with TLS, the certificate determines the valid names
			http.Error(w, "Without TLS, the web UI accepts only localhost, an IP address "+
				"or a name in host-whitelist as the host. Use one of these.", http.StatusMisdirectedRequest)
			return
		}
		// Another origin cannot send this content type without a preflight request, which never
		// succeeds.
		wrongType := r.Method == http.MethodPost && r.Header.Get("Content-Type") != "application/json"
		if wrongType || new(http.CrossOriginProtection).Check(r) != nil {
			http.Error(w, "Only the web UI itself may send this request.", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// ownHost reports whether a request's host is safe from DNS rebinding: an IP address, localhost or
// a listed name.
func ownHost(hostPort string, listed []string) bool {
	host := (&url.URL{Host: hostPort}).Hostname()
	if _, err := netip.ParseAddr(host); err == nil || localhost.Is(host) {
		return true
	}
	return slices.ContainsFunc(listed, func(name string) bool { return name != "*" && strings.EqualFold(name, host) })
}
