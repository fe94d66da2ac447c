package listen

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/base/pemfile"
)

// readPair loads a certificate and its key. It returns nil if both file names are empty.
func readPair(certFile, keyFile string) (*tls.Certificate, error) {
	if certFile == "" && keyFile == "" {
		return nil, nil
	}
	cert, err := pemfile.ReadKeyPair(certFile, keyFile)
	if err != nil {
		return nil, err
	}
	return &cert, nil
}

// readPool loads the trusted CA certificates.
func (s *credentialSet) readPool(file string) (*x509.CertPool, error) {
	certs, err := pemfile.ReadCertificates(file)
	if err != nil {
		return nil, fmt.Errorf("trusted CA: %w", err)
	}
	s.trustedCAs = certs
	s.addExpiry("trusted CA", file, slices.MaxFunc(certs, byExpiry))
	return pemfile.Pool(certs), nil
}

// Follow reloads the credentials when their files change, until ctx is done. It polls the files at
// the given interval. It reloads them only after they have been stable for one interval, because a
// certificate and its key are rarely written at the same time.
//
// report receives the result of each reload. Unchanged files are not loaded again. After an error,
// the previous credentials stay in use until the files change again, or until checkRenewal accepts them.
//
// Follow polls instead of using file notifications. Polling works on every file system and detects
// a changed symbolic link anywhere in the path, which is how Kubernetes and systemd rotate
// credentials. A poll takes a few microseconds.
func (c *Credentials) Follow(ctx context.Context, every time.Duration, report func(error)) error {
	var last string
	for range clock.Polls(ctx, every) {
		if read, err := c.reloadIfChanged(&last); read {
			report(err)
		}
	}
	return nil
}

// reloadIfChanged reloads the files if they differ from the last load and have been stable since the
// previous poll.
func (c *Credentials) reloadIfChanged(last *string) (read bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	current := fingerprint(c.files)
	stable := current == *last
	*last = current
	switch {
	case !stable:
	case current != c.tried, temporary(c.LoadError()): // such as too many open files
		return true, c.replaceLocked(c.files)
	case errors.Is(c.LoadError(), ErrUnacceptable): // It depends on the time and the membership, and has been reported.
		return c.replaceLocked(c.files) == nil, nil
	}
	return false, nil
}

// fingerprint returns a string that changes whenever one of the files changes.
func fingerprint(f Files) string {
	var b strings.Builder
	files := []string{f.Cert, f.Key, f.ClientCert, f.ClientKey, f.AnonymousCert, f.AnonymousKey, f.TrustedCA, f.CRL}
	for _, file := range files {
		if file == "" {
			continue
		}
		info, err := os.Stat(file)
		if err != nil {
			fmt.Fprintf(&b, "%s: %v\n", file, err)
			continue
		}
		fmt.Fprintf(&b, "%s: %s\n", file, fileState(info))
	}
	return b.String()
}

// fileState describes one version of a file. It distinguishes versions even if the modification
// time is too coarse or was copied from another file.
func fileState(info fs.FileInfo) string {
	text := fmt.Sprint(info.Size(), info.ModTime().UnixNano(), info.Mode())
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		text += fmt.Sprint(" ", s.Dev, s.Ino, s.Ctim.Nano())
	}
	return text
}

// Expiry is the expiration time of a loaded file.
type Expiry struct {
	What string // "certificate", "client certificate", "trusted CA" or "CRL"
	File string
	At   time.Time
	Life time.Duration // the length of the validity period
}

// Expiries returns the expiration times of the loaded files. For a certificate, this is the
// earliest expiration in its chain. For a CA file, it is the latest expiration of any certificate
// in the file. A CRL expires when its next update is due, but it stays in use after that.
func (c *Credentials) Expiries() []Expiry { return c.current.Load().expiries }

func (s *credentialSet) addPairExpiry(what, file string, pair *tls.Certificate) {
	if pair == nil {
		return
	}
	s.addExpiry(what, file, slices.MinFunc(chainOf(pair), byExpiry))
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// chainOf returns the certificate chain of a key pair, skipping certificates that cannot be parsed.
func chainOf(pair *tls.Certificate) []*x509.Certificate {
	chain := []*x509.Certificate{pair.Leaf}
	for _, der := range pair.Certificate[1:] {
		if cert, err := x509.ParseCertificate(der); err == nil {
			chain = append(chain, cert)
		}
	}
	return chain
}

func (s *credentialSet) addExpiry(what, file string, cert *x509.Certificate) {
	s.expiries = append(s.expiries, Expiry{what, file, cert.NotAfter, cert.NotAfter.Sub(cert.NotBefore)})
}

// revocations is the set of revoked certificates. As in etcd, the issuer and signature of the CRL
// are not checked: the file itself is trusted.
type revocations struct {
	file    string
	serials map[string]bool // keyed by the bytes of the serial number
}

// maxCRLBytes allows for the lists of large organizations, which reach tens of megabytes.
const maxCRLBytes = 256 << 20

// readRevocations loads a file that holds one DER-encoded CRL or any number of PEM-encoded CRLs.
func (s *credentialSet) readRevocations(file string) (revocations, error) {
	r := revocations{file: file, serials: map[string]bool{}}
	text, err := bounded.ReadFileUpTo(file, maxCRLBytes)
	if err != nil {
		return r, fmt.Errorf("certificate revocation list: %w", err)
	}
	lists, err := parseRevocations(text)
	if err != nil {
		return r, fmt.Errorf("certificate revocation list %s: %w", file, err)
	}
	expiry := Expiry{What: "CRL", File: file}
	for _, list := range lists {
		for i := range list.RevokedCertificateEntries {
			r.serials[string(list.RevokedCertificateEntries[i].SerialNumber.Bytes())] = true
		}
		if next := list.NextUpdate; !next.IsZero() && (expiry.At.IsZero() || next.Before(expiry.At)) {
			expiry.At = next
		}
	}
	if !expiry.At.IsZero() {
		s.expiries = append(s.expiries, expiry)
	}
	return r, nil
}

func parseRevocations(text []byte) ([]*x509.RevocationList, error) {
	blocks := pemfile.Blocks(text)
	if len(blocks) == 0 {
		list, err := x509.ParseRevocationList(text)
		return []*x509.RevocationList{list}, err
	}
	var lists []*x509.RevocationList
	for _, block := range blocks {
		list, err := x509.ParseRevocationList(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("block %d: %w", len(lists)+1, err)
		}
		lists = append(lists, list)
	}
	return lists, nil
}

// check returns an error if any of the certificates is revoked.
func (r revocations) check(certs []*x509.Certificate) error {
	for _, cert := range certs {
		if r.serials[string(cert.SerialNumber.Bytes())] {
			return fmt.Errorf("the certificate with serial number %x is %w by %s", cert.SerialNumber, ErrRevoked, r.file)
		}
	}
	return nil
}
