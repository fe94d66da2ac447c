package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"

	"kvd/internal/transport/srv"
)

// Observe waits until all members have registered with the discovery service and returns their peer
// URLs. It does not register the caller.
func (d Discovery) Observe(ctx context.Context, log *slog.Logger, progress func(string)) ([]string, error) {
	log = log.With("discovery-token", d.Token, "discovery-endpoints", strings.Join(d.Endpoints, ","))
	r := newRegistration(d.Token, 0, Seed{}, log, progress)
	client, err := d.connect(ctx, r)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	defer client.close()
	r.registry = client
	seeds, err := r.observe(ctx)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	return peerURLsOf(seeds), nil
}

// observe waits until enough members have registered and returns the initial members.
func (r *registration) observe(ctx context.Context) ([]Seed, error) {
	if !strings.HasPrefix(r.prefix, registryRoot+"/") {
		return nil, errBadToken
	}
	for {
		size, found, revision, err := r.readRegistry(ctx)
		if err != nil {
			return nil, err
		}
		if len(found) >= size {
			return seedsOf(found[:size])
		}
		r.progress(fmt.Sprintf("waiting for %d of %d members in discovery", size-len(found), size))
		if err := r.await(ctx, revision); err != nil {
			return nil, err
		}
	}
}

// PeerURLs returns the peer URLs in the domain's SRV records. A nil r selects the system resolver.
func (s SRV) PeerURLs(ctx context.Context, r Resolver) ([]string, error) {
	return s.urls(ctx, r, srv.Peers)
}

// ClientURLs returns the client URLs in the domain's SRV records. A nil r selects the system
// resolver.
func (s SRV) ClientURLs(ctx context.Context, r Resolver) ([]string, error) {
	return s.urls(ctx, r, srv.Clients)
}

// urls returns the URLs in the SRV records for a kind of port, or an error if there are none.
func (s SRV) urls(ctx context.Context, r Resolver, port string) ([]string, error) {
	if r == nil {
		r = net.DefaultResolver
	}
	var urls []string
	var problems []error
	for _, service := range srv.Services(port, s.Suffix) {
		records, err := service.Lookup(ctx, r, s.Domain)
		if err != nil {
			problems = append(problems, err)
		}
		for _, record := range records {
			if u := service.URL(record); !slices.Contains(urls, u) {
				urls = append(urls, u)
			}
		}
	}
	if len(urls) == 0 {
		return nil, fmt.Errorf("no SRV record of %s lists a member: %w", s.Domain, errors.Join(problems...))
	}
	return urls, nil
}
