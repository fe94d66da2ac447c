package tcpproxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"kvd/internal/transport/srv"
)

// SRV configures the discovery of members through DNS SRV records.
type SRV struct {
	Domain   string
	Suffix   string // appended to the service name
	Insecure bool   // also use members whose records specify plaintext
}

// errNoEndpoints means that there is no endpoint to forward connections to.
var errNoEndpoints = errors.New("no endpoints found")

// findTargets returns the initial targets, from the options or from DNS.
func (p *Proxy) findTargets(ctx context.Context) ([]*target, error) {
	if p.o.TrustedCAFile != "" {
		if _, err := p.roots(); err != nil {
			return nil, err
		}
	}
	if p.o.SRV.Domain != "" {
		return p.discover(ctx)
	}
	var all []*target
	var errs []error
	for _, text := range p.o.Endpoints {
		t, err := parseTarget(text)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		t.verify = p.o.TrustedCAFile != ""
		if t.verify && strings.HasPrefix(text, "http://") {
			errs = append(errs, fmt.Errorf("endpoint %q does not use TLS, but --trusted-ca-file requires a certificate; "+
				"use https:// if the member has one", text))
		}
		if !slices.ContainsFunc(all, func(o *target) bool { return o.address() == t.address() }) {
			all = append(all, t)
		}
	}
	if len(errs) == 0 && len(all) == 0 {
		return nil, fmt.Errorf("%w; specify members with --endpoints or a domain with --discovery-srv", errNoEndpoints)
	}
	return all, errors.Join(errs...)
}

// discover looks up the targets in DNS. It treats a partial result as an error, so that the caller
// keeps the previously known endpoints, which are more reliable.
func (p *Proxy) discover(ctx context.Context) ([]*target, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var all []*target
	var errs []error
	unknown, insecure := 0, 0
	services := srv.Services(srv.Clients, p.o.SRV.Suffix)
	for _, s := range services {
		records, err := s.Lookup(ctx, p.resolver, p.o.SRV.Domain)
		if dns, ok := errors.AsType[*net.DNSError](err); ok && dns.IsNotFound || errors.Is(err, srv.ErrNotOffered) {
			unknown++ // most domains have only one of the two services
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("dns lookup of _%s._tcp.%s: %w", s.Name, p.o.SRV.Domain, err))
			continue
		}
		secure := s.Scheme == "https"
		if !secure && !p.o.SRV.Insecure {
			insecure += len(records)
			continue
		}
		for _, record := range records {
			all = append(all, &target{
				host: srv.Host(record), port: record.Port, priority: record.Priority, weight: record.Weight,
				otherName: p.o.SRV.Domain, verify: secure && (!p.o.SRV.Insecure || p.o.TrustedCAFile != ""),
			})
		}
	}
	switch {
	case len(errs) > unknown || len(errs) == len(services):
		return nil, errors.Join(errs...)
	case len(all) == 0:
		return nil, fmt.Errorf("%w: the SRV records of %s list no TLS endpoints and %d without TLS; "+
			"set --insecure-discovery to use those", errNoEndpoints, p.o.SRV.Domain, insecure)
	case insecure > 0:
		p.log.Warn("ignoring endpoints without TLS", "discovery-srv", p.o.SRV.Domain, "endpoints", insecure)
	}
	return all, nil
}
