package bootstrap

import (
	"context"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// Precheck runs those checks of a first start that do not need to contact other hosts. It skips
// them if the member already has a WAL.
func (o *Options) Precheck() error {
	if started, err := hasWAL(o.Paths().Log); err != nil || started {
		return err
	}
	if prepared, err := ReadRejoin(o.DataDir); err != nil || prepared != nil {
		return err
	}
	if len(o.Discovery.Endpoints) > 0 || o.SRV.Domain != "" {
		return nil
	}
	c := candidate{o}
	own, err := c.ownSeed(o.Cluster)
	if err != nil {
		return err
	}
	if err := checkDistinct("initial cluster", o.Cluster); err != nil || o.Existing {
		return err
	}
	if !hasHostNames(own.PeerURLs) && !hasHostNames(o.Advertised) { // otherwise the check needs DNS
		if err := c.checkAdvertised(context.Background(), own.PeerURLs); err != nil {
			return err
		}
	}
	_, err = c.initialIdentity(o.Cluster, o.Token)
	return err
}

// hasHostNames reports whether any of the URLs has a host name that must be resolved.
func hasHostNames(urls []string) bool {
	return slices.ContainsFunc(urls, func(text string) bool {
		u, err := url.Parse(text)
		if err != nil || strings.HasPrefix(u.Scheme, "unix") || u.Hostname() == "localhost" {
			return false
		}
		_, err = netip.ParseAddr(u.Hostname())
		return err != nil
	})
}
