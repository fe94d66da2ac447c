package config

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/base/pemfile"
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

// derivePeerAuth disables peer certificate verification with peer-auto-tls, as etcd does. Without a
// CA file, every member would reject the others' self-signed certificates, and no leader could be
// elected.
func (l *loader) derivePeerAuth() {
	side := l.config.PeerTLS
	switch {
	case !side.Auto || !side.empty():
	case side.TrustedCAFile != "":
		l.config.warn("with peer-auto-tls, each member has a self-signed certificate and is accepted only if " +
			"peer-trusted-ca-file contains it; remove one of the two options")
	case side.ClientCertAuth:
		l.derived("peer-client-cert-auth", "peer-auto-tls", "false")
		l.config.warn("peer-client-cert-auth has no effect with peer-auto-tls, because self-signed certificates cannot " +
			"be verified: any host that can reach the peer port is accepted as a member; " +
			"set peer-cert-file, peer-key-file and peer-trusted-ca-file, or use the built-in CA (kvd cluster create)")
	}
}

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
