package doctor

import (
	"fmt"
	"net"
	"net/url"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/health/remedy"
	"kvd/internal/transport/localhost"
)

// This file checks the members' network exposure and advertised addresses.

func (e *examination) checkAccess(r *report) {
	var plaintextClients, plaintextPeers bool // a non-loopback URL does not use TLS
	for _, m := range e.Members {
		plaintextClients = plaintextClients || slices.ContainsFunc(m.GetClientURLs(), isExposed)
		plaintextPeers = plaintextPeers || slices.ContainsFunc(m.GetPeerURLs(), isExposed)
	}
	switch {
	case status.Code(e.AuthErr) == codes.Unimplemented: // the server is too old for AuthStatus
	case e.Auth == nil:
		r.add(Note, "could not get the authentication status: "+Reason(e.AuthErr), e.adviceForError(e.AuthErr)).
			dueTo(e.causeOfError(e.AuthErr))
	case !e.Auth.GetEnabled() && plaintextClients:
		r.add(Warning, "authentication is disabled and clients connect without TLS, "+
			"so anyone who can reach the port can read and modify all data",
			"require TLS client certificates (client-cert-auth), or enable authentication with ", remedy.Kvctl("user add root"),
			" and ", remedy.Kvctl("auth enable"))
	case e.Auth.GetEnabled() && plaintextClients:
		r.add(Warning, "clients connect without TLS, so passwords and data cross the network unencrypted",
			"set cert-file and key-file, and use https:// in listen-client-urls and advertise-client-urls")
	}
	if plaintextPeers && len(e.Members) > 1 {
		r.add(Warning, "members connect to each other without TLS, so anyone who can reach a peer port can impersonate a member",
			"set peer-cert-file, peer-key-file, peer-trusted-ca-file and peer-client-cert-auth")
	}
	r.passIfEmpty("no URL is exposed to the network without TLS")
}

func isExposed(address string) bool {
	host, secure := hostOf(address)
	return !secure && !localhost.IsLoopback(host)
}

func (e *examination) checkAddresses(r *report) {
	owner := map[string]string{}
	warn := func(m *Member, u, what string) {
		r.add(Warning, fmt.Sprintf("%s advertises %s, %s", m.Label(), u, what),
			"set advertise-client-urls to an address that other hosts can reach; for a peer URL, use ",
			remedy.Kvctl("member update "+m.hexID()+" --peer-urls=URL"))
	}
	for _, m := range e.Members {
		for _, u := range slices.Concat(m.GetClientURLs(), m.GetPeerURLs()) {
			host, _ := hostOf(u)
			ip := net.ParseIP(host)
			switch {
			case ip != nil && ip.IsUnspecified():
				warn(m, u, "which is a wildcard address that clients cannot connect to")
			case localhost.IsLoopback(host) && e.onSeveralHosts():
				warn(m, u, "which is a loopback address that other hosts cannot reach")
			case owner[u] != "" && owner[u] != m.Label():
				warn(m, u, "which "+owner[u]+" also advertises")
			}
			owner[u] = m.Label()
		}
	}
	r.passIfEmpty("every member advertises its own addresses")
}

// onSeveralHosts reports whether the members run on more than one host.
func (e *examination) onSeveralHosts() bool {
	for _, m := range e.Members {
		for _, u := range m.GetPeerURLs() {
			if host, _ := hostOf(u); !localhost.IsLoopback(host) {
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
