package listen

import (
	"context"
	"crypto/x509"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"kvd/internal/transport/localhost"
)

// checkRemote verifies that a certificate names the address that the client connects from, either
// as an IP address or as a DNS name that resolves to it. As in etcd, a certificate with neither
// kind of name is accepted.
func checkRemote(ctx context.Context, cert *x509.Certificate, remote net.Addr) error {
	if len(cert.IPAddresses) == 0 && len(cert.DNSNames) == 0 {
		return nil
	}
	host, _, err := net.SplitHostPort(remote.String())
	if err != nil {
		return err
	}
	if len(cert.IPAddresses) > 0 && cert.VerifyHostname(host) == nil {
		return nil
	}
	if namesHost(ctx, cert.DNSNames, host) {
		return nil
	}
	return fmt.Errorf("tls: %q does not match any of DNSNames %q, IP addresses %v", host, cert.DNSNames, cert.IPAddresses)
}

// namesHost reports whether one of the DNS names refers to the host. All names are matched against
// a reverse lookup of the host. Names without a wildcard are also resolved and compared by address.
func namesHost(ctx context.Context, names []string, host string) bool {
	if len(names) == 0 {
		return false
	}
	ip, err := netip.ParseAddr(host)
	fromLocalhost := err == nil && slices.Contains(localhost.Addresses(), ip.Unmap())
	if fromLocalhost && slices.ContainsFunc(names, localhost.Is) {
		return true
	}
	own, _ := net.DefaultResolver.LookupAddr(ctx, host) // a failed lookup counts as no match
	for _, name := range own {
		name = strings.TrimSuffix(name, ".")
		for _, wanted := range names {
			suffix, wild := strings.CutPrefix(wanted, "*")
			if wanted == name || wild && strings.HasPrefix(suffix, ".") && strings.HasSuffix(name, suffix) {
				return true
			}
		}
	}
	for _, wanted := range names {
		if strings.HasPrefix(wanted, "*.") || localhost.Is(wanted) {
			continue
		}
		addrs, _ := net.DefaultResolver.LookupHost(ctx, wanted) // a failed lookup counts as no match
		if slices.Contains(addrs, host) {
			return true
		}
	}
	return false
}
