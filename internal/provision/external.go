package provision

import (
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	"kvd/internal/base/pemfile"
	"kvd/internal/pki/parentca"
	"kvd/internal/storage/datadir"
	"kvd/internal/transport/listen"
)

// ExternalFiles holds the flags --cert, --key and --member-hostname. They are used when an external
// CA issues each host's certificate and the cluster issues none.
type ExternalFiles struct{ Cert, Key, Hostname string }

// Given reports whether any of the flags is set.
func (f *ExternalFiles) Given() bool { return *f != ExternalFiles{} }

// externalCertificate is a host's certificate from an external CA, together with the roots that the
// host trusts.
type externalCertificate struct {
	certFile, keyFile, caFile string
	hostname                  string // appears in the certificates of members and in no others
	key                       crypto.Signer
	chain                     []*x509.Certificate
	roots                     *x509.CertPool
}

// read loads and validates the files in the same way as a member does.
func (f *ExternalFiles) read(caFile string) (*externalCertificate, error) {
	var problems []error
	for name, value := range map[string]string{"--cert": f.Cert, "--key": f.Key, "--ca-cert": caFile, "--member-hostname": f.Hostname} {
		if value == "" {
			problems = append(problems, fmt.Errorf("%s is required when hosts use certificates from an external CA", name))
		}
	}
	if len(problems) > 0 {
		return nil, errors.Join(problems...)
	}
	c := &externalCertificate{hostname: f.Hostname}
	for _, file := range []struct {
		from string
		to   *string
	}{{f.Cert, &c.certFile}, {f.Key, &c.keyFile}, {caFile, &c.caFile}} {
		path, err := filepath.Abs(file.from)
		if err != nil {
			return nil, err
		}
		*file.to = path
	}
	if _, err := listen.NewCredentials(listen.Files{Cert: c.certFile, Key: c.keyFile, TrustedCA: c.caFile}, listen.Policy{}); err != nil {
		return nil, err
	}
	trusted, err := parentca.ReadCertificates(c.caFile)
	if err != nil {
		return nil, err
	}
	c.roots = pemfile.Pool(trusted)
	c.chain, err = parentca.ReadCertificates(c.certFile)
	if err != nil {
		return nil, err
	}
	c.key, err = parentca.ReadKey(c.keyFile)
	return c, err
}

// check returns the reasons why a member at address cannot use the certificate. owner is the
// service's user, or nil if that is the current user. A nil certificate passes the check.
func (c *externalCertificate) check(address string, owner *datadir.Owner) (problems []error) {
	if c == nil {
		return nil
	}
	if err := c.chain[0].VerifyHostname(address); err != nil {
		problems = append(problems, fmt.Errorf("--cert: %s must be valid for this host's address, "+
			"because other members connect to it: %w", c.certFile, err))
	}
	if err := c.verifyMember(c.chain); err != nil {
		problems = append(problems, fmt.Errorf("--cert: %s: %w", c.certFile, err))
	}
	for _, path := range []string{c.certFile, c.keyFile, c.caFile} {
		// If owner is nil, the service runs as the current user, for whom ExternalFiles.read has
		// already read the file.
		if owner != nil && !readable(path, *owner) {
			problems = append(problems, fmt.Errorf("the service (user %d) cannot read %s, "+
				"so it could neither load nor reload it; make the file readable by the service's group", owner.UID, path))
		}
	}
	return problems
}

// verifyMember checks that the external CA issued a certificate chain, and that it identifies a
// member.
func (c *externalCertificate) verifyMember(chain []*x509.Certificate) error {
	intermediates := pemfile.Pool(chain[1:])
	// Members act as both TLS servers and TLS clients.
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		options := x509.VerifyOptions{Roots: c.roots, Intermediates: intermediates, KeyUsages: []x509.ExtKeyUsage{usage}}
		if _, err := chain[0].Verify(options); err != nil {
			return err
		}
	}
	if err := chain[0].VerifyHostname(c.hostname); err != nil {
		return fmt.Errorf("the certificate does not match --member-hostname: %w", err)
	}
	return nil
}

// readable reports whether a user can read a file. It runs test(1) as that user, so that the kernel
// decides.
func readable(path string, by datadir.Owner) bool {
	as := &syscall.Credential{Uid: uint32(by.UID), Gid: uint32(by.GID)}
	if u, err := user.LookupId(strconv.Itoa(by.UID)); err == nil {
		groups, _ := u.GroupIds() // On error, only the primary group is used.
		for _, id := range groups {
			if n, err := strconv.ParseUint(id, 10, 32); err == nil {
				as.Groups = append(as.Groups, uint32(n))
			}
		}
	}
	cmd := exec.Command("test", "-r", path)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: as}
	return cmd.Run() == nil
}
