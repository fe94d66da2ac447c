package adminclient

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"time"

	"kvd/internal/base/pemfile"
	"kvd/internal/pki/clientcert"
)

// ClientFiles holds the paths of the files that were written for a client, and the expiry of its certificate.
type ClientFiles struct {
	Cert, Key, CA string
	NotAfter      time.Time
	Renewed       bool // the certificate has replaced a file
	KeyWasRevoked bool // another certificate for the same key is revoked
}

// ClientCertificate holds what a client needs in addition to its private key, in PEM.
type ClientCertificate struct {
	Certificate []byte    `json:"certificate"`
	Clients     []byte    `json:"authorities"` // the client's trust bundle
	NotAfter    time.Time `json:"ends"`
	// KeyWasRevoked means that another certificate for the same key is revoked.
	KeyWasRevoked bool `json:"key-was-revoked,omitempty"`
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
// certificate is issued for that key.
func (c Client) IssueClient(out OutputDir, user string, validity time.Duration, renewable bool) (*ClientFiles, error) {
	key, csr, err := out.key(user+".key", user)
	if err != nil {
		return nil, fileError(err)
	}
	renewed := out.has(user + ".crt")
	// The signer checks this too, but a stored record whose serial number is entirely random does not identify its key.
	if isReused := key.text == nil; isReused && renewed && renewable && !out.HasRenewable(user) {
		return nil, clientcert.ErrMixedKinds
	}
	issued, err := c.signClient(csr, user, validity, renewable)
	if err != nil {
		return nil, err
	}
	err = errors.Join(key.save(), out.write("ca.crt", issued.Clients), out.write(user+".crt", issued.Certificate))
	if err != nil {
		return nil, fileError(err)
	}
	return &ClientFiles{
		Cert:          out.Path(user + ".crt"),
		Key:           out.Path(user + ".key"),
		CA:            out.Path("ca.crt"),
		NotAfter:      issued.NotAfter,
		Renewed:       renewed,
		KeyWasRevoked: issued.KeyWasRevoked,
	}, nil
}

// ErrEncrypt means that systemd-creds failed to encrypt a private key.
var ErrEncrypt = errors.New("systemd-creds encrypt")

// IssueSealedClient is like IssueClient, but always generates a new key and writes it to USER.key.cred, as a
// credential that only systemd on this host can decrypt.
func (c Client) IssueSealedClient(out OutputDir, user string, validity time.Duration) (*ClientFiles, error) {
	key, csr, err := newClientKey(user)
	if err != nil {
		return nil, err
	}
	name := user + ".key"
	// By default the credential is bound to PCR 7, which a firmware update can change.
	cmd := exec.Command("systemd-creds", "encrypt", "--tpm2-pcrs=", "--name="+name, "-", "-")
	cmd.Stdin = bytes.NewReader(key)
	var sealed, stderr bytes.Buffer
	cmd.Stdout = &sealed
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("%w: %w\n%s", ErrEncrypt, err, strings.TrimSpace(stderr.String()))
	}
	renewed := out.has(user + ".crt")
	issued, err := c.signClient(csr, user, validity, false)
	if err != nil {
		return nil, err
	}
	files := map[string][]byte{user + ".crt": issued.Certificate, "ca.crt": issued.Clients, name + ".cred": sealed.Bytes()}
	for file, data := range files {
		if err := out.write(file, data); err != nil {
			return nil, fileError(err)
		}
	}
	return &ClientFiles{
		Cert:     out.Path(user + ".crt"),
		Key:      out.Path(name + ".cred"),
		CA:       out.Path("ca.crt"),
		NotAfter: issued.NotAfter,
		Renewed:  renewed,
	}, nil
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
