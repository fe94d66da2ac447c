package config

import (
	"fmt"
	"net/url"
	"slices"

	"kvd/internal/transport/localhost"
)

// checkUI ensures that the web UI is no less protected than the client ports.
func checkUI(c *Config, reject rejectFunc) {
	if problem, suggestion := c.Listen.uiProblem(); problem != "" {
		reject(problem, suggestion, "listen-ui-urls", "listen-client-urls")
	}
	for _, u := range c.Listen.UI {
		if host := u.Hostname(); u.Scheme == "http" && !c.Listen.AllowPlain && !localhost.IsLoopback(host) {
			reject("passwords and values would be sent unencrypted over the network at "+u.String(),
				"use https or 127.0.0.1, or set allow-insecure-listen = true if the network is safe",
				"listen-ui-urls", "allow-insecure-listen")
			break
		}
	}
	if len(c.Listen.UI) > 0 && c.Proxy.Mode != "off" {
		reject("a proxy has no web UI", "set the option on a member", "listen-ui-urls", "proxy")
	}
}

// uiProblem returns the reason why the web UI cannot be served at its URLs, or "".
func (l Listen) uiProblem() (problem, suggestion string) {
	if u, both := sharedAddress(l.UI, l.services()); both {
		return "listen-ui-urls and another listener both name " + u, "give each its own port"
	}
	for _, u := range l.UI {
		if u.Scheme != "http" && u.Scheme != "https" {
			return "a browser cannot open " + u.String(), "use an https:// or http:// URL"
		}
		if !slices.ContainsFunc(l.clients(), func(o url.URL) bool { return o.Scheme == u.Scheme }) {
			return fmt.Sprintf("the web UI uses the TLS settings of the client URLs, and none of those is %s://", u.Scheme),
				"use the same scheme as listen-client-urls, or remove the option and run kvctl ui"
		}
	}
	return "", ""
}
