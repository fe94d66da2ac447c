package config

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
)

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
		errs = append(errs, Error{Source: c.Origin(option).Place, Key: option, Problem: problem, Suggestion: suggestion})
	}
	return errs
}
