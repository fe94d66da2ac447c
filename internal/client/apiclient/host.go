package apiclient

import (
	"cmp"
	"encoding/json"
	"net/http"
	"strings"
	"sync"

	"kvd/internal/doctor"
)

// HostFiles holds the paths of the certificates and key with which this host connects to other
// members. The field names are those of the local API's JSON response.
type HostFiles struct {
	Key                              string
	Certificate, Authorities         string // for client ports
	PeerCertificate, PeerAuthorities string // for peer ports
}

// hostFiles asks the local member for the paths of its TLS files. It returns empty paths if the
// connector does not use the local socket or the request fails.
func (c *Connector) hostFiles() (files HostFiles) {
	if _, given := c.GivenSocket(); !given && !c.UseLocal {
		return HostFiles{}
	}
	ctx, cancel := c.Context()
	defer cancel()
	status, body, err := AskLocal(ctx, c.Socket(), http.MethodGet, "/files", nil)
	if err != nil || status != http.StatusOK || json.Unmarshal(body, &files) != nil {
		return HostFiles{}
	}
	return files
}

// withCertificate returns a copy of the connector that presents the given certificate. It returns c
// itself if the certificate cannot be read.
func (c *Connector) withCertificate(certificate, key, caFile string) *Connector {
	if _, err := doctor.ReadValidity(certificate); err != nil {
		return c
	}
	other := *c
	other.Spec = c.Spec.Clone()
	other.Spec.Secure.Cert = certificate
	other.Spec.Secure.Key = key
	other.Spec.Secure.Cacert = caFile
	return &other
}

// PerEndpoint returns a function that selects the connector for an endpoint. If kvctl uses the
// local socket and --cert is not set, https endpoints get a connector with this host's certificate.
func (c *Connector) PerEndpoint() func(endpoint string) *Connector {
	asHost := sync.OnceValue(func() *Connector {
		files := c.hostFiles()
		return c.withCertificate(files.Certificate, files.Key, cmp.Or(c.Spec.Secure.Cacert, files.Authorities))
	})
	return func(endpoint string) *Connector {
		if c.Spec.Secure.Cert != "" || !strings.HasPrefix(endpoint, "https://") {
			return c
		}
		return asHost()
	}
}

// asPeer returns a connector that connects to peer ports with this host's peer certificate. It
// returns c itself if that certificate is unavailable.
func (c *Connector) asPeer() *Connector {
	files := c.hostFiles()
	return c.withCertificate(files.PeerCertificate, files.Key, files.PeerAuthorities)
}
