package bootstrap

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/transport/localhost"
)

const (
	resolveLimit = 30 * time.Second // total for all names
	resolvePause = time.Second      // between retries
)

// nameResolver resolves host names with retries.
type nameResolver struct {
	resolver Resolver
	log      *slog.Logger
	progress func(string)
}

func (o *Options) resolver() nameResolver { return nameResolver{o.Resolver, o.Logger, o.Progress} }

// checkSameAddresses resolves the host names in two lists of URLs and returns an error if the results differ.
func (r nameResolver) checkSameAddresses(ctx context.Context, advertised, listed []string) error {
	if len(advertised) != len(listed) {
		return fmt.Errorf("len(%q) != len(%q)", advertised, listed)
	}
	var resolved [2][]string
	for i, all := range [][]string{advertised, listed} {
		for _, text := range all {
			at, err := r.resolveURL(ctx, text)
			if err != nil {
				return fmt.Errorf("failed to resolve %q (%w)", text, err)
			}
			resolved[i] = append(resolved[i], at)
		}
		slices.Sort(resolved[i])
	}
	for i, at := range resolved[0] {
		if at != resolved[1][i] {
			return fmt.Errorf("resolved urls: %q != %q", at, resolved[1][i])
		}
	}
	return nil
}

// resolveURL replaces the host name in a URL with its address. It leaves localhost and Unix socket
// paths unchanged.
func (r nameResolver) resolveURL(ctx context.Context, text string) (string, error) {
	u, err := url.Parse(text)
	if err != nil {
		return "", err
	}
	if u.Scheme == "unix" || u.Scheme == "unixs" || u.Hostname() == "localhost" {
		return text, nil
	}
	address, err := netip.ParseAddr(u.Hostname())
	if err != nil {
		if address, err = r.lookUp(ctx, u.Hostname()); err != nil {
			return "", err
		}
		r.log.Info("resolved URL Host", "url", text, "host", u.Host, "resolved-addr", address.String())
	}
	u.Host = net.JoinHostPort(address.Unmap().String(), u.Port()) // use the canonical form of the address
	return u.String(), nil
}

// Resolver looks up hosts and SRV records. *net.Resolver implements it.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// lookUp returns the first address of a host. It retries until ctx is canceled, because DNS may
// become available after this process starts during boot.
func (r nameResolver) lookUp(ctx context.Context, host string) (address netip.Addr, err error) {
	r.progress("resolving " + host)
	// Once ctx is done, the result is the error of the last attempt.
	_ = clock.Backoff{Delay: resolvePause}.Retry(ctx, func(delay time.Duration) (bool, error) {
		var all []netip.Addr
		all, err = localhost.Lookup(ctx, r.resolver, host)
		if err == nil && len(all) > 0 {
			address = all[0].Unmap()
			return false, nil
		}
		if err == nil {
			err = fmt.Errorf("lookup %s: it has no address", host)
		}
		r.log.Warn("failed to resolve URL Host", "host", host, "retry-interval", delay, "error", err)
		return true, nil
	})
	return address, err
}

// addressOf resolves a host and port.
func (r nameResolver) addressOf(ctx context.Context, host, port string) (netip.AddrPort, error) {
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("port of %s: %w", host, err)
	}
	address, err := netip.ParseAddr(host)
	if err != nil {
		address, err = r.lookUp(ctx, host)
	}
	return netip.AddrPortFrom(address.Unmap(), uint16(n)), err
}

// without returns the elements of the first list that are not in the second, sorted.
func without(all, others []string) []string {
	return slices.DeleteFunc(sorted(all), func(s string) bool { return slices.Contains(others, s) })
}

func sorted(all []string) []string { return slices.Sorted(slices.Values(all)) }
