package harness

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// WriteCertificate writes a self-signed certificate for loopback and the user, which members and clients can share.
func WriteCertificate(dir, user string) (*transport.TLSInfo, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: user},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:   time.Now().Add(-time.Hour),
		NotAfter:    time.Now().AddDate(1, 0, 0),
		KeyUsage:    x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IsCA:        true, BasicConstraintsValid: true,
	}
	certDER, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	base := filepath.Join(dir, user)
	files := &transport.TLSInfo{CertFile: base + ".crt", KeyFile: base + ".key", TrustedCAFile: base + ".crt"}
	return files, errors.Join(
		os.WriteFile(files.CertFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER}), 0o600),
		os.WriteFile(files.KeyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600))
}

// CertificateFlags returns the flags of a member that uses the files for its clients and, with mTLS, for its peers.
func CertificateFlags(files *transport.TLSInfo) []string {
	flags := []string{
		"--cert-file=" + files.CertFile, "--key-file=" + files.KeyFile,
		"--peer-cert-file=" + files.CertFile, "--peer-key-file=" + files.KeyFile,
		"--peer-trusted-ca-file=" + files.TrustedCAFile, "--peer-client-cert-auth",
	}
	if files.ClientCertAuth {
		flags = append(flags, "--trusted-ca-file="+files.TrustedCAFile, "--client-cert-auth")
	}
	return flags
}
