package bootstrap

import (
	"context"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// Precheck returns why a first start with these options would be refused, as far as that
// can be known without asking other hosts: by the checks of that start. A member that has
// a log has had its first start.
func (o *Options) Precheck() error {
	if started, err := hasLog(o.Paths().Log); err != nil || started {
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
	if err := distinct("initial cluster", o.Cluster); err != nil || o.Existing {
		return err
	}
	if !hasHostNames(own.PeerURLs) && !hasHostNames(o.Advertised) { // else DNS decides
		if err := c.checkAdvertised(context.Background(), own.PeerURLs); err != nil {
			return err
		}
	}
	_, err = c.asFounder(o.Cluster, o.Token)
	return err
}

// hasHostNames reports whether a URL holds a name that has to be resolved.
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
