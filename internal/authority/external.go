package authority

import (
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"time"
)

// ErrExternal means that a cluster's hosts bring certificates of their own, so it has none to give out,
// to renew or to revoke.
var ErrExternal = errors.New("this cluster signs no certificates: its hosts bring those of your company (kvd cluster create --cert), " +
	"which also renews and revokes them. A program takes one whose common name is its user's")

// CreateExternal notes that a new cluster's hosts bring certificates of their own. shown is the file of
// this host's, by which hosts that join know it. Keys that are there stay.
func CreateExternal(files Files, shown string) error {
	if Exists(files) {
		return nil
	}
	return (&keys{validity: DefaultValidity, externalCert: shown}).write(files)
}

// External reports whether the cluster's certificates come from elsewhere.
func (a *Authority) External() bool { return a.current().externalCert != "" }

// pinnedCertificate returns the certificate by which a host that joins knows this one: that of the authority, or,
// without one, this host's own. Others may have certificates of the same company.
func (k *keys) pinnedCertificate() (*x509.Certificate, error) {
	switch {
	case k.step == Migrating: // the foreign ones have not signed what guests are shown
		return signing(k.members)[0].cert, nil
	case k.externalCert == "":
		return k.members[0].cert, nil
	}
	text, err := os.ReadFile(k.externalCert)
	if err != nil {
		return nil, err
	}
	cert, err := parseCertificate(text)
	if err == nil && time.Now().After(cert.NotAfter) {
		err = errors.New("it has ended")
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", k.externalCert, err)
	}
	return cert, nil
}
