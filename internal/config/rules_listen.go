package config

import (
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/storage/datadir"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

// checkBindable rejects listen URLs that have a host name instead of an IP address.
func checkBindable(c *Config, reject rejectFunc) {
	check := func(option string, all []url.URL) {
		for _, u := range all {
			if host := u.Hostname(); !isSocket(u) && !localhost.Is(host) && net.ParseIP(host) == nil {
				reject(fmt.Sprintf("expected IP in URL for binding (%s)", &u),
					"listen on an address of this machine, or on 0.0.0.0, and advertise the name", option)
				return
			}
		}
	}
	check("listen-client-http-urls", c.Listen.ClientHTTP)
	check("listen-client-urls", c.Listen.Client)
	check("listen-metrics-urls", c.Listen.Metrics)
	check("listen-peer-urls", c.Listen.Peer)
	check("listen-ui-urls", c.Listen.UI)
}

func checkURLs(c *Config, reject rejectFunc) {
	l := c.Listen
	checkHosts(c.Advertise.Peer, `must be "host:port"`, reject, "initial-advertise-peer-urls")
	checkHosts(c.Advertise.Client, `must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket"`,
		reject, "advertise-client-urls")
	if c.Given("listen-client-urls") && !c.Given("advertise-client-urls") && !c.mayBeProxy() {
		reject("--advertise-client-urls is required when --listen-client-urls is set explicitly",
			"set it to the URL at which clients reach this member", "listen-client-urls", "advertise-client-urls")
	}
	if u, both := sharedAddress(l.ClientHTTP, l.Client); both {
		reject("cannot bind both --listen-client-urls and --listen-client-http-urls on the same url "+u,
			"", "listen-client-http-urls", "listen-client-urls")
	}
	listeners := []string{"listen-metrics-urls", "listen-client-urls", "listen-client-http-urls", "listen-peer-urls"}
	if u, both := sharedAddress(l.Metrics, l.clients()); both {
		reject("listen-metrics-urls and the client URLs both name "+u, "give each its own port", listeners...)
	} else if u, both := sharedAddress(l.Peer, append(l.clients(), l.Metrics...)); both {
		reject("listen-peer-urls and another listener both name "+u, "give each its own port", listeners...)
	}
	if _, path, isURL := strings.Cut(l.Local, "://"); isURL {
		reject("expected a path, not a URL: "+l.Local, "write "+path, "local-socket")
	} else if l.Local != "" && l.servesAt(l.Local) {
		reject("another listener is at "+l.Local, "give each its own path", "local-socket")
	}
}

// clients returns all client listen URLs.
func (l Listen) clients() []url.URL { return slices.Concat(l.Client, l.ClientHTTP) }

// services returns all listen URLs except those of the web UI.
func (l Listen) services() []url.URL { return slices.Concat(l.clients(), l.Metrics, l.Peer) }

// servesAt reports whether one of the service URLs is the Unix socket at path.
func (l Listen) servesAt(path string) bool {
	_, taken := sharedAddress([]url.URL{{Scheme: "unix", Path: path}}, l.services())
	return taken
}

// mayBeProxy reports whether the process is or may become a proxy: because of its data directory,
// because of the proxy option, or as the fallback when the discovered cluster is full.
func (c *Config) mayBeProxy() bool {
	if kind, err := datadir.Identify(c.Member.DataDir); err == nil && kind == datadir.Proxy {
		return true
	}
	return c.Proxy.Mode != "off" || len(c.Discovery.Endpoints) > 0 && c.Proxy.Fallback == "proxy"
}

func isSocket(u url.URL) bool { return strings.HasPrefix(u.Scheme, "unix") }

// checkHosts rejects URLs that have no host.
func checkHosts(all []url.URL, rule string, reject rejectFunc, option string) {
	for _, u := range all {
		if !isSocket(u) && u.Hostname() == "" {
			reject(fmt.Sprintf("--%s %q %s (unexpected empty host (%s))", option, joinURLs(all), rule, &u), "", option)
			return
		}
	}
}

func sharedAddress(some, others []url.URL) (string, bool) {
	for _, u := range some {
		if slices.ContainsFunc(others, func(o url.URL) bool { return listen.SameSocket(u, o) }) {
			return u.String(), true
		}
	}
	return "", false
}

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
