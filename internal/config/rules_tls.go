package config

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/pemfile"
	"kvd/internal/transport/localhost"
)

func checkTLS(c *Config, reject rejectFunc) {
	clients, peers := c.ClientTLS, c.PeerTLS
	if u := firstSecure(c.Listen.clients()); u != nil {
		options := []string{"cert-file", "key-file", "listen-client-urls", "listen-client-http-urls", "auto-tls"}
		if !clients.Auto && clients.empty() {
			reject(fmt.Sprintf("TLS key/cert (--cert-file, --key-file) must be provided for client url %s "+
				"with HTTPS scheme", u), "", options...)
		}
		checkPair(clients.CertFile, clients.KeyFile, reject, options...)
	}
	if u := firstSecure(c.Listen.Peer); u != nil {
		options := []string{"peer-cert-file", "peer-key-file", "listen-peer-urls", "peer-auto-tls"}
		if !peers.Auto && peers.empty() {
			reject(fmt.Sprintf("cannot listen on TLS for %s: KeyFile and CertFile are not presented", u.Host),
				"set peer-cert-file and peer-key-file", options...)
		}
		checkPair(peers.CertFile, peers.KeyFile, reject, options...)
	}
	if firstSecure(c.Listen.Metrics) != nil && !clients.Auto && clients.empty() {
		reject("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
			"", "listen-metrics-urls", "cert-file", "key-file", "auto-tls")
	}
	checkClientPair(clients, reject, "client-cert-file", "client-key-file")
	checkClientPair(peers, reject, "peer-client-cert-file", "peer-client-key-file")
	if !peers.empty() && len(peers.AllowedCNs) > 0 && len(peers.AllowedHostnames) > 0 {
		reject(fmt.Sprintf("AllowedCNs and AllowedHostnames are mutually exclusive (cns=%q, hostnames=%q)",
			peers.AllowedCNs, peers.AllowedHostnames),
			"", "peer-cert-allowed-cn", "peer-cert-allowed-hostname")
	}
	if c.TLS.SelfSignedValidity == 0 && (clients.Auto || peers.Auto) {
		reject("selfSignedCertValidity is invalid,it should be greater than 0",
			"", "self-signed-cert-validity", "auto-tls", "peer-auto-tls")
	}
	if c.TLS.MaxVersion != 0 && c.TLS.MinVersion > c.TLS.MaxVersion {
		reject(fmt.Sprintf("min version (%s) is greater than max version (%s)",
			tlsVersion{&c.TLS.MinVersion}.text(), tlsVersion{&c.TLS.MaxVersion}.text()),
			"", "tls-max-version", "tls-min-version")
	}
	if c.TLS.MinVersion == tls.VersionTLS13 && len(c.TLS.CipherSuites) > 0 {
		reject("cipher suites cannot be configured when only TLS1.3 is enabled", "", "cipher-suites", "tls-min-version")
	}
}

// firstSecure returns the first URL that uses TLS, or nil.
func firstSecure(all []url.URL) *url.URL {
	for _, u := range all {
		if u.Scheme == "https" || u.Scheme == "unixs" {
			return &u
		}
	}
	return nil
}

// checkCertAuth rejects a request for client certificates that would have no effect. etcd starts with each of these
// settings, and accepts any client. A plaintext URL beside a TLS URL is allowed, because a migration to TLS needs both.
func checkCertAuth(c *Config, reject rejectFunc) {
	clients, peers := c.ClientTLS, c.PeerTLS
	clientsUseTLS := firstSecure(c.Listen.clients()) != nil
	peersUseTLS := firstSecure(c.Listen.Peer) != nil
	// A single member often keeps a peer URL on loopback beside a cluster's TLS settings.
	isExposed := func(u url.URL) bool { return u.Scheme == "http" && !localhost.IsLoopback(u.Hostname()) }
	hasOpenPeerPort := !peersUseTLS && c.Proxy.Mode == "off" && slices.ContainsFunc(c.Listen.Peer, isExposed)
	isSelfSigned := peers.Auto && peers.empty()

	if clients.ClientCertAuth && !clientsUseTLS {
		reject("client-cert-auth cannot be enforced without TLS, so any client would be accepted",
			"use https:// in listen-client-urls, or remove client-cert-auth",
			"client-cert-auth", "listen-client-urls", "listen-client-http-urls")
	}
	if peers.ClientCertAuth && isSelfSigned && peers.TrustedCAFile == "" {
		reject("peer-client-cert-auth cannot verify the self-signed certificates of peer-auto-tls, "+
			"so any host would be accepted as a member",
			"set peer-cert-file, peer-key-file and peer-trusted-ca-file, or remove peer-client-cert-auth",
			"peer-client-cert-auth", "peer-auto-tls", "peer-cert-file", "peer-key-file", "peer-trusted-ca-file")
	}
	checkPlainPeers := func(option string, isSet bool) {
		if isSet && hasOpenPeerPort {
			reject(option+" cannot be enforced without TLS, so any host would be accepted as a member",
				"remove it until the members have moved from http:// to https:// (docs/guides/tls.md)", option, "listen-peer-urls")
		}
	}
	checkPlainPeers("peer-client-cert-auth", peers.ClientCertAuth)
	checkPlainPeers("peer-cert-allowed-hostname", len(peers.AllowedHostnames) > 0)
	checkPlainPeers("peer-cert-allowed-cn", len(peers.AllowedCNs) > 0)

	checkNames := func(option, prefix string, isUnchecked bool) {
		if isUnchecked {
			reject(option+" is not checked, because no certificate is requested, so any host would be accepted",
				"set "+prefix+"trusted-ca-file, or remove "+option, option, prefix+"trusted-ca-file", prefix+"client-cert-auth")
		}
	}
	checkNames("client-cert-allowed-hostname", "", len(clients.AllowedHostnames) > 0 && clientsUseTLS && !clients.areRequired())
	checkNames("peer-cert-allowed-hostname", "peer-", len(peers.AllowedHostnames) > 0 && peersUseTLS && !peers.areRequired())
	checkNames("peer-cert-allowed-cn", "peer-", len(peers.AllowedCNs) > 0 && peersUseTLS && !peers.areRequired())
}

// checkIgnoredCertAuth rejects a request for client certificates in a source that is not read: an ETCD_ variable under
// kvd's rules, or any flag or variable beside a file in etcd's format. A tool does not have the service's environment.
func (l *loader) checkIgnoredCertAuth(line commandLine) {
	c := l.config
	sides := map[string]Certificates{"client-cert-auth": c.ClientTLS, "peer-client-cert-auth": c.PeerTLS}
	for _, name := range slices.Sorted(maps.Keys(sides)) {
		isChosen := c.Given(name) && !l.etcdFile
		if l.forTool || sides[name].areRequired() || isChosen {
			continue
		}
		ours := l.names[name].variable()
		remedy := "rename the ETCD_ variables to " + ours + " and so on, or remove it"
		if l.etcdFile {
			remedy = "set it in " + c.File + ", or remove it"
		}
		check := func(from location, text string) {
			if isOn, _ := strconv.ParseBool(text); isOn {
				l.errs = append(l.errs, from.newError(name, "this setting is not read, so no certificate would be required", remedy))
			}
		}
		flag, _ := line.last(name)
		check(atFlag(name), flag)
		check(atVariable(ours), l.getenv(ours))
		check(atVariable(etcdVariable(name)), l.getenv(etcdVariable(name)))
	}
}

// areRequired reports whether the side's TLS ports require a client certificate.
func (c Certificates) areRequired() bool { return c.ClientCertAuth || c.TrustedCAFile != "" }

// empty reports whether neither a certificate nor a key is configured.
func (c Certificates) empty() bool { return c.CertFile == "" && c.KeyFile == "" }

// checkPair rejects a certificate without a key, and a key without a certificate.
func checkPair(cert, key string, reject rejectFunc, options ...string) {
	if (cert == "") != (key == "") {
		reject(fmt.Sprintf("KeyFile and CertFile must both be present[key: %v, cert: %v]", key, cert), "", options...)
	}
}

// checkClientPair is like checkPair for the certificate that this member presents as a client.
func checkClientPair(c Certificates, reject rejectFunc, options ...string) {
	if !c.empty() && (c.ClientCertFile == "") != (c.ClientKeyFile == "") {
		reject(fmt.Sprintf("ClientKeyFile and ClientCertFile must both be present or both absent: key: %v, cert: %v",
			c.ClientKeyFile, c.ClientCertFile),
			"", options...)
	}
}

// CheckProxyCertificate returns an error if the certificate that a proxy presents to members has a common
// name. The members would authenticate every client of the proxy as that user.
func (c *Config) CheckProxyCertificate(file string, cert *x509.Certificate) error {
	if problem, suggestion := c.checkCommonName(file, cert); problem != "" {
		return errors.New(problem + "; " + suggestion)
	}
	return nil
}

func (c *Config) checkCommonName(file string, cert *x509.Certificate) (problem, suggestion string) {
	name := cert.Subject.CommonName
	if name == "" || c.Proxy.ShareUser || !c.Proxy.mayPresentCertificate() {
		return "", ""
	}
	problem = fmt.Sprintf("%s has the common name %q: members would authenticate every client of this proxy as the "+
		"user %[2]q, with all of that user's permissions", file, name)
	suggestion = "set client-cert-file and client-key-file to a certificate without a common name or, " +
		"if this is intended, set proxy-share-certificate-user to true"
	return problem, suggestion
}

// mayPresentCertificate reports whether the proxy might present its certificate to a member. This can be ruled
// out only if the endpoints are configured and none uses TLS.
func (p Proxy) mayPresentCertificate() bool {
	return len(p.Endpoints) == 0 || slices.ContainsFunc(p.Endpoints, func(e string) bool {
		return strings.HasPrefix(e, "https://") || strings.HasPrefix(e, "unixs://")
	})
}

// checkFiles reports the errors that the service would find in the proxy's certificate file. It
// skips a file that it cannot read.
func (c *Config) checkFiles(readFile func(string) ([]byte, error)) (errs Errors) {
	option := "client-cert-file"
	file := c.ClientTLS.ClientCertFile
	if file == "" {
		option = "cert-file"
		file = c.ClientTLS.CertFile
	}
	if c.Proxy.Mode == "off" || file == "" {
		return nil
	}
	text, err := readFile(file)
	if err != nil {
		return nil // the administrator may lack access to what the service can read
	}
	blocks := pemfile.Blocks(text)
	first := slices.IndexFunc(blocks, func(b *pem.Block) bool { return b.Type == "CERTIFICATE" }) // the key may come first
	if first < 0 {
		return nil
	}
	cert, err := x509.ParseCertificate(blocks[first].Bytes)
	if err != nil {
		return nil
	}
	if problem, suggestion := c.checkCommonName(file, cert); problem != "" {
		errs = append(errs, Error{Source: c.Origin(option).Place, Key: option, Problem: problem, Suggestion: suggestion})
	}
	return errs
}
