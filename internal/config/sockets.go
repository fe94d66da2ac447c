package config

import (
	"fmt"
	"net"
	"net/url"
	"slices"

	"kvd/internal/base/bounded"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
)

// listenOption is an option that holds listen URLs.
type listenOption struct {
	name string
	urls []url.URL
}

// socketOptions returns the options whose addresses systemd may pass under the given
// FileDescriptorName=, with the main option first. It also returns the certificates for those
// addresses.
func (c *Config) socketOptions(socket string) ([]listenOption, Certificates) {
	l := c.Listen
	metrics := listenOption{"listen-metrics-urls", l.Metrics}
	switch socket {
	case systemd.SocketPeer:
		return []listenOption{{"listen-peer-urls", l.Peer}}, c.PeerTLS
	case systemd.SocketMetrics:
		return []listenOption{metrics}, c.ClientTLS
	}
	return []listenOption{
		{"listen-client-urls", l.Client},
		{"listen-client-http-urls", l.ClientHTTP},
		metrics,
		{"listen-ui-urls", l.UI},
	}, c.ClientTLS
}

// SocketURLs returns the listen URLs that belong to the socket unit with the given
// FileDescriptorName=.
func (c *Config) SocketURLs(socket string) (all []url.URL) {
	options, _ := c.socketOptions(socket)
	for _, o := range options {
		all = append(all, o.urls...)
	}
	return all
}

// OptionOfSocket returns the option that determines how to serve a socket passed by systemd. Both
// startup and "kvd config check" use it. The error text completes a sentence whose subject is the
// socket.
//
// If a socket matches no listen URL, it is accepted only if its option, such as listen-client-urls,
// is unset. It is then served without TLS. That case is rejected if certificates are configured,
// because it would bypass them.
func (c *Config) OptionOfSocket(socket string, address net.Addr) (string, error) {
	options, tls := c.socketOptions(socket)
	at := slices.IndexFunc(options, func(o listenOption) bool {
		_, ok := listen.Match(o.urls, address)
		return ok
	})
	main := options[0]
	switch {
	case at >= 0:
		return options[at].name, nil
	case c.Given(main.name):
		return "", fmt.Errorf("listens on %s, but %s = %s", address, main.name, joinURLs(main.urls))
	case tls.CertFile != "" || tls.Auto:
		return "", fmt.Errorf("listens on %s and would serve it without TLS, although certificates are configured: "+
			"set %s = \"https://%[1]s\"", address, main.name)
	}
	return main.name, nil
}

// LoadFile parses only a configuration file, whose content is data, and its drop-in files, for
// generating socket units. It runs early in boot, so it reads nothing else and skips validation. It
// ignores errors in options other than listen addresses: the server reports them at startup, and the
// sockets keep their addresses.
func LoadFile(name string, data []byte) (*Config, error) {
	l := newLoader(nil)
	l.parseFiles(bounded.ReadConfig, name, data)
	clients, _ := l.config.socketOptions(systemd.SocketClient)
	peers, _ := l.config.socketOptions(systemd.SocketPeer)
	if l.unreadable || slices.ContainsFunc(slices.Concat(clients, peers), func(o listenOption) bool { return l.bad[o.name] }) {
		return nil, l.errs
	}
	return l.config, nil
}
