package authority

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"sync"
	"time"
)

// TLSDirectory has what a member shows and trusts, below a data directory.
const TLSDirectory = "tls"

// Files in TLSDirectory.
const (
	KeyFile          = "member.key" // the host's own, which never leaves it
	PeerFile         = "peer.crt"
	ClientFile       = "client.crt"
	MembersCAFile    = "members.crt"
	ClientsCAFile    = "clients.crt"
	certificatesPath = "/kvd/certificates" // on the port for members
)

// Host is what this host shows and trusts. The host that holds the authority reads it, and
// replaces it in time.
type Host struct {
	Files Files
	// Reload takes the files into service that are there. It returns once they are.
	Reload func(ctx context.Context) error

	now           func() time.Time // nil: the clock's
	mu            sync.Mutex       // of who replaces them
	stale         bool             // the files may not be in service yet; guarded by mu
	loadedRevoked []byte           // the revoked certificates that are in service; guarded by mu
}

func (h *Host) clock() time.Time {
	if h.now == nil {
		return time.Now()
	}
	return h.now()
}

// signedMessage is how new certificates, or the keys, come to a member.
type signedMessage struct {
	Content    []byte   `json:"certificates"` // in JSON
	Signatures [][]byte `json:"signatures"`   // of all authorities for members that are trusted
}

// files returns the file of each part.
func (c *Certificates) files() []struct {
	name string
	data *[]byte
} {
	return []struct {
		name string
		data *[]byte
	}{ // in the order in which they are written: who is trusted comes first
		{MembersCAFile, &c.Members}, {ClientsCAFile, &c.Clients}, {RevokedFile, &c.Revoked}, {ClientFile, &c.Client}, {PeerFile, &c.Peer},
	}
}

// Read returns the certificates as they are on disk.
func (h *Host) Read() (*Certificates, error) {
	c := &Certificates{}
	for _, p := range c.files() {
		data, err := h.Files.Read(filepath.Join(TLSDirectory, p.name))
		if errors.Is(err, fs.ErrNotExist) && p.name == RevokedFile {
			data, err = []byte("{}"), nil // none was ever revoked
		}
		if err != nil {
			return nil, err
		}
		*p.data = data
	}
	return c, nil
}

// Write replaces the certificates on disk. Each file is of use with each of the others, as they
// were and as they are: there is one key, and authorities are exchanged in steps.
func (h *Host) Write(c *Certificates) error {
	for _, p := range c.files() {
		name := filepath.Join(TLSDirectory, p.name)
		data := *p.data
		was, err := h.Files.Read(name)
		if err == nil && data != nil && p.name == RevokedFile {
			if data, err = mergeRevoked(data, was, h.clock()); err != nil {
				return err
			}
		}
		if data == nil || err == nil && bytes.Equal(was, data) {
			continue
		}
		if err := h.Files.Write(name, data); err != nil {
			return err
		}
	}
	return nil
}

// replace puts certificates into service in the place of those that are.
func (h *Host) replace(ctx context.Context, c *Certificates) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stale = true
	if err := h.Write(c); err != nil {
		return err
	}
	return h.reloadLocked(ctx)
}

// reloadLocked takes the files into service. Needs mu.
func (h *Host) reloadLocked(ctx context.Context) error {
	err := h.FinishMigration()
	if err == nil {
		err = h.Reload(ctx)
	}
	h.stale, h.loadedRevoked = err != nil, nil
	return err
}

// loaded returns the certificates that are in service. The holder of the authority goes on by that: it
// would cut off a member that has them on its disk alone.
func (h *Host) loaded(ctx context.Context) (*Certificates, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c, err := h.Read()
	if err != nil {
		return nil, err
	}
	if h.stale || h.loadedRevoked != nil && !bytes.Equal(h.loadedRevoked, c.Revoked) { // a command on this host has written them
		if err := h.reloadLocked(ctx); err != nil {
			return nil, err
		}
	}
	h.loadedRevoked = c.Revoked
	return c, nil
}

// Routes adds to a port for members what the holder of the authority asks there.
func (h *Host) Routes(mux *http.ServeMux) {
	mux.HandleFunc("GET "+certificatesPath, func(w http.ResponseWriter, r *http.Request) {
		c, err := h.loaded(r.Context())
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(c) //nolint:errcheck // the member that asked has gone
	})
	mux.HandleFunc("PUT "+certificatesPath, func(w http.ResponseWriter, r *http.Request) {
		if err := h.accept(r); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.WriteHeader(http.StatusNoContent)
	})
}

func (h *Host) accept(r *http.Request) error {
	var d signedMessage
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, maxPageBytes)).Decode(&d); err != nil {
		return err
	}
	return h.install(r.Context(), &d)
}

// install takes what the authority has signed, and nothing else: anybody may have brought it.
func (h *Host) install(ctx context.Context, d *signedMessage) error {
	fresh := &Certificates{}
	if err := json.Unmarshal(d.Content, fresh); err != nil {
		return err
	}
	now, err := h.Read()
	if err != nil {
		return err
	}
	if err := d.verify(now.Members); err != nil {
		return err
	}
	if err := fresh.checkSuccessor(now, h.clock()); err != nil {
		return err
	}
	return h.replace(ctx, fresh)
}

// signMessage signs something for the way to a member.
func (k *keys) signMessage(content any) (*signedMessage, error) {
	text, err := json.Marshal(content)
	if err != nil {
		return nil, err
	}
	d := &signedMessage{Content: text}
	sum := sha256.Sum256(text)
	for _, s := range k.members {
		if s.external {
			continue
		}
		signature, err := s.key.Sign(rand.Reader, sum[:], crypto.SHA256)
		if err != nil {
			return nil, err
		}
		d.Signatures = append(d.Signatures, signature)
	}
	return d, nil
}

// verify wants the signature of an authority that is trusted already.
func (d *signedMessage) verify(trusted []byte) error {
	all, err := parseCertificates(trusted)
	if err != nil {
		return err
	}
	for _, cert := range all {
		for _, signature := range d.Signatures {
			if cert.CheckSignature(x509.ECDSAWithSHA256, d.Content, signature) == nil {
				return nil
			}
		}
	}
	return errors.New("the certificates do not come from an authority that this member trusts")
}

// checkSuccessor checks that certificates can take the place of others: they are for the same key and
// not older, so that nobody brings back what was replaced. Those from the future are of no use, and may go.
func (c *Certificates) checkSuccessor(before *Certificates, now time.Time) error {
	for _, side := range []struct{ was, is, by []byte }{{before.Peer, c.Peer, c.Members}, {before.Client, c.Client, c.Clients}} {
		was, err := parseCertificate(side.was)
		if err != nil {
			return err
		}
		is, err := parseCertificates(side.is)
		if err != nil {
			return err
		}
		if !bytes.Equal(was.RawSubjectPublicKeyInfo, is[0].RawSubjectPublicKeyInfo) {
			return errors.New("the new certificate is for another key than this member's")
		}
		if is[0].NotBefore.Before(was.NotBefore) && !now.Before(was.NotBefore) {
			return fmt.Errorf("the new certificate is good from %v on, and the one in service from %v: compare the clocks of the hosts", is[0].NotBefore, was.NotBefore)
		}
		roots, between := x509.NewCertPool(), x509.NewCertPool()
		roots.AppendCertsFromPEM(side.by)
		for _, cert := range is[1:] {
			between.AddCert(cert)
		}
		if _, err := is[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: between, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}}); err != nil {
			return fmt.Errorf("the new certificate: %w", err)
		}
	}
	return nil
}
