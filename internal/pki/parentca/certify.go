package parentca

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io/fs"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/atomicfile"
)

// Endpoint is the path, below /kvd/cluster on a signer's local socket, that serves the signing
// request and accepts the signed certificate.
const Endpoint = "/authority"

// The files used for offline signing. They are in the same directory as the parent CA's
// certificate.
const (
	requestFile = "kvd-clients.csr"
	signedFile  = "kvd-clients.crt"
)

// State is the request and response body of Endpoint.
type State struct {
	Request []byte `json:"request,omitempty"` // the PKCS #10 request for the newest clients CA, in PEM
	Signed  []byte `json:"signed,omitempty"`  // the chain up to the parent's root, in PEM
}

// Member connects Certify to a member that has the CA keys, and to the operator.
type Member struct {
	Call   func(method string, request, response any) error // sends a request to Endpoint
	Printf func(format string, args ...any) error           // prints a message for the operator
}

// IsSigned reports whether the member says that a parent CA has signed the cluster's clients CA.
func (m Member) IsSigned() bool {
	var current State
	return m.Call(http.MethodGet, nil, &current) == nil && len(current.Signed) > 0
}

// Certify gets the parent CA to sign the cluster's clients CA. If the parent's key is available, it
// signs immediately. Otherwise it writes the request to a file, and the operator runs the command
// again once the signed certificate exists. If once is set, Certify does nothing for a CA that is
// already signed.
func (a *CA) Certify(m Member, once bool) error {
	var current State
	if err := m.Call(http.MethodGet, nil, &current); err != nil || once && len(current.Signed) > 0 {
		return err
	}
	block, _ := pem.Decode(current.Request)
	if block == nil {
		return errors.New("the member returned no signing request; check that kvd and this command have the same version")
	}
	request, err := x509.ParseCertificateRequest(block.Bytes)
	if err != nil {
		return err
	}
	var signed *x509.Certificate
	if a.key != nil {
		signed, err = a.sign(request, time.Now())
	} else {
		signed, err = a.fetch(request, current, m)
	}
	if err != nil || signed == nil {
		return err
	}
	chain := a.chain(signed)
	var text []byte
	for _, cert := range chain {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})...)
	}
	if err := m.Call(http.MethodPut, State{Signed: text}, &current); err != nil {
		return err
	}
	first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
	return m.Printf("Clients that trust %q now accept the members, until %s.",
		a.Name(), first.NotAfter.Local().Format(time.DateTime))
}

// fetch returns the certificate that was signed offline. If it does not exist yet, fetch writes the
// request, prints instructions and returns nil. It also writes the request if the certificate is already in use.
func (a *CA) fetch(request *x509.CertificateRequest, current State, m Member) (*x509.Certificate, error) {
	dir := filepath.Dir(a.file)
	signed, err := ReadCertificates(filepath.Join(dir, signedFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	writeRequest := func() error {
		return atomicfile.Write(filepath.Join(dir, requestFile), current.Request, atomicfile.Options{Mode: 0o644})
	}
	signed = newest(signed)
	at := slices.IndexFunc(signed, func(c *x509.Certificate) bool { return sameKey(c.PublicKey, request.PublicKey) })
	if at >= 0 {
		a.certs = append(a.certs, signed...) // The file may also contain intermediates.
		if inUse, _ := pem.Decode(current.Signed); inUse == nil || !bytes.Equal(inUse.Bytes, signed[at].Raw) {
			return signed[at], nil
		}
		// The rest of the chain may be new, and a script may repeat the command in a read-only directory.
		advice := "To renew it, have " + filepath.Join(dir, requestFile) + " signed, replace the file, and run this command again."
		if err := writeRequest(); err != nil {
			advice = "No request for a renewal was written: " + err.Error()
		}
		return signed[at], m.Printf("%s is already in use, and was NOT renewed.\n%s", filepath.Join(dir, signedFile), advice)
	}
	if err := writeRequest(); err != nil {
		return nil, err
	}
	if len(signed) > 0 {
		err := m.Printf("%s is for a different key, possibly from an earlier request.", filepath.Join(dir, signedFile))
		if err != nil {
			return nil, err
		}
	}
	return nil, m.Printf("The parent CA must sign the cluster's CA as an intermediate. The request is in\n"+
		"%s. For example, run this on the host that has the parent CA's key:\n\n"+
		"  openssl x509 -req -in %s -CA %s -CAkey KEY -days 1825 -copy_extensions copy -out %s\n\n"+
		"Put %[4]s next to the request, and run this command again.",
		filepath.Join(dir, requestFile), requestFile, filepath.Base(a.file), signedFile)
}
