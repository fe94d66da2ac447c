package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"

	"kvd/internal/srv"
)

// Observe returns the peer URLs of the cluster that meets at the discovery
// service, once it is whole. It registers nothing.
func (d Discovery) Observe(ctx context.Context, log *slog.Logger, progress func(string)) ([]string, error) {
	m := newRegistration(d.Token, 0, Seed{}, log.With("discovery-token", d.Token, "discovery-endpoints", strings.Join(d.Endpoints, ",")), progress)
	client, err := d.connect(ctx, m)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	defer client.close()
	m.registry = client
	seeds, err := m.observe(ctx)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	return peerURLsOf(seeds), nil
}

// observe waits until enough have registered, and returns the founders.
func (m *registration) observe(ctx context.Context) ([]Seed, error) {
	if !strings.HasPrefix(m.home, registryRoot+"/") {
		return nil, errBadToken
	}
	for {
		size, found, revision, err := m.readRegistry(ctx)
		if err != nil {
			return nil, err
		}
		if len(found) >= size {
			return seedsOf(found[:size])
		}
		m.progress(fmt.Sprintf("waiting for %d of %d members in discovery", size-len(found), size))
		if err := m.await(ctx, revision); err != nil {
			return nil, err
		}
	}
}

// PeerURLs returns where the domain's records say that members listen for members.
// Nil: the system's resolver.
func (s SRV) PeerURLs(ctx context.Context, r Resolver) ([]string, error) {
	return s.urls(ctx, r, srv.Peers)
}

// ClientURLs returns where the domain's records say that members listen for clients.
// Nil: the system's resolver.
func (s SRV) ClientURLs(ctx context.Context, r Resolver) ([]string, error) {
	return s.urls(ctx, r, srv.Clients)
}

// urls returns the URLs of the records for a port. It is an error if there are none.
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
		return nil, fmt.Errorf("no SRV record of %s tells a member: %w", s.Domain, errors.Join(problems...))
	}
	return urls, nil
}
