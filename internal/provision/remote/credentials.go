package remote

import (
	"cmp"
	"crypto/x509"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/base/pemfile"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
)

// Target says to which members a command connects.
type Target uint8

// The targets.
const (
	LocalMember Target = iota
	OtherMembers
)

// Credentials completes the administrator's credentials with the files of the member that c configures.
func Credentials(given apiclient.Credentials, c *config.Config, target Target) apiclient.Credentials {
	given.CACert = cmp.Or(given.CACert, trustedFile(c, target))
	if given.Cert == "" && given.Key == "" {
		pair := clientCertificate(c, target)
		given.Cert = pair.cert
		given.Key = pair.key
	}
	return given
}

// trustedFile returns the file against which the target's certificate is verified, or "" for the system's
// CAs. The local member's certificate is trusted itself, because its issuer may not be in trusted-ca-file.
func trustedFile(c *config.Config, target Target) string {
	switch own := c.ClientTLS; {
	case target == OtherMembers:
		return own.TrustedCAFile
	case own.Auto && own.CertFile == "":
		return filepath.Join(c.Member.DataDir, "fixtures/client/cert.pem")
	default:
		return own.CertFile
	}
}

type keyPair struct{ cert, key string }

// clientCertificate returns the first of the member's certificates that a client can present. Failing that,
// it returns one that cannot be read, so that dialing reports the cause. A key that is a systemd credential
// is never readable, so it is reported only if client-cert-auth is on.
func clientCertificate(c *config.Config, target Target) keyPair {
	own, peers := c.ClientTLS, c.PeerTLS
	candidates := []keyPair{{own.CertFile, own.KeyFile}}
	if own.TrustedCAFile != "" || own.ClientCertAuth { // The client port requires a certificate.
		candidates = append(candidates,
			keyPair{own.ClientCertFile, own.ClientKeyFile},
			keyPair{peers.ClientCertFile, peers.ClientKeyFile},
			keyPair{peers.CertFile, peers.KeyFile})
		if target == LocalMember { // etcd has client-cert-file for a cert-file that its own client port does not accept.
			candidates[0], candidates[1] = candidates[1], candidates[0]
		}
	}
	var unreadable keyPair
	for _, pair := range candidates {
		loaded, err := pemfile.ReadKeyPair(pair.cert, pair.key)
		if err == nil && allowsClientAuth(loaded.Leaf) {
			return pair
		}
		isOptional := strings.HasPrefix(pair.key, apiclient.CredentialPrefix) && !own.ClientCertAuth
		if err != nil && !isOptional {
			unreadable = cmp.Or(unreadable, pair)
		}
	}
	return unreadable
}

func allowsClientAuth(cert *x509.Certificate) bool {
	usages := cert.ExtKeyUsage
	return len(usages) == 0 || slices.Contains(usages, x509.ExtKeyUsageClientAuth) || slices.Contains(usages, x509.ExtKeyUsageAny)
}
