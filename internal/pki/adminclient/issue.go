package adminclient

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/pemfile"
	"kvd/internal/pki/clientcert"
)

// ClientFiles holds the paths of the files that were written for a client, and the expiry of its certificate.
type ClientFiles struct {
	Cert, Key, CA string
	NotAfter      time.Time
	Renewed       bool // an existing certificate or trust bundle has changed
	Unchanged     bool // the files were up to date
	KeyReplaced   bool // the previous key was revoked, or may have been
	Ports         []ClientPort
}

// ClientCertificate holds what a client needs in addition to its private key, in PEM.
type ClientCertificate struct {
	Certificate []byte    `json:"certificate"`
	Clients     []byte    `json:"authorities"` // the client's trust bundle
	NotAfter    time.Time `json:"ends"`
	// Ports are the client ports at which these files may not work.
	Ports []ClientPort `json:"ports,omitempty"`
}

func (c Client) signClient(csr []byte, user string, validity time.Duration, renewable bool) (issued ClientCertificate, err error) {
	request := map[string]any{"request": csr, "user": user, "life": validity.String(), "renewable": renewable}
	err = c.Call(http.MethodPost, "/certificates/client", request, &issued)
	return issued, err
}

// HasRenewable reports whether the directory has a renewable certificate for a user.
func (d OutputDir) HasRenewable(user string) bool {
	text, err := pemfile.Read(d.Path(user + ".crt"))
	return err == nil && clientcert.IsRenewablePEM(text)
}

// IssueClient obtains a client certificate and writes USER.crt, USER.key and ca.crt. If USER.key exists, the
// certificate is issued for that key, unless the key may be revoked. Files that are up to date are not written.
func (c Client) IssueClient(out OutputDir, user string, validity time.Duration, renewable bool) (*ClientFiles, error) {
	key, csr, err := out.key(user+".key", user)
	if err != nil {
		return nil, fileError(err)
	}
	sign := func(csr []byte) (ClientCertificate, error) { return c.signClient(csr, user, validity, renewable) }
	return key.certify(user, csr, sign, func() ([]byte, []byte, error) { return newClientKey(user) })
}

// certify obtains a certificate for the key, or for one from newKey if the key may be revoked, and writes the files.
func (k *unsavedKey) certify(
	user string, csr []byte, sign func(csr []byte) (ClientCertificate, error), newKey func() (text, csr []byte, err error),
) (*ClientFiles, error) {
	out := k.dir
	files := &ClientFiles{Cert: out.Path(user + ".crt"), Key: out.Path(k.name), CA: out.Path("ca.crt")}
	var issued ClientCertificate
	err := k.checkReusable(files.Cert, csr)
	if err == nil {
		issued, err = sign(csr)
	}
	if errors.Is(err, clientcert.ErrKeyRevoked) {
		files.KeyReplaced = true
		k.text, csr, err = newKey()
		if err == nil {
			issued, err = sign(csr)
		}
	}
	if err != nil {
		return nil, err
	}
	files.NotAfter = issued.NotAfter
	files.Ports = issued.Ports
	if slices.ContainsFunc(issued.Ports, func(p ClientPort) bool { return p.Unverifiable }) {
		issued.Clients = withCertificatesOf(files.CA, issued.Clients) // The operator has appended that port's CA.
	}
	files.Unchanged = k.text == nil && holds(files.Cert, issued.Certificate) && holds(files.CA, issued.Clients)
	if files.Unchanged {
		return files, nil
	}
	files.Renewed = out.has(user + ".crt")
	steps := []func() error{
		k.save,
		func() error { return out.write("ca.crt", issued.Clients) },
		func() error { return out.write(user+".crt", issued.Certificate) },
	}
	if !files.Renewed { // After an interruption, the next run would reject a key without a certificate.
		slices.Reverse(steps)
	}
	for _, write := range steps {
		if err := write(); err != nil {
			return nil, fileError(err)
		}
	}
	return files, nil
}

// checkReusable returns ErrKeyRevoked if the stored key may have been revoked without the signer's knowledge. Signers
// exchange only unexpired records, and recognize a key only by a serial number that names it.
//
// A key is replaced only if the certificate beside it comes from a built-in CA, because any other may have further uses.
func (k *unsavedKey) checkReusable(certPath string, csr []byte) error {
	if k.text != nil {
		return nil
	}
	certs, err := pemfile.ReadCertificates(certPath)
	if err != nil {
		return fileError(fmt.Errorf("cannot tell whether %s is revoked without its certificate (%w); "+
			"move the key away or choose another directory", k.dir.Path(k.name), err))
	}
	request, err := x509.ParseCertificateRequest(csr)
	if err != nil {
		return err
	}
	cert := certs[0]
	namesKey := clientcert.SerialOf(cert).Key() == clientcert.IdentifyKey(request.RawSubjectPublicKeyInfo)
	isExpired := !time.Now().Before(cert.NotAfter)
	if isBuiltInCA(cert.Issuer) && (isExpired || !namesKey) {
		return clientcert.ErrKeyRevoked
	}
	return nil
}

// isBuiltInCA reports whether a name belongs to the built-in client CA of any cluster.
func isBuiltInCA(name pkix.Name) bool { return strings.HasPrefix(name.CommonName, "kvd clients ") }

// withCertificatesOf appends the certificates of a file to a PEM text that lacks their keys. It omits earlier
// built-in CAs, whose keys may have been stolen.
func withCertificatesOf(path string, text []byte) []byte {
	present, _ := pemfile.ReadCertificates(path) // none if the file does not exist yet
	blocks := pemfile.Blocks(text)
	for _, cert := range present {
		hasKey := func(b *pem.Block) bool { return bytes.Contains(b.Bytes, cert.RawSubjectPublicKeyInfo) }
		if !slices.ContainsFunc(blocks, hasKey) && !isBuiltInCA(cert.Subject) {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})...)
		}
	}
	return text
}

// holds reports whether a file has the certificates in a PEM text. Their signatures may differ.
func holds(path string, text []byte) bool {
	present, err := pemfile.ReadCertificates(path)
	return err == nil && slices.EqualFunc(present, pemfile.Blocks(text), func(cert *x509.Certificate, block *pem.Block) bool {
		wanted, err := x509.ParseCertificate(block.Bytes)
		return err == nil && bytes.Equal(cert.RawTBSCertificate, wanted.RawTBSCertificate)
	})
}

// ErrEncrypt means that systemd-creds failed to encrypt a private key.
var ErrEncrypt = errors.New("systemd-creds encrypt")

// IssueSealedClient is like IssueClient, but keeps the key in USER.key.cred, as a credential that only systemd on
// this host can decrypt. It replaces a credential that cannot be decrypted.
func (c Client) IssueSealedClient(out OutputDir, user string, validity time.Duration) (*ClientFiles, error) {
	name := user + ".key"
	newKey := func() (sealed, csr []byte, err error) {
		key, csr, err := newClientKey(user)
		if err != nil {
			return nil, nil, err
		}
		// By default the credential is bound to PCR 7, which a firmware update can change.
		if sealed, err = systemdCreds(key, "encrypt", "--tpm2-pcrs=", "--name="+name); err != nil {
			return nil, nil, fmt.Errorf("%w: %w", ErrEncrypt, err)
		}
		return sealed, csr, nil
	}
	key := &unsavedKey{dir: out, name: name + ".cred"}
	csr, err := out.requestForSealed(name, user)
	if err != nil {
		key.text, csr, err = newKey()
		if err != nil {
			return nil, err
		}
	}
	return key.certify(user, csr, func(csr []byte) (ClientCertificate, error) { return c.signClient(csr, user, validity, false) }, newKey)
}

// requestForSealed returns a certificate signing request for the key in the credential with the given name.
func (d OutputDir) requestForSealed(name, user string) ([]byte, error) {
	sealed, err := bounded.ReadFile(d.Path(name + ".cred"))
	if err != nil {
		return nil, err
	}
	text, err := systemdCreds(sealed, "decrypt", "--name="+name)
	if err != nil {
		return nil, err
	}
	return requestForPEM(d.Path(name+".cred"), text, user)
}

// systemdCreds runs systemd-creds as a filter.
func systemdCreds(input []byte, args ...string) ([]byte, error) {
	cmd := exec.Command("systemd-creds", append(args, "-", "-")...)
	cmd.Stdin = bytes.NewReader(input)
	var output, stderr bytes.Buffer
	cmd.Stdout = &output
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("%w\n%s", err, strings.TrimSpace(stderr.String()))
	}
	return output.Bytes(), nil
}

// memberCertificates holds a member's certificates and trust bundles, in PEM. It mirrors pki.Certificates.
type memberCertificates struct{ Peer, Client, Members, Clients []byte }

// IssueMember obtains certificates for a member that does not manage its own, such as an etcd member. It writes
// member.key, peer.crt, client.crt, members.crt and clients.crt. If member.key exists, the certificates are issued
// for that key.
func (c Client) IssueMember(out OutputDir, name, host string) error {
	key, csr, err := out.key("member.key", name)
	if err != nil {
		return fileError(err)
	}
	var issued memberCertificates
	request := map[string]any{"request": csr, "name": name, "host": host}
	if err := c.Call(http.MethodPost, "/certificates/member", request, &issued); err != nil {
		return err
	}
	files := map[string][]byte{
		"members.crt": issued.Members,
		"clients.crt": issued.Clients,
		"peer.crt":    issued.Peer,
		"client.crt":  issued.Client,
	}
	for file, data := range files {
		if err := out.write(file, data); err != nil {
			return fileError(err)
		}
	}
	return fileError(key.save())
}
