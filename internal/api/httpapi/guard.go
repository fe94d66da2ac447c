package httpapi

import (
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/transport/localhost"
)

// guard wraps a handler with two checks and adds the CORS headers. It rejects plaintext requests
// for a host that is not on the whitelist, which prevents DNS rebinding (CVE-2018-5702). It also
// rejects requests from web pages whose origin is not allowed (CVE-2018-1098).
func (s *Server) guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if rest, ok := strings.CutPrefix(r.URL.Path, "/v3beta/"); ok {
			r.URL.Path = "/v3/" + rest
		}
		if host := hostname(r.Host); r.TLS == nil && !s.hostAllowed(host) {
			host = host[:min(len(host), maxEchoedBytes)]
			s.log.LogAttrs(r.Context(), slog.LevelWarn, "rejected a request because its host is not in host-whitelist",
				slog.String("host", host))
			http.Error(w, fmt.Sprintf("\nThis server rejects requests for the host %q because it is not on the host whitelist.\n\n"+
				"Either use TLS, which accepts any host, or add the host:\n  --host-whitelist %q\n\n"+
				"This check protects against DNS rebinding (CVE-2018-5702).\n", host, host), http.StatusMisdirectedRequest)
			return
		}
		if !s.originAllowed(r) {
			s.rejectOrigin(w, r)
			return
		}
		if strings.HasPrefix(r.URL.Path, "/v3/") && s.certificateIgnored(r) {
			http.Error(w,
				"CommonName of client sending a request against gateway will be ignored and not used as expected",
				http.StatusBadRequest)
			return
		}
		if slices.Contains(s.o.CORS, "*") {
			setCORSHeaders(w, "*")
		} else if origin := r.Header.Get("Origin"); s.listsOrigin(origin) {
			setCORSHeaders(w, origin)
		}
		if r.Method == http.MethodOptions {
			w.WriteHeader(http.StatusOK)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// certificateIgnored reports whether the client might wrongly expect its certificate's common name
// to authenticate it. The JSON gateway identifies users only by token. A client that sends or
// requests a token evidently does not rely on its certificate.
func (s *Server) certificateIgnored(r *http.Request) bool {
	certificatesNameUsers := r.TLS != nil && s.o.ClientCertAuth && s.member.Authenticates != nil
	if !certificatesNameUsers || r.URL.Path == loginPath || hasToken(r) {
		return false
	}
	named := slices.ContainsFunc(r.TLS.VerifiedChains, func(chain []*x509.Certificate) bool {
		return len(chain) > 0 && chain[0].Subject.CommonName != ""
	})
	return named && s.member.Authenticates()
}

// loginPath is where clients exchange a password for a token.
const loginPath = "/v3/auth/authenticate"

// hasToken reports whether a request carries a token, valid or not, in a place where the services
// look for one.
func hasToken(r *http.Request) bool {
	if isWebSocket(r) {
		return webSocketToken(r) != ""
	}
	return r.Header.Get("Authorization") != "" ||
		r.Header.Get("Grpc-Metadata-Token") != "" ||
		r.Header.Get("Grpc-Metadata-Authorization") != ""
}

// originAllowed reports whether the request's origin, if it has one, may use this server. The server must
// enforce this itself. Browsers send forms and plain text, and open WebSockets, without a preflight
// request, so the RPC would already have run when the browser sees the CORS headers.
func (s *Server) originAllowed(r *http.Request) bool {
	given := r.Header.Values("Origin")
	if len(given) == 0 || slices.Contains(s.o.CORS, "*") || s.listsOrigin(given[0]) {
		return true
	}
	return isSameOrigin(r, given[0]) && s.isOwnHost(r)
}

// isOwnHost reports whether the request's host certainly belongs to this server. Without TLS, any site can make its
// own name resolve to this server, and its pages then have the same origin.
func (s *Server) isOwnHost(r *http.Request) bool {
	host := hostname(r.Host)
	isAddress := net.ParseIP(strings.Trim(host, "[]")) != nil
	return r.TLS != nil || isAddress || localhost.Is(host) || slices.Contains(s.o.HostWhitelist, host)
}

// listsOrigin reports whether Options.CORS contains an origin. The origins are compared in parsed
// form, because listed origins always have a port and browsers omit default ports.
func (s *Server) listsOrigin(origin string) bool {
	asked, ok := parseOrigin(origin)
	return ok && slices.ContainsFunc(s.o.CORS, func(listed string) bool {
		l, ok := parseOrigin(listed)
		return ok && l == asked
	})
}

// isSameOrigin reports whether the origin is this server. A plaintext request may have either scheme,
// because TLS may have been terminated in front of the server.
func isSameOrigin(r *http.Request, text string) bool {
	asked, ok := parseOrigin(text)
	own, valid := parseOrigin(asked.scheme + "://" + r.Host)
	return ok && valid && own == asked && (r.TLS == nil || asked.scheme == "https")
}

// origin is a parsed web origin.
type origin struct{ scheme, host, port string }

// parseOrigin parses an origin. It returns false for "null" and for malformed origins.
func parseOrigin(text string) (o origin, ok bool) {
	u, err := url.Parse(text)
	if err != nil || u.Host == "" {
		return o, false
	}
	o = origin{strings.ToLower(u.Scheme), strings.ToLower(u.Hostname()), u.Port()}
	switch {
	case o.port != "":
	case o.scheme == "http":
		o.port = "80"
	case o.scheme == "https":
		o.port = "443"
	}
	return o, true
}

func (s *Server) rejectOrigin(w http.ResponseWriter, r *http.Request) {
	origin := r.Header.Get("Origin")
	origin = origin[:min(len(origin), maxEchoedBytes)]
	s.log.LogAttrs(r.Context(), slog.LevelWarn, "rejected a request because its origin is not in cors",
		slog.String("origin", origin), slog.String("path", r.URL.Path))
	http.Error(w,
		fmt.Sprintf("This server rejects requests from the origin %q because the cors option does not list it.", origin),
		http.StatusForbidden)
}

// maxEchoedBytes limits how much client-supplied text is repeated in a response or log line.
const maxEchoedBytes = 200

// hostname returns a Host header without its port.
func hostname(host string) string {
	if name, _, err := net.SplitHostPort(host); err == nil {
		return name
	}
	return host
}

func setCORSHeaders(w http.ResponseWriter, origin string) {
	w.Header().Add("Access-Control-Allow-Methods", "POST, GET, OPTIONS, PUT, DELETE")
	w.Header().Add("Access-Control-Allow-Origin", origin)
	w.Header().Add("Access-Control-Allow-Headers", "accept, content-type, authorization")
}

// hostAllowed reports whether the whitelist allows a host. Listing localhost or any of its
// addresses allows all of them.
func (s *Server) hostAllowed(host string) bool {
	return len(s.o.HostWhitelist) == 0 || slices.ContainsFunc(s.o.HostWhitelist, func(listed string) bool {
		return listed == "*" || listed == host || isLocalhost(listed) && isLocalhost(host)
	})
}

// isLocalhost reports whether a host is localhost, by name or by address.
func isLocalhost(host string) bool {
	at, err := netip.ParseAddr(strings.Trim(host, "[]"))
	return localhost.Is(host) || err == nil && slices.Contains(localhost.Addresses(), at)
}
