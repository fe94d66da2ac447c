// Package srv reads the DNS SRV records by which a domain names the members of a cluster, under
// etcd's names of services.
package srv

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"strings"
)

// The ports that records can name.
const (
	Peers   = "etcd-server"
	Clients = "etcd-client"
)

// ErrNotOffered says that a domain has a record to state that it lacks a service.
var ErrNotOffered = errors.New(`the only target is ".": the domain says that it does not have this service (RFC 2782)`)

// Resolver is the part of a net.Resolver that looks records up.
type Resolver interface {
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// Service is a name that records are looked up by, and the scheme of their URLs.
type Service struct{ Name, Scheme string }

// Services returns the services of Peers or Clients: with TLS, and without. The suffix may be empty.
func Services(port, suffix string) []Service {
	if suffix != "" {
		suffix = "-" + suffix
	}
	return []Service{{port + "-ssl" + suffix, "https"}, {port + suffix, "http"}}
}

// Lookup returns the service's records. As a net.Resolver, it may return some beside an error.
func (s Service) Lookup(ctx context.Context, r Resolver, domain string) ([]*net.SRV, error) {
	_, records, err := r.LookupSRV(ctx, s.Name, "tcp", domain)
	offered := slices.DeleteFunc(slices.Clone(records), func(r *net.SRV) bool { return r.Target == "." })
	if len(offered) == 0 && len(records) > 0 {
		return nil, ErrNotOffered
	}
	return offered, err
}

// Host returns the target of a record, without the final dot.
func Host(r *net.SRV) string { return strings.TrimSuffix(r.Target, ".") }

// URL returns where one of the service's records leads.
func (s Service) URL(r *net.SRV) string {
	return s.Scheme + "://" + net.JoinHostPort(Host(r), strconv.Itoa(int(r.Port)))
}
