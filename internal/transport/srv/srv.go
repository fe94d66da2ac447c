// Package srv discovers the members of a cluster through DNS SRV records, using etcd's service
// names.
package srv

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"strings"
)

// The base service names for peer ports and client ports.
const (
	Peers   = "etcd-server"
	Clients = "etcd-client"
)

// ErrNotOffered means that the domain's SRV record explicitly states that the service is not
// available.
var ErrNotOffered = errors.New(`the only target is ".", which means that the domain does not offer this service (RFC 2782)`)

// Resolver is the subset of net.Resolver that looks up SRV records.
type Resolver interface {
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// Service is an SRV service name and the URL scheme of its targets.
type Service struct{ Name, Scheme string }

// Services returns the TLS and plaintext services for port, which is Peers or Clients. The suffix
// may be empty.
func Services(port, suffix string) []Service {
	if suffix != "" {
		suffix = "-" + suffix
	}
	return []Service{{port + "-ssl" + suffix, "https"}, {port + suffix, "http"}}
}

// Lookup returns the service's records. Like net.Resolver, it may return both records and an error.
func (s Service) Lookup(ctx context.Context, r Resolver, domain string) ([]*net.SRV, error) {
	_, records, err := r.LookupSRV(ctx, s.Name, "tcp", domain)
	offered := slices.DeleteFunc(slices.Clone(records), func(r *net.SRV) bool { return r.Target == "." })
	if len(offered) == 0 && len(records) > 0 {
		return nil, ErrNotOffered
	}
	return offered, err
}

// Host returns the target of a record without the trailing dot.
func Host(r *net.SRV) string { return strings.TrimSuffix(r.Target, ".") }

// URL returns the URL for one of the service's records.
func (s Service) URL(r *net.SRV) string {
	return s.Scheme + "://" + net.JoinHostPort(Host(r), strconv.Itoa(int(r.Port)))
}
