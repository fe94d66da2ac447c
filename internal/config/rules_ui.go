package config

import (
	"fmt"
	"net"
	"net/url"
	"slices"

	"kvd/internal/localhost"
)

// uiRules returns the rules that keep the page from being easier to reach than the client ports.
func uiRules() []rule {
	return []rule{
		{[]string{"listen-ui-urls", "listen-client-urls"}, func(c *Config) (string, string) {
			clients := slices.Concat(c.Listen.Client, c.Listen.ClientHTTP)
			if u, both := shared(c.Listen.UI, slices.Concat(clients, c.Listen.Peer, c.Listen.Metrics)); both {
				return "listen-ui-urls and another listener both name " + u, "give each its own port"
			}
			for _, u := range c.Listen.UI {
				if u.Scheme != "http" && u.Scheme != "https" {
					return "a browser cannot open " + u.String(), "use an https:// or http:// URL"
				}
				if !slices.ContainsFunc(clients, func(o url.URL) bool { return o.Scheme == u.Scheme }) {
					return fmt.Sprintf("the page has the TLS of the client ports, and none of those is %s://", u.Scheme),
						"use the scheme of listen-client-urls, or leave the option out and run kvctl ui"
				}
			}
			return "", ""
		}},
		{[]string{"listen-ui-urls", "allow-insecure-listen"}, func(c *Config) (string, string) {
			for _, u := range c.Listen.UI {
				if host := u.Hostname(); u.Scheme == "http" && !c.Listen.AllowPlain && !localhost.Is(host) && !net.ParseIP(host).IsLoopback() {
					return "passwords and values would be open to everybody on the way to " + u.String(),
						"use https or 127.0.0.1, or set allow-insecure-listen = true if the network is safe"
				}
			}
			return "", ""
		}},
		{[]string{"listen-ui-urls", "proxy"}, func(c *Config) (string, string) {
			if len(c.Listen.UI) > 0 && c.Proxy.Mode != "off" {
				return "a proxy has no page", "set the option on a member"
			}
			return "", ""
		}},
	}
}
