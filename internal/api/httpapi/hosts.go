package httpapi

import (
	"net/netip"
	"slices"
	"strings"

	"kvd/internal/transport/localhost"
)

// hostAllowed reports whether the whitelist allows a host. Listing localhost or any of its
// addresses allows all of them.
func (s *Server) hostAllowed(host string) bool {
	return allows(s.o.HostWhitelist, host) || isLocalhost(host) && slices.ContainsFunc(s.o.HostWhitelist, isLocalhost)
}

// isLocalhost reports whether a host is localhost, by name or by address.
func isLocalhost(host string) bool {
	at, err := netip.ParseAddr(strings.Trim(host, "[]"))
	return localhost.Is(host) || err == nil && slices.Contains(localhost.Addresses(), at)
}
