package doctor

import (
	"fmt"
	"net"
	"net/url"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/localhost"
)

// Checks of who can reach the members, and where.

func (e *examination) checkAccess() (all []Finding) {
	clear, clearPeers := map[bool]int{}, map[bool]int{}
	for _, m := range e.Members {
		for _, u := range m.GetClientURLs() {
			host, secure := hostOf(u)
			clear[!secure && !isLoopback(host)]++
		}
		for _, u := range m.GetPeerURLs() {
			host, secure := hostOf(u)
			clearPeers[!secure && !isLoopback(host)]++
		}
	}
	switch {
	case status.Code(e.AuthErr) == codes.Unimplemented: // an older server
	case e.Auth == nil:
		all = append(all, Finding{Note, "", "whether authentication is on is not told: " + Reason(e.AuthErr), e.adviceForError(e.AuthErr)})
	case !e.Auth.GetEnabled() && clear[true] > 0:
		all = append(all, Finding{Warning, "", "authentication is off and clients connect without TLS: whoever reaches the port may read and change all", "serve clients by TLS with client certificates (client-cert-auth), or turn authentication on: `kvctl user add root`; `kvctl auth enable`"})
	case e.Auth.GetEnabled() && clear[true] > 0:
		all = append(all, Finding{Warning, "", "clients connect without TLS: passwords and data can be read on the way", "set cert-file and key-file, and https:// in listen-client-urls and advertise-client-urls"})
	}
	if clearPeers[true] > 0 && len(e.Members) > 1 {
		all = append(all, Finding{Warning, "", "members speak to each other without TLS: whoever reaches a peer port can join in", "set peer-cert-file, peer-key-file, peer-trusted-ca-file and peer-client-cert-auth"})
	}
	if len(all) == 0 {
		all = append(all, Finding{Fine, "", "nothing is open to the network without TLS", ""})
	}
	return all
}

func isLoopback(host string) bool {
	ip := net.ParseIP(host)
	return localhost.Is(host) || ip != nil && ip.IsLoopback()
}

func (e *examination) checkAddresses() (all []Finding) {
	owner := map[string]string{}
	complain := func(m *Member, u, what string) {
		all = append(all, Finding{Warning, "", fmt.Sprintf("%s advertises %s, %s", m.Label(), u, what), "set advertise-client-urls (or, for peers, kvctl member update --peer-urls) to what others reach it at"})
	}
	for _, m := range e.Members {
		for _, u := range slices.Concat(m.GetClientURLs(), m.GetPeerURLs()) {
			host, _ := hostOf(u)
			ip := net.ParseIP(host)
			switch {
			case ip != nil && ip.IsUnspecified():
				complain(m, u, "which is no address to connect to")
			case isLoopback(host) && e.onSeveralHosts():
				complain(m, u, "which is another computer for everybody else")
			case owner[u] != "" && owner[u] != m.Label():
				complain(m, u, "as "+owner[u]+" does")
			}
			owner[u] = m.Label()
		}
	}
	if len(all) == 0 {
		all = append(all, Finding{Fine, "", "every member has its own", ""})
	}
	return all
}

// onSeveralHosts reports whether the members are on several computers.
func (e *examination) onSeveralHosts() bool {
	for _, m := range e.Members {
		for _, u := range m.GetPeerURLs() {
			if host, _ := hostOf(u); !isLoopback(host) {
				return len(e.Members) > 1
			}
		}
	}
	return false
}

func hostOf(address string) (host string, secure bool) {
	u, err := url.Parse(address)
	if err != nil {
		return address, false
	}
	return u.Hostname(), u.Scheme == "https"
}
