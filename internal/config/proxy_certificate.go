package config

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// JudgeShown refuses the certificate that a proxy shows to members if it names
// a user: they would take every client of the proxy for that user.
func (c *Config) JudgeShown(file string, cert *x509.Certificate) error {
	if problem, suggestion := c.checkCommonName(file, cert); problem != "" {
		return errors.New(problem + "; " + suggestion)
	}
	return nil
}

func (c *Config) checkCommonName(file string, cert *x509.Certificate) (problem, suggestion string) {
	name := cert.Subject.CommonName
	if name == "" || c.Proxy.ShareUser || !c.Proxy.mayShow() {
		return "", ""
	}
	return fmt.Sprintf("%s has the common name %q: members would take everybody who calls through this proxy for the user %[2]q, with all rights of that user", file, name),
		"set client-cert-file and client-key-file to a certificate without a common name, or, if this is meant, proxy-share-certificate-user to true"
}

// mayShow reports whether a proxy may have to show its certificate to a member. That
// is known only of those that are named.
func (p Proxy) mayShow() bool {
	return len(p.Endpoints) == 0 || slices.ContainsFunc(p.Endpoints, func(e string) bool {
		return strings.HasPrefix(e, "https://") || strings.HasPrefix(e, "unixs://")
	})
}

// checkFiles finds what the service would refuse of the files that are named, as far as
// they can be read here.
func (c *Config) checkFiles(readFile func(string) ([]byte, error)) (faults Faults) {
	option, file := "client-cert-file", c.ClientTLS.ClientCertFile
	if file == "" {
		option, file = "cert-file", c.ClientTLS.CertFile
	}
	if c.Proxy.Mode == "off" || file == "" {
		return nil
	}
	text, err := readFile(file)
	if err != nil {
		return nil // the administrator may lack access to what the service can read
	}
	block, rest := pem.Decode(text)
	for block != nil && block.Type != "CERTIFICATE" { // the key may come first
		block, rest = pem.Decode(rest)
	}
	if block == nil {
		return nil
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return nil
	}
	if problem, suggestion := c.checkCommonName(file, cert); problem != "" {
		faults = append(faults, Fault{Source: c.Origin(option).Place, Key: option, Problem: problem, Suggestion: suggestion})
	}
	return faults
}
