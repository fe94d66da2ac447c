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

	"kvd/internal/clock"
	"kvd/internal/localhost"
)

const (
	resolveLimit = 30 * time.Second // for all names together
	resolvePause = time.Second      // between two tries
)

// nameResolver finds the addresses of hosts.
type nameResolver struct {
	from     Resolver
	log      *slog.Logger
	progress func(string)
}

func (o *Options) resolver() nameResolver { return nameResolver{o.Resolver, o.Logger, o.Progress} }

// differ returns in what two lists of URLs differ after their names are resolved.
func (r nameResolver) differ(ctx context.Context, advertised, listed []string) error {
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

// resolveURL puts an address in place of the host's name. localhost stays, as
// do the paths of sockets.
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
	u.Host = net.JoinHostPort(address.Unmap().String(), u.Port()) // two spellings of an address are one
	return u.String(), nil
}

// Resolver finds hosts and services; *net.Resolver is one.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// lookUp returns the address of a host. It insists: at boot the name service may come up after this process.
// Where a host has several addresses, the first counts.
func (r nameResolver) lookUp(ctx context.Context, host string) (netip.Addr, error) {
	r.progress("resolving " + host)
	for {
		all, err := localhost.LookUp(ctx, r.from, host)
		if err == nil && len(all) > 0 {
			return all[0].Unmap(), nil
		}
		if err == nil {
			err = fmt.Errorf("lookup %s: it has no address", host)
		}
		r.log.Warn("failed to resolve URL Host", "host", host, "retry-interval", resolvePause, "error", err)
		if clock.Sleep(ctx, resolvePause) != nil {
			return netip.Addr{}, err
		}
	}
}

// addressOf returns where a host and a port lead to.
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

// without returns the texts of all that are not among others, sorted.
func without(all, others []string) []string {
	return slices.DeleteFunc(sorted(all), func(s string) bool { return slices.Contains(others, s) })
}

func sorted(all []string) []string { return slices.Sorted(slices.Values(all)) }
