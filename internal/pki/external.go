package pki

import (
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"kvd/internal/base/pemfile"
)

// ErrExternal means that the cluster's certificates come from an external CA, so kvd cannot issue,
// renew or revoke them.
var ErrExternal = errors.New("this cluster does not issue certificates: it uses an external CA (kvd cluster create --cert), " +
	"which also renews and revokes them; a client needs a certificate from that CA with the user name as its common name")

// CreateExternal records that a new cluster uses an external CA. certFile is this host's
// certificate, which join tokens pin. It does nothing if KeysFile already exists.
func CreateExternal(files Files, certFile string) error {
	if Exists(files) {
		return nil
	}
	return (&keys{validity: DefaultValidity, externalCert: certFile}).write(files)
}

// External reports whether the cluster's certificates come from an external CA.
func (a *CA) External() bool { return a.current().externalCert != "" }

// External reports whether this host has a CA record that names an external CA.
func (r *Keyring) External() bool {
	a := r.CA()
	return a != nil && a.External()
}

// pinnedCertificate returns the certificate whose hash goes into a join token. That is normally the
// members CA. An external CA also issues certificates to unrelated hosts, so in that case the token
// pins this host's own certificate.
func (k *keys) pinnedCertificate() (*x509.Certificate, error) {
	switch {
	case k.step == Migrating: // Joining hosts are served a certificate from the new CA.
		return k.members.active().cert, nil
	case k.externalCert == "":
		return k.members[0].cert, nil
	}
	text, err := pemfile.Read(k.externalCert)
	if err != nil {
		return nil, err
	}
	cert, err := parseCertificate(text)
	if err == nil && time.Now().After(cert.NotAfter) {
		err = errors.New("the certificate has expired")
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", k.externalCert, err)
	}
	return cert, nil
}
