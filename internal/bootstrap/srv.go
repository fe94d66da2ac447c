package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/transport/srv"
)

// SRV identifies the DNS SRV records that list the members of the cluster to bootstrap or join. An
// empty Domain disables DNS discovery.
type SRV struct {
	Domain string
	Suffix string // appended to the service name
}

// srvFinder discovers a cluster's seeds from SRV records.
type srvFinder struct {
	nameResolver
	domain     SRV
	name       string   // this member's name
	advertised []string // this member's peer URLs
}

func (o *Options) srvFinder() srvFinder { return srvFinder{o.resolver(), o.SRV, o.Name, o.Advertised} }

// seeds converts the domain's records to seeds. A record that resolves to this member gets its
// name. The others are numbered, because their names are unknown until they run.
func (f srvFinder) seeds(ctx context.Context) ([]Seed, error) {
	var seeds []Seed
	var problems []error
	for _, s := range srv.Services(srv.Peers, f.domain.Suffix) {
		limited, cancel := context.WithTimeout(ctx, resolveLimit)
		found, err := f.lookUpService(limited, s, len(seeds))
		cancel()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		f.log.Info("get cluster for "+s.Name+" SRV", "service-scheme", s.Scheme, "service-name", s.Name, "server-name", f.name,
			"discovery-srv", f.domain.Domain, "advertise-peer-urls", f.advertised, "found-cluster", pairs(found...), "error", err)
		if _, isGone := errors.AsType[*unresolvedError](err); isGone {
			return nil, err
		}
		if err != nil {
			problems = append(problems, err)
		}
		seeds = append(seeds, found...)
	}
	problem := errors.Join(problems...)
	if len(seeds) == 0 {
		return nil, problem
	}
	if problem != nil {
		f.log.Warn("failed to resolve during SRV discovery", "error", problem)
	}
	seeds = merge(seeds)
	for _, s := range seeds {
		f.log.Info("got bootstrap from DNS for etcd-server", "node", pairs(s))
	}
	if !slices.ContainsFunc(seeds, func(s Seed) bool { return s.Name == f.name }) {
		return nil, fmt.Errorf("cannot find local etcd member %q in SRV records: none of %s leads to %s",
			f.name, pairs(seeds...), strings.Join(f.advertised, ","))
	}
	return seeds, nil
}

// unresolvedError means that a record's target has no address. etcd skips such a record, but then
// members that query at different times can bootstrap different clusters.
type unresolvedError struct {
	service, host string
	err           error
}

func (e *unresolvedError) Error() string {
	return fmt.Sprintf("an SRV record of %s names %s, which has no address yet (%v); add the address, or remove the record",
		e.service, e.host, e.err)
}

func (e *unresolvedError) Unwrap() error { return e.err }

// lookUpService converts the records of one service to seeds. number is the first number available
// for naming other members.
func (f srvFinder) lookUpService(ctx context.Context, s srv.Service, number int) ([]Seed, error) {
	failed := func(err error) error { return fmt.Errorf("error querying DNS SRV records for _%s %w", s.Name, err) }
	own, err := f.ownAddresses(ctx)
	if err != nil {
		return nil, failed(err)
	}
	records, err := f.lookUpRecords(ctx, s)
	if err != nil && len(records) == 0 {
		return nil, failed(err)
	}
	var seeds []Seed
	for _, r := range records {
		host := srv.Host(r)
		port := strconv.Itoa(int(r.Port))
		at, lookErr := f.addressOf(ctx, host, port)
		if lookErr != nil {
			return nil, &unresolvedError{"_" + s.Name + "._tcp." + f.domain.Domain, host, lookErr}
		}
		peerURL := s.URL(r)
		u, isOwn := own[at]
		switch {
		case isOwn && u.Scheme != s.Scheme:
			err = fmt.Errorf("bootstrap at %s from DNS for %s has scheme mismatch with expected peer %s", peerURL, s.Name, &u)
		case isOwn:
			seeds = append(seeds, Seed{f.name, []string{peerURL}})
		default:
			seeds = append(seeds, Seed{f.numbered(number), []string{peerURL}})
			number++
		}
	}
	if len(seeds) == 0 && err != nil {
		return nil, failed(err)
	}
	return seeds, nil
}

// numbered returns a placeholder name for another member. If this member's own name is a number,
// that number is skipped.
func (f srvFinder) numbered(number int) string {
	if own, err := strconv.Atoi(f.name); err == nil && own <= number {
		number++
	}
	return strconv.Itoa(number)
}

// ownAddresses returns this member's peer URLs, keyed by resolved address.
func (f srvFinder) ownAddresses(ctx context.Context) (map[netip.AddrPort]url.URL, error) {
	own := map[netip.AddrPort]url.URL{}
	for _, text := range f.advertised {
		u, err := url.Parse(text)
		if err != nil {
			return nil, err
		}
		if u.Scheme == "unix" || u.Scheme == "unixs" {
			continue // no SRV record can point to a Unix socket
		}
		at, err := f.addressOf(ctx, u.Hostname(), u.Port())
		if err != nil {
			return nil, err
		}
		own[at] = *u
	}
	return own, nil
}

// lookUpRecords queries the SRV records and retries while DNS is failing. It does not retry "not
// found", because most domains have only one of the two services.
func (f srvFinder) lookUpRecords(ctx context.Context, s srv.Service) (records []*net.SRV, err error) {
	f.progress("asking DNS for _" + s.Name + "._tcp." + f.domain.Domain)
	// Once ctx is done, the result is the error of the last attempt.
	_ = clock.Backoff{Delay: resolvePause}.Retry(ctx, func(delay time.Duration) (bool, error) {
		records, err = s.Lookup(ctx, f.resolver, f.domain.Domain)
		var dnsErr *net.DNSError
		if err == nil || len(records) > 0 || !errors.As(err, &dnsErr) || dnsErr.IsNotFound {
			return false, nil
		}
		f.log.Warn("failed to look up SRV records", "service-name", s.Name, "discovery-srv", f.domain.Domain,
			"retry-interval", delay, "error", err)
		return true, nil
	})
	return records, err
}

// merge combines seeds that have the same name, and sorts the result by name.
func merge(seeds []Seed) []Seed {
	var all []Seed
	for _, s := range seeds {
		at := slices.IndexFunc(all, func(o Seed) bool { return o.Name == s.Name })
		if at < 0 {
			all = append(all, Seed{s.Name, slices.Clone(s.PeerURLs)})
			continue
		}
		all[at].PeerURLs = sorted(append(all[at].PeerURLs, s.PeerURLs...))
	}
	slices.SortFunc(all, func(a, b Seed) int { return strings.Compare(a.Name, b.Name) })
	return all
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

// Seeds returns the initial cluster, from the options or from DNS. The result is empty if the
// discovery service is used.
func (o *Options) Seeds(ctx context.Context) ([]Seed, error) {
	complete := *o
	complete.complete()
	switch {
	case len(o.Discovery.Endpoints) > 0:
		return nil, nil
	case o.SRV.Domain != "":
		return complete.srvFinder().seeds(ctx)
	}
	return o.Cluster, nil
}
