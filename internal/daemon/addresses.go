package daemon

import (
	"context"
	"errors"
	"net"
	"net/url"
	"slices"
	"sync"
	"time"

	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// lookupTimeout limits the DNS queries of one search for the other members.
const lookupTimeout = 2 * time.Second

// newLocator returns the component that follows changed addresses.
func (m *memberRole) newLocator() (*peer.Locator, error) {
	identity := identityOptions(m.config)
	return peer.NewLocator(m.transport, peer.LocatorOptions{
		Dir:       identity.Paths().Own,
		Recovered: m.opened.Forced(),
		Listed: func(ctx context.Context) []string {
			return listedPeers(ctx, m.config, m.opened.ID, m.replica.View().Members.Members())
		},
		Confirm: func(ctx context.Context) error {
			if m.replica.Status().Leader == 0 {
				return errors.New("there is no leader")
			}
			return m.replica.Barrier(ctx)
		},
		Publish:  func(ctx context.Context, urls []string) error { return m.api.MoveMember(ctx, m.opened.ID, urls) },
		Obstacle: m.certificates.obstacle,
		Notices:  m.info.notices,
	})
}

// listedPeers returns the members' current peer URLs according to the configuration and DNS. With
// the built-in CA, the configuration lists no members, so it also resolves the members' names,
// which are their host names by default.
func listedPeers(ctx context.Context, c *config.Config, self member.ID, members []member.Member) (urls []string) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if c.Given("initial-cluster") {
		for _, seed := range c.Cluster.Initial.Seeds() {
			urls = append(urls, seed.PeerURLs...)
		}
	}
	if c.SRV.Domain != "" {
		found, _ := c.SRV.PeerURLs(ctx, nil) // The next search tries again.
		urls = append(urls, found...)
	}
	if !hasManagedCertificates(c) {
		return urls
	}
	resolved := make([][]string, len(members))
	var lookups sync.WaitGroup
	for i, m := range members {
		if m.ID != self && m.Started() {
			lookups.Go(func() { resolved[i] = resolveName(ctx, m) })
		}
	}
	lookups.Wait()
	return append(urls, slices.Concat(resolved...)...)
}

// resolveName returns a member's peer URLs with the addresses that its name resolves to.
func resolveName(ctx context.Context, m member.Member) (urls []string) {
	addresses, _ := net.DefaultResolver.LookupHost(ctx, m.Name) // The name need not be a host name.
	for _, text := range m.PeerURLs {
		u, err := url.Parse(text)
		if err != nil {
			continue
		}
		for _, address := range addresses {
			urls = append(urls, u.Scheme+"://"+net.JoinHostPort(address, u.Port()))
		}
	}
	return urls
}
